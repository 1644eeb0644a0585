"""Whether this node may change its run's plan. It needs no PyTorch, so a refusal comes at once."""

import trio

from gossamer.common.errors import GossamerError
from gossamer.node.home.folder import Home
from gossamer.node.peers.stewards import not_entitled
from gossamer.node.rules.plans import changes_of
from gossamer.node.runs.past_runs import past_run
from gossamer.node.runs.stored_run import StoredRun
from gossamer.node.status import NodeStatus


def changeable_run(home: Home, status: NodeStatus) -> StoredRun:
    past = past_run(home, bytes.fromhex(status.run_id))
    if past is None or status.phase in ("starting", "rendezvous"):
        raise GossamerError("this node does not train yet", fix="try again when it does: gossamer status")
    spec, run = past.spec, trio.run(StoredRun.open, home, past)
    if spec.one_byte or spec.is_custom or run.is_finished:
        raise GossamerError(
            "the run has finished"
            if run.is_finished
            else "only a run of the built-in trainer with merges can change",
            fix="stop the node, and train its result further: gossamer train continue more.toml",
        )
    if status.changes and len(status.changes) != len(changes_of(spec)):
        raise GossamerError(
            "this node is still following the last change", fix="try again soon: gossamer status"
        )
    if not status.is_steward and status.peer != spec.founder:
        raise not_entitled(
            status.stewards.peers if status.stewards else (), spec.founder or "", "change the plan"
        )
    return run

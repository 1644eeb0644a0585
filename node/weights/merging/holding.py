"""Holds the merges before a change of plan, until all members have the last one."""

import trio
from torch import Tensor

from gossamer.common.errors import GossamerError
from gossamer.gossip.membership.states import BEHIND
from gossamer.gossip.merge.merger import Merger
from gossamer.gossip.merge.rules.record import MergeRound
from gossamer.gossip.stewards.messages import HOLD_S, HoldMerges
from gossamer.node.mode import Mode
from gossamer.node.node import Node
from gossamer.node.peers.stewards import publish_now
from gossamer.node.rules.following import first_round, later_plan
from gossamer.node.status import nothing_to_change_from
from gossamer.node.weights.merging.global_state import GlobalState
from gossamer.training.spec.schedules import Schedule

POLL_S = 1.0


async def hold_merges(
    node: Node[Mode], merger: Merger, held: GlobalState, *, is_stale: bool
) -> tuple[MergeRound, Tensor]:
    """See ``Mode.hold_merges``."""
    _check(node, merger, held, is_stale=is_stale)
    node.contact.stewardship.decide(HoldMerges())
    await publish_now(node.contact.stewardship)
    with trio.move_on_after(HOLD_S / 2):
        await trio.sleep(POLL_S)
        while not _is_shared(node, merger):  # noqa: ASYNC110
            await trio.sleep(POLL_S)
    with trio.move_on_after(HOLD_S / 4) as settling:
        await node.mode.wait_settled()
    _check(node, merger, held, is_stale=is_stale or settling.cancelled_caught)
    round_, state = MergeRound.after(held.record) if held.record else first_round(node.spec), held.state
    assert state is not None
    return round_, await node.runtime.compute.run(lambda: state.global_weights, worker="side", cost_s=0.0)


def _is_shared(node: Node[Mode], merger: Merger) -> bool:
    """A member that leaves without the last merge has to download all weights."""
    beats = [
        each.heartbeat for each in node.contact.members.members(trio.current_time()) if each.state == "alive"
    ]
    has_arrived = all(beat.head == merger.head and beat.state != BEHIND for beat in beats)
    return has_arrived and not (merger.in_progress or node.blob_server.is_busy)


def _check(node: Node[Mode], merger: Merger, held: GlobalState, *, is_stale: bool) -> None:
    if (head := merger.head_record) is None and not node.spec.start:
        raise nothing_to_change_from()
    if head and head.record.point >= len(Schedule.of(node.spec).merge_points):
        raise GossamerError(
            "the run has finished",
            fix="stop the node, and train its result further: gossamer train continue more.toml",
        )
    is_leaving = node.is_stopping or later_plan(node.spec, node.contact.stewardship.known)
    if is_leaving or is_stale or held.state is None or merger.lacks_weights:
        raise GossamerError(
            "this node may lack the run's latest weights",
            why="it is starting, stopping, merging or catching up, and all members would go on from its last merge",
            fix="try again when it trains: gossamer status",
        )

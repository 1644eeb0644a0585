"""An ordinary node whose inner steps use almost no CPU, as if they ran on a GPU (``benchmarks.merge.stub_trainer``).

    python -m benchmarks.merge.stub_node run ...

It takes the same arguments as ``gossamer``. Training pauses, merge calls and adoptions are logged as JSON lines
(``benchmarks.merge.stub_events``).
"""

import sys
import time
from typing import Any

from benchmarks.merge.stub_events import StubEvent, log_event
from gossamer.cli.main import main
from gossamer.gossip.merge.paxos.effects import ProposerEffect
from gossamer.gossip.merge.paxos.proposer import Proposal
from gossamer.node.daemon import trainer_process
from gossamer.node.weights.merging.host import Adoption, NodeMergeHost
from gossamer.node.weights.merging.live_weights import LiveWeights


def install_stubs() -> None:
    """Patch this process to start a stub trainer and to log its merges."""
    start, rebase, adopted = Proposal.start, LiveWeights.rebase, NodeMergeHost.adopted
    rebase_began_s = 0.0

    def logged_start(proposal: Proposal) -> list[ProposerEffect]:
        log_event(StubEvent("called", time.perf_counter(), proposal.round.height))
        return start(proposal)

    def logged_rebase(*arguments: Any) -> None:
        nonlocal rebase_began_s
        rebase_began_s = time.perf_counter()
        rebase(*arguments)

    def logged_adoption(host: NodeMergeHost, adoption: Adoption) -> None:
        what = "adopted" if adoption.contributed else "left out"
        took_s = adoption.duration_s - (time.perf_counter() - rebase_began_s)
        log_event(StubEvent(what, rebase_began_s, adoption.record.height, took_s))
        adopted(host, adoption)

    trainer_process.MODULE = "benchmarks.merge.stub_trainer"
    Proposal.start, LiveWeights.rebase, NodeMergeHost.adopted = logged_start, logged_rebase, logged_adoption


if __name__ == "__main__":
    install_stubs()
    sys.exit(main())

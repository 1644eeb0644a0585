"""The interface between a node and its training mode.

A mode decides how members share what they learn: ``node.weights.mode`` merges weights, and
``node.one_byte.mode`` broadcasts probes. The node and the daemon use a mode only through this interface.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol

import trio
from torch import Tensor

from gossamer.common.errors import GossamerError
from gossamer.gossip.membership.members import Member
from gossamer.gossip.membership.messages import Heartbeat
from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.node.curve.choice import chosen_best
from gossamer.node.curve.history import BestMerge
from gossamer.node.model.weights import Provenance, Weights, WeightsKind
from gossamer.node.status import (
    FinishVotes,
    LogStatus,
    LogVerification,
    MergePreview,
    MergeReport,
    NodeStatus,
)
from gossamer.node.trainer.launcher import Launcher
from gossamer.node.trainer.program import Programs
from gossamer.p2p.transport import PeerId
from gossamer.training.layout import ParameterLayout
from gossamer.training.spec.run_spec import RunSpec


class Plans(Protocol):
    prepare: Callable[[RunSpec], Awaitable[None]]
    """Obtains what a plan needs, while no trainer runs. It may raise GossamerError or OSError, and is then repeated."""

    @property
    def is_entered(self) -> bool:
        """True if the next trainer has the plan in force."""

    def undo(self, plan: str, points: int) -> None:
        """Decide to return to the last merge of the plan with this hash. The new one has ``points``."""


class Mode(Protocol):
    # --- called by the node, in this order ----------------------------------------------------------------------------

    async def restore(self) -> None:
        """Restore state from disk. The blob store and the address book are already loaded."""

    def start(self, nursery: trio.Nursery) -> None:
        """Start the mode's tasks, which the node cancels after ``persist``."""

    async def withdraw(self) -> None:
        """Finish, within a few seconds, any work that other members depend on. Called before the goodbye."""

    async def persist(self) -> None:
        """Save state, within ``STOP_TIMEOUT_S`` plus the time for the running step and for a large write.

        If the disk refuses steps that no merge holds, the user gets some minutes more to rescue them.
        """

    # --- called by whoever runs the node ------------------------------------------------------------------------------

    async def supervise(self, launcher: Launcher) -> None:
        """Replace the built-in trainer whenever it dies or a pause ends. Returns at once in a mode without one."""

    def plans(self) -> Plans | None:
        """Return what follows changes of plan, or None if the run can have none."""

    def programs(self) -> Programs | None:
        """Return the receiver of users' programs, or None if the run does not use them."""

    # --- called at any time -------------------------------------------------------------------------------------------

    def heartbeat(self, common: Heartbeat) -> Heartbeat:
        """Return ``common`` with this mode's fields filled in."""

    def on_heartbeat(self, author: PeerId, beat: Heartbeat) -> None:
        """Handle another member's newest heartbeat."""

    def status(self, common: NodeStatus, members: Sequence[Member]) -> NodeStatus:
        """Return ``common`` with this mode's fields filled in. ``common.peers`` describes ``members``, in order."""

    def problems(self) -> list[str]:
        """Return the node's and its contact's problems, most serious first. Empty strings are ignored."""

    async def wait_settled(self) -> None:
        """Wait for a moment at which the node can stop without losing work."""

    async def wait_finished(self) -> None:
        """Wait until the run is complete and its result is on disk."""

    async def measure_result(self) -> bool:
        """Measure the final merge if a pause has prevented that, and return whether it had."""

    async def record_loss(self, weights: Weights, loss: float, initial: float | None) -> None:
        """Remember the losses of the global ``weights`` and the initial ones on all held-out data, for the status."""

    def merge_chain(self) -> MergeChain | None:
        """Return the committed merge records, or None in a mode without merges."""

    def provenance(self, which: WeightsKind) -> Provenance: ...

    def unshared_work(self) -> str:
        """Name the work of this node that no other member is known to have, or return an empty string."""

    def save_failure(self) -> GossamerError | None:
        """Return why a stopping node has not saved its last steps, if it has tried."""

    def layout(self) -> ParameterLayout | None:
        """Return the layout of the trainer's weights, or None if the model trains in the node's process."""

    def subspace_bytes(self) -> int:
        """Return the size of the adapters' frozen bases, which a newcomer downloads with the base model, or 0."""

    def merge_bytes(self, members: int) -> float | None:
        """Return what each of ``members`` sends in one merge, or None in a mode without merges."""

    # --- user commands: each raises GossamerError if the mode cannot do it, or not yet --------------------------------

    async def weights(self, which: WeightsKind) -> Weights: ...

    async def initial_weights(self) -> dict[str, Tensor]:
        """Return the weights with which the run began, or none if they are the model's own, which it can rebuild."""

    async def kept_branch(self, number: int) -> tuple[Weights, Provenance]: ...

    async def merge_now(self, timeout_s: float) -> MergeReport: ...

    def train_alone(self) -> bool:
        """Stop waiting for other members of a public run, and return whether this node was waiting."""

    async def vote_rollback(self, height: int | None) -> None:
        """Vote to return to the merge at ``height``, or withdraw the vote."""

    def request_finish(self, *, cancel: bool, in_s: float | None = 0.0) -> FinishVotes:
        """Ask to end the run in ``in_s`` seconds with a final merge, or withdraw that.

        None asks for a short decay, which never puts off an end that is already agreed.
        """

    async def preview_merge(self, bytes_max: int) -> MergePreview:
        """Evaluate what a merge would yield now, without adopting it."""

    def describe_logs(self) -> list[LogStatus]:
        """Return the status of every probe log, longest first."""

    async def verify_logs(self) -> LogVerification:
        """Verify all probe batches again, and check that the weights match them."""


def chosen_best_of(mode: Mode) -> BestMerge | None:
    """Return the best merge if it is the run's model instead of the last one."""
    chain = mode.merge_chain()
    return None if chain is None else chosen_best(mode.provenance("live").curve, chain)

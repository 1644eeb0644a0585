"""Resource checkers: ``bounded`` (S6) for a process's tables, streams, tasks and pins, and ``leaks`` for its exit."""

import contextlib
import math
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass

import trio

from gossamer.gossip.blobs.manifests import FOLDER
from gossamer.gossip.membership.messages import REGISTER_BODIES
from gossamer.gossip.reputation import PEERS_MAX
from gossamer.netsim.checkers.base import BaseChecker, MachineView, ReportFailure, WorldView, tasks_under
from gossamer.node.weights.branches.means import PINNED_MAX
from gossamer.node.weights.defense.kept_heights import KEPT_MAX
from gossamer.node.weights.exchanges.plugin import exchanges_of
from gossamer.node.weights.merging.judge import EVIDENCE_KEPT
from gossamer.node.weights.merging.retention import ACCEPTED_RETAINED, FREQUENT_MERGES_RETAINED
from gossamer.node.weights.mode import WeightsNode

TASKS_BASE, TASKS_PER_PEER, TASKS_PER_MEMBER = 60, 20, 2
"""The task budget of a process: a fixed part, a part per connected peer, and a part per member for merges."""
STREAMS_BASE, STREAMS_PER_PEER = 16, 12
"""The budget of simultaneously open streams, counting both directions."""
CONTRIBUTIONS_MAX = 4
"""The most rounds for which a node keeps inputs: the current one, and those of recently abandoned branches."""
EXTRA_RECORDS = 2
"""The records allowed beyond ``merge_records_kept`` while a node switches branches."""
EXIT_GRACE_S = 5.0
"""All tasks of a stopped process must exit within this time."""


class Bounded(BaseChecker):
    """S6: every resource of a process stays bounded, whatever peers send and however long the run lasts."""

    name = "bounded"
    every_s = 10.0

    def __init__(self, world: WorldView, report: ReportFailure) -> None:
        super().__init__(world, report)
        self._roots: dict[int, trio.lowlevel.Task] = {}

    def attach(self, machine: MachineView, node: WeightsNode) -> None:
        self._roots.pop(machine.number, None)

        def on_start() -> None:
            self._roots[machine.number] = trio.lowlevel.current_task()

        self.hook(node.run).before(on_start)

    def check(self, now_s: float) -> None:
        for machine, node in self.running():
            for what, count, bound in self._measures(machine, node):
                if count > bound:
                    self.fail(f"{what}: more than {bound}", machine.number)

    def ended(self, machine: MachineView, node: WeightsNode, how: str) -> None:
        self._check_store(machine, node)

    def finished(self, now_s: float) -> None:
        self.check(now_s)
        for machine, node in self.running():
            self._check_store(machine, node)

    def _check_store(self, machine: MachineView, node: WeightsNode) -> None:
        stored = sum(machine.disk.size_of(*file) for file in machine.disk.files_in(FOLDER).items())
        quota_bytes = node.store.statistics().quota_bytes
        if stored > quota_bytes:
            self.fail(f"bytes in {FOLDER}/: more than {quota_bytes}", machine.number)

    def _measures(self, machine: MachineView, node: WeightsNode) -> Iterator[tuple[str, int, int]]:
        """Yield (resource, current amount, bound)."""
        limits, transport = node.contact.limits, node.runtime.transport
        stored, merges = node.store.statistics(), node.mode.merger.statistics()
        peers = len(transport.peers())
        # At real size, all partitions are in transfer at once, both ways: with each peer, and with the disk.
        transfers = (
            2 * node.mode.merge_host.shape.partitions * (peers + 1) if self.world.scale.enlarges else 0
        )
        yield "connections", peers, limits.peers_max
        yield "streams", transport.traffic().streams_open, STREAMS_BASE + STREAMS_PER_PEER * peers + transfers
        if (root := self._roots.get(machine.number)) is not None:
            members = len(node.contact.members)
            tasks_max = TASKS_BASE + TASKS_PER_PEER * peers + TASKS_PER_MEMBER * members + transfers
            # A merge on request covers all shards, whose transfers wait for a member even after it has disconnected.
            tasks_max += TASKS_PER_MEMBER * (members + 1) * (self.world.spec.model_shards - 1)
            yield "tasks", len(tasks_under(root)), tasks_max
        yield (
            "registers",
            node.contact.registers.statistics().registers,
            limits.members_max * len(REGISTER_BODIES),
        )
        yield "members", len(node.contact.members), limits.members_max
        yield "address book", len(node.contact.book), limits.address_book_max
        yield "reputation accounts", len(node.contact.reputation), PEERS_MAX
        yield "peers reconciled with", node.contact.anti_entropy.syncs_in_progress, limits.peers_max
        yield "holders credited", len(node.fetcher.bytes_fetched), limits.address_book_max
        yield "bytes stored", stored.bytes_held, stored.quota_bytes
        yield "contributions remembered", len(node.mode.merge_host.progress.pending), CONTRIBUTIONS_MAX
        yield "contributions offered", merges.rounds_offered, CONTRIBUTIONS_MAX
        yield "records", merges.records, limits.merge_records_kept_max + EXTRA_RECORDS
        yield "head hints", merges.pending_hints, limits.members_max
        pins = Counter(pin.partition("/")[0] for pin in node.store.owners())
        yield "rounds with inputs pinned", pins["merge-inputs"], CONTRIBUTIONS_MAX
        yield "global weights pinned", pins["anchor"], FREQUENT_MERGES_RETAINED * node.mode.shape.rotation + 1
        yield "downloaded partitions pinned", pins["download"], node.mode.shape.partitions
        yield "accepted records pinned", pins["accepted"], ACCEPTED_RETAINED + 1
        yield "earlier merges pinned", pins["kept"], KEPT_MAX + 2
        yield "branches pinned", pins["branch"], PINNED_MAX + 1
        yield "evidence pinned", pins["evidence"], EVIDENCE_KEPT + 1
        snapshots = exchanges_of(node).snapshots.retained_max * node.mode.trainer.layout.fragments
        yield "snapshots pinned", pins["snapshot"], snapshots + 1
        yield "snapshots kept", exchanges_of(node).snapshots.retained, snapshots + 1


@dataclass(slots=True, eq=False)
class _Incarnation:
    machine: int
    running: bool = False
    ended_s: float = math.inf


class Leaks(BaseChecker):
    """No task of a process outlives it, however the process ended."""

    name = "leaks"
    every_s = 5.0

    def __init__(self, world: WorldView, report: ReportFailure) -> None:
        super().__init__(world, report)
        self._incarnations: dict[int, _Incarnation] = {}
        self._ended: list[_Incarnation] = []

    def attach(self, machine: MachineView, node: WeightsNode) -> None:
        incarnation = self._incarnations[machine.number] = _Incarnation(machine.number)

        def on_exit(_: object) -> None:
            incarnation.running = False

        def on_start() -> Callable[[object], None]:
            incarnation.running = True
            return on_exit

        self.hook(node.run).before(on_start, raised=on_exit)

    def ended(self, machine: MachineView, node: WeightsNode, how: str) -> None:
        """Schedule a check for later, because cancelled tasks need time to unwind."""
        incarnation = self._incarnations.pop(machine.number)
        incarnation.ended_s = trio.current_time()
        self._ended.append(incarnation)

    def check(self, now_s: float) -> None:
        due = [incarnation for incarnation in self._ended if now_s - incarnation.ended_s >= EXIT_GRACE_S]
        self._ended = [incarnation for incarnation in self._ended if incarnation not in due]
        for incarnation in due:
            if incarnation.running:
                self.fail("a stopped process is still running", incarnation.machine)


@contextlib.contextmanager
def task_census(report: ReportFailure) -> Iterator[None]:
    """Report a ``leaks`` failure if more tasks are alive after the block than before it."""
    before = trio.lowlevel.current_statistics().tasks_living
    yield
    after = trio.lowlevel.current_statistics().tasks_living
    if after > before:
        report(Leaks.name, f"{after - before} tasks outlive the world", None)

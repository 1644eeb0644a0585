"""The swarm of one case, with the simulator's checkers, and the steps that scripts are made of."""

import contextlib
import random
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any

import structlog
import trio

from benchmarks.merge.real_size.cases import DOWN_MBIT, Case
from benchmarks.merge.real_size.observations import Merge, Observations
from benchmarks.merge.real_size.unstable import UnstableQuadratic
from benchmarks.merge.stand_in import MBIT, PROBLEM, PooledQuadratic
from gossamer.common.size_policy import Scale
from gossamer.gossip.blobs.manifests import Blob
from gossamer.gossip.merge.messages import MergeRecord
from gossamer.gossip.messages import BlobRef
from gossamer.netsim import checkers
from gossamer.netsim.learners.quadratic import (
    MUON_BYTES,
    MarkingQuadratic,
    Quadratic,
    quadratic_layout,
    quadratic_marks,
)
from gossamer.netsim.world.disk import SimDisk
from gossamer.netsim.world.gathering import know_each_other, starting_together
from gossamer.netsim.world.network import SimNetwork
from gossamer.netsim.world.patching import replace_method
from gossamer.netsim.world.world import SimMachine, World, current_machine_name, stub_signer
from gossamer.node.costs import Costs
from gossamer.node.weights.mode import WeightsNode
from gossamer.p2p.transport import PeerId
from gossamer.training.outer.state import merge_partitions
from gossamer.training.spec.defaults import for_strangers
from gossamer.training.spec.run_spec import run_id

SAMPLE_S = 2.0
STATUS_EVERY_S = 30.0
SETUP_TIMEOUT_S = 4 * 3600.0
"""Bounds the waits that prepare a case. It exceeds two merges of the largest model on slow links."""
MERGE_UPLOAD_BYTES_PER_VALUE = 0.05
"""What one of four members uploads during a merge."""
MARKS = 1280
"""As many as fit into every partition."""


def node_of(machine: SimMachine) -> WeightsNode:
    assert machine.weights_node is not None, f"machine {machine.number} is off"
    return machine.weights_node


async def until(condition: Callable[[], bool], timeout_s: float) -> bool:
    with trio.move_on_after(timeout_s):
        while not condition():  # noqa: ASYNC110 - the conditions span several nodes
            await trio.sleep(SAMPLE_S)
    return condition()


class Swarm:
    """The ``founder`` stays online, or hands that role to another member. Scripts act on the ``last`` member."""

    def __init__(
        self, case: Case, network: SimNetwork, nursery: trio.Nursery, *, seed: int, verbose: bool
    ) -> None:
        self.case = case
        self.nursery = nursery
        self.figures: dict[str, float] = {}
        self.faults: list[str] = []
        self.usual_rotation_s = 0.0
        self._verbose = verbose
        self._rng = random.Random(seed)
        self._bypasses_links = False
        scale = Scale(case.values, case.stand_in_values)
        layout = quadratic_layout(case.stand_in_values, case.spec.exchange.fragments)
        self._partitions = len(merge_partitions(layout, case.spec, scale))
        self.marks = (
            quadratic_marks(MARKS, case.spec, case.stand_in_values, scale) if case.has_marks else None
        )
        spec = for_strangers(case.spec, [stub_signer(seed, 0).peer]) if case.public else case.spec
        self.world = World(network, nursery, spec=spec, seed=seed, learners=self._learner, scale=scale)
        self.machines = [self._add_machine() for _ in range(case.members)]
        self.founder = self.machines[0]
        self.last = self.machines[-1]
        self.seen = Observations(self.machines)
        build = checkers.build_by_run if case.script == "change" else checkers.build
        self.checkers = build(self.world, self._checker_failed, self.marks)
        self.world.observers += self.checkers

    def _learner(self, machine: SimMachine) -> Quadratic:
        spec = machine.spec
        problem = replace(PROBLEM, dimension=self.case.stand_in_values, optimizer_bytes=MUON_BYTES)
        run, part = run_id(self.world.spec), (machine.number + 1, self.case.members)
        kind = UnstableQuadratic if self.case.script == "spike" else PooledQuadratic
        learner = (
            kind(spec, problem, run=run, peer=machine.peer, part=None)
            if self.marks is None
            else MarkingQuadratic(
                spec, replace(problem, heterogeneity=0.0), self.marks, run=run, peer=machine.peer, part=part
            )
        )
        learner.read_data(machine.peer)
        return learner

    def _add_machine(self) -> SimMachine:
        case = self.case
        is_full_speed = case.script == "launch" and not self.world.machines
        step_s = case.step_s / (case.slowdown if is_full_speed else 1)
        machine = self.world.add_machine(
            disk=SimDisk(capacity_bytes=2 * case.quota * case.values) if case.quota else None,
            costs=Costs.of_model(
                case.values, step_s=step_s * self._rng.uniform(0.97, 1.03), partitions=self._partitions
            ),
        )
        self.set_downlink(machine, DOWN_MBIT)
        return machine

    # --- steps of a script ------------------------------------------------------------------------------------

    def set_downlink(self, machine: SimMachine, mbit: float) -> None:
        self.world.network.set_bandwidth(
            machine.peer, up_bytes_per_s=self.case.up * MBIT, down_bytes_per_s=mbit * MBIT
        )

    async def start(self, machine: SimMachine) -> None:
        await self.world.switch_on(machine.number, bootstrap=[each.number for each in self.world.up()]).wait()

    async def found(self, count: int) -> None:
        """Start ``count`` members together, age the run, and measure a rotation."""
        founders = self.machines[:count]
        async with starting_together(self.world, timeout_s=SETUP_TIMEOUT_S, poll_s=SAMPLE_S):
            for machine in founders:
                await self.start(machine)
                self.add_bypass(node_of(machine))
            self.watch()
        self.require(
            know_each_other([node_of(each) for each in founders]), "the case never reached the start"
        )
        await trio.sleep(2 * self.case.step_s)
        with self.bypassing_links():
            await self.merge(self.case.age)
        merges = self.observe().merges
        shards = self.case.spec.model_shards
        await self.reach("a rotation over the links", lambda: len(merges) > shards)
        self.usual_rotation_s = merges[shards].at_s - merges[0].at_s

    def watch(self) -> None:
        """Begin the checks and the observations, which need a running founder."""
        self.nursery.start_soon(self._watch_swarm)
        self.nursery.start_soon(self._watch_status)

    async def admit(self, machines: Sequence[SimMachine]) -> None:
        """Let latecomers catch up without their links, and wait until they are in a merge."""
        with self.bypassing_links():
            for machine in machines:
                await self.start(machine)
                self.add_bypass(node_of(machine))
            seen = self.observe()
            await self.reach("a merge with the latecomers", lambda: seen.have_merged(self.founder, *machines))

    async def merge(self, count: int) -> None:
        for _ in range(count):
            await node_of(self.founder).mode.merge_now(SETUP_TIMEOUT_S)
        await trio.sleep(max(self.case.step_s, SAMPLE_S))

    async def mid_merge(self) -> None:
        """Wait for a random moment of the next merge. A lone member's merge may begin and end between two samples."""
        merger = node_of(self.founder).mode.merger
        head = merger.head
        await self.reach("a merge", lambda: merger.step.has_contributed or merger.head != head)
        await trio.sleep(self._rng.uniform(0, self.case.upload_s(MERGE_UPLOAD_BYTES_PER_VALUE)))

    async def reach(self, what: str, condition: Callable[[], bool]) -> None:
        self.require(await until(condition, SETUP_TIMEOUT_S), f"the case never reached {what}")

    async def disconnect(self) -> None:
        """Cut the last member's line for the case's ``away`` seconds."""
        with self.cut_off():
            await self._stay_away()

    @contextlib.contextmanager
    def cut_off(self) -> Iterator[None]:
        self.world.network.split(lambda peer: peer == self.last.peer)
        self.world.fault_free_since_s = None
        yield
        self.world.network.heal()
        self.world.fault_free_since_s = trio.current_time()

    async def reboot(self) -> None:
        self.world.kill(self.last.number)
        await self._stay_away()
        await self.start(self.last)

    async def _stay_away(self) -> None:
        self._print(f"m{self.last.number} is away for {self.case.away} s")
        self.world.fault_free_since_s = None
        await trio.sleep(self.case.away)
        self.world.fault_free_since_s = trio.current_time()

    @contextlib.contextmanager
    def bypassing_links(self) -> Iterator[None]:
        """Within the block, the first members take blobs straight from each other's stores, to age the run cheaply."""
        self._bypasses_links = True
        yield
        self._bypasses_links = False

    def add_bypass(self, node: WeightsNode) -> None:
        fetch_over_links = node.fetcher.fetch_blob

        async def fetch(_: object, /, ref: BlobRef, holders: Sequence[PeerId], **options: Any) -> Blob:
            for machine in self.world.up() if self._bypasses_links else ():
                if (store := node_of(machine).store).holds(ref):
                    return store.blob_of(await store.view(ref))
            return await fetch_over_links(ref, holders, **options)

        replace_method(fetch_over_links, fetch)

    # --- observing --------------------------------------------------------------------------------------------

    def observe(self) -> Observations:
        """Start the observations, and the clock of the timeline, anew."""
        self._print("--- the clock restarts")
        self.seen = Observations(self.machines)
        return self.seen

    @property
    def longest_rotation_s(self) -> float:
        return self.seen.longest_rotation_s(self.case.spec.model_shards)

    def require(self, holds: bool, fault: str) -> None:
        if not holds:
            self.faults.append(fault)
            self._print(f"FAULT {fault}")

    def _checker_failed(self, checker: str, what: str, machine: int | None) -> None:
        self.require(False, f"checker {checker}{'' if machine is None else f' on m{machine}'}: {what}")

    async def _watch_swarm(self) -> None:
        head = node_of(self.founder).mode.merger.head_record
        while True:
            await trio.sleep(SAMPLE_S)
            for checker in self.checkers:
                checker.sample(trio.current_time())
            if (founder := self.founder.weights_node) is None:
                continue
            if (newest := founder.mode.merger.head_record) is not None and newest != head:
                head = newest
                self._note_merge(newest.record)
            if uplink := founder.blob_server.uplink_bytes_per_s():
                self.seen.uplinks.append(uplink)

    def _note_merge(self, record: MergeRecord) -> None:
        peers = {each.peer for each in record.contributors}
        contributors = [machine for machine in self.machines if machine.peer in peers]
        founder = node_of(self.founder)
        self.seen.merges.append(
            Merge(self.seen.elapsed_s, contributors, founder.mode.shape.shards_in(record.moved))
        )
        self._print(
            f"merge {record.height} of {[machine.number for machine in contributors]},"
            f" {sum(ref.size for ref in record.updates) / 1e6:.0f} MB;"
            f" m0 pins {founder.store.statistics().bytes_pinned / 1e9:.1f} GB"
            f" and estimates {(founder.blob_server.uplink_bytes_per_s() or 0) / MBIT:.1f} Mbit/s"
        )

    async def _watch_status(self) -> None:
        while True:
            await trio.sleep(STATUS_EVERY_S)
            if (node := self.last.weights_node) is None:
                continue
            for problem in node.problems():
                self.seen.note_problem(problem)
            arrival = node.mode.merges.arrival
            download = (
                f", has {arrival.received / 1e6:.0f} of {arrival.total / 1e6:.0f} MB" if arrival else ""
            )
            self._print(
                f"  m{self.last.number} {node.phase}, step {node.step}, head {node.mode.merger.head_height},"
                f" received {self.seen.received(self.last) / 1e6:.0f} MB{download} {node.current_problem()}"
            )

    def read_log(self, _: object, level: str, entry: Any) -> Any:
        """Process a node's log entry in place of structlog's renderer."""
        if level != "info":
            self.seen.warnings[entry["event"]] += 1
        self.require(level in ("info", "warning"), f"a node logged an error: {entry['event']}")
        if self._verbose and entry["event"] != "merged":
            event = entry.pop("event")
            details = " ".join(f"{key}={value}" for key, value in entry.items())
            self._print(f"{current_machine_name()} {level}: {event} {details}")
        raise structlog.DropEvent

    def _print(self, line: str) -> None:
        if self._verbose and not self._bypasses_links:
            for machine in self.machines:
                line = line.replace(machine.peer, f"m{machine.number}")
            print(f"{self.seen.elapsed_s:6.0f} {line}", file=sys.stderr)

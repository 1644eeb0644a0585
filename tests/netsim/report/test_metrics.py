"""Simulation metrics, on cases that are small enough to compute by hand."""

import math
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import torch
import trio

from gossamer.netsim.report.metrics import MEMBER_AFTER_S, SimMetrics, dispersion
from gossamer.netsim.world.determinism import SimClock
from gossamer.netsim.world.trainer import SimTrainer
from gossamer.netsim.world.world import SimMachine
from gossamer.node.weights.exchanges.plugin import exchanges_of
from gossamer.node.weights.mode import WeightsMode
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import PhaseSpec, ScheduleSpec


class StubNode:
    """A stub with only the attributes that the metrics read."""

    def __init__(self, weights: list[float], loss: float = 1.0) -> None:
        self.due_points: list[int] = []
        self.traffic = SimpleNamespace(bytes_sent=0, bytes_received=0)
        self.loss = loss
        self.mode = Mock(
            WeightsMode,
            has_final_merge=lambda: False,
            merger=SimpleNamespace(due=lambda point, **_: self.due_points.append(point), head_height=0),
            merge_host=SimpleNamespace(adopt=self._adopt),
            exchanges=SimpleNamespace(exchanger=SimpleNamespace(mixes=0, mixes_failed=0)),
            trainer=Mock(
                SimTrainer,
                step=0,
                learner=SimpleNamespace(
                    evaluate=lambda values=None: self.loss, read=lambda: torch.tensor(weights)
                ),
            ),
        )
        self.contact = SimpleNamespace(members=SimpleNamespace(alive=lambda now_s: []))
        self.runtime = SimpleNamespace(transport=SimpleNamespace(traffic=lambda: self.traffic))
        self.adopted: list[bytes] = []

    async def _adopt(self, committed: object, record_hash: bytes, *, extra: int = 0) -> None:
        self.adopted.append(record_hash)


class StubWorld:
    """A stub world whose machines the test switches on and off."""

    def __init__(self, machines: int, founders: int) -> None:
        self.machines = [self._machine(number) for number in range(machines)]
        self.core = set()
        self.network = SimpleNamespace(deliveries=0, messages=0)
        self.spec = RunSpec(
            name="x",
            schedule=ScheduleSpec(preset="custom", phases=(PhaseSpec(until=1.0, merges=2),)),
        )
        self.events: list[tuple[str, list[int], str]] = []
        self.metrics = SimMetrics(
            self,  # type: ignore[arg-type]
            lambda what, machines, detail, until_s: self.events.append((what, list(machines), detail)),
            exact_loss=True,
            founders=founders,
        )

    @staticmethod
    def _machine(number: int) -> SimMachine:
        identity: Any = SimpleNamespace(peer=f"peer-{number}")
        nothing: Any = None
        return SimMachine(
            number=number, identity=identity, disk=nothing, compute=nothing, costs=nothing, spec=nothing
        )

    def up(self) -> list[SimMachine]:
        return [machine for machine in self.machines if machine.node is not None]

    def on(self, *numbers: int, weights: float = 1.0, loss: float = 1.0) -> list[StubNode]:
        """Start a process on each of the given machines."""
        nodes: list[Any] = []
        for number in numbers:
            machine = self.machines[number]
            machine.starts_s.append(trio.current_time())
            nodes.append(StubNode([weights, 0.0], loss))
            machine.node = nodes[-1]
            self.metrics.started(machine)
        return nodes

    def off(self, number: int) -> None:
        """Kill a machine's process."""
        machine = self.machines[number]
        machine.earlier_traffic = machine.traffic
        self.metrics.stopped(machine, "killed")
        machine.node = None

    def due(self, number: int, point: int) -> None:
        """Make a merge come due on a machine."""
        node: Any = self.machines[number].node
        node.mode.merger.due(point)

    async def commit(self, by: int, name: bytes, point: int, contributors: list[int]) -> None:
        """Make machine ``by`` adopt a record."""
        peers = [SimpleNamespace(peer=f"peer-{number}") for number in contributors]
        record = SimpleNamespace(
            height=point,
            point=point,
            combines=None,
            parent=b"",
            roster=[],
            absent=[],
            review=None,
            contributors=peers,
        )
        node: Any = self.machines[by].node
        await node.mode.merge_host.adopt(SimpleNamespace(record=record), name, extra=1)

    def summary(self) -> dict[str, float]:
        return self.metrics.summary()


def run_simulated(main: Callable[[], Any]) -> None:
    trio.run(main, clock=SimClock())


# --- merges -----------------------------------------------------------------------------------------------------


def test_merge_counts_if_it_includes_90_percent_of_stable_members() -> None:
    async def main() -> None:
        world = StubWorld(20, founders=20)
        world.on(*range(20))
        await trio.sleep(MEMBER_AFTER_S)
        world.due(3, 1)
        world.due(5, 1)
        await trio.sleep(4)
        await world.commit(0, b"one", 1, list(range(18)))
        world.due(3, 2)
        await world.commit(0, b"two", 2, list(range(17)))
        assert world.summary()["commit_share"] == 0.5
        assert world.summary()["merges_due"] == world.summary()["commits"] == 2
        assert world.summary()["commit_s"] == 2.0  # the median of 4 s and 0 s

    run_simulated(main)


def test_a_merge_that_never_commits_counts_as_due() -> None:
    async def main() -> None:
        world = StubWorld(2, founders=2)
        world.on(0, 1)
        assert math.isnan(world.summary()["commit_share"])
        await trio.sleep(MEMBER_AFTER_S)
        world.due(0, 1)
        assert world.summary()["commit_share"] == 0.0
        assert math.isnan(world.summary()["commit_s"])

    run_simulated(main)


def test_crashed_and_new_members_are_not_expected_in_a_merge() -> None:
    async def main() -> None:
        world = StubWorld(6, founders=4)
        world.on(0, 1, 2, 3)
        await trio.sleep(MEMBER_AFTER_S - 1)
        world.on(4)
        await trio.sleep(1)
        world.due(0, 1)
        world.off(2)
        world.off(3)
        await trio.sleep(1)
        world.on(3)  # It is up again, but in a new incarnation.
        await world.commit(0, b"one", 1, [0, 1])
        assert world.summary()["commit_share"] == 1.0

    run_simulated(main)


def test_byzantine_members_are_not_expected_in_a_merge() -> None:
    async def main() -> None:
        world = StubWorld(3, founders=3)
        world.machines[2].corrupt = lambda node: None
        world.on(0, 1, 2)
        await trio.sleep(MEMBER_AFTER_S)
        world.due(0, 1)
        await world.commit(0, b"one", 1, [0, 1])
        assert world.summary()["commit_share"] == 1.0

    run_simulated(main)


def test_record_counts_once_however_many_nodes_adopt_it() -> None:
    async def main() -> None:
        world = StubWorld(2, founders=2)
        first, second = world.on(0, 1)
        await world.commit(0, b"one", 1, [0, 1])
        await world.commit(1, b"one", 1, [0, 1])
        assert world.summary()["commits"] == 1
        assert first.adopted == second.adopted == [b"one"]
        assert [line for line in world.events if line[0] == "commit"] == [
            ("commit", [0, 1], "height 1, point 1")
        ]
        world.due(0, 7)
        assert first.due_points == [7]

    run_simulated(main)


def test_only_the_first_record_of_a_merge_point_is_measured() -> None:
    """After a network partition, both sides may have committed."""

    async def main() -> None:
        world = StubWorld(4, founders=4)
        world.on(0, 1, 2, 3)
        await trio.sleep(MEMBER_AFTER_S)
        world.due(0, 1)
        await world.commit(0, b"left", 1, [0, 1])
        await world.commit(2, b"all", 1, [0, 1, 2, 3])
        assert world.summary()["commit_share"] == 0.0

    run_simulated(main)


# --- newcomers --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("inside", "rounds"),
    [([[0, 1]], 0), ([[0, 1, 2]], 1), ([[0], [0], [0, 2], [0]], 3), ([[0], [0], [0], [0]], 4)],
)
def test_join_rounds_counts_commits_until_the_first_contribution(
    inside: list[list[int]], rounds: int
) -> None:
    """A newcomer that is still waiting counts the commits so far. Founders are not counted."""

    async def main() -> None:
        world = StubWorld(3, founders=2)
        world.on(0, 1)
        await world.commit(0, b"before", 1, [0, 1])
        if rounds:
            world.on(2)
        for index, contributors in enumerate(inside):
            await world.commit(0, bytes([index]), 2 + index, contributors)
        assert world.summary()["join_rounds_max"] == rounds

    run_simulated(main)


def test_slowest_newcomer_counts_unless_it_is_off() -> None:
    async def main() -> None:
        world = StubWorld(4, founders=1)
        world.machines[3].corrupt = lambda node: None
        world.on(0, 1, 2, 3)
        await world.commit(0, b"one", 1, [0, 1])
        await world.commit(0, b"two", 2, [0, 1])
        assert world.summary()["join_rounds_max"] == 2
        world.off(2)
        assert world.summary()["join_rounds_max"] == 1
        world.on(2)
        await world.commit(0, b"three", 3, [0, 1, 2])
        assert world.summary()["join_rounds_max"] == 3, "counted from its first start"

    run_simulated(main)


# --- bytes, mixes, time -----------------------------------------------------------------------------------------


def test_bytes_cover_all_incarnations_and_peak_is_the_busiest_interval() -> None:
    async def main() -> None:
        world = StubWorld(2, founders=2)
        first, second = world.on(0, 1)
        for sent in (100, 500, 600):
            await trio.sleep(10)
            first.traffic.bytes_sent = sent
            second.traffic.bytes_sent = sent
            world.metrics.meter()
        world.off(0)
        (again,) = world.on(0)
        again.traffic.bytes_sent = 50
        sample = world.metrics.sample(0, "")
        assert sample.bytes_sent == [650, 600]
        assert world.summary()["bytes_per_node"] == 625
        assert world.summary()["bytes_per_s_peak"] == 40  # 400 bytes in 10 s, each

    run_simulated(main)


def test_peak_is_per_machine_and_direction() -> None:
    async def main() -> None:
        world = StubWorld(3, founders=3)
        first, second = world.on(0, 1)
        first.traffic.bytes_sent, second.traffic.bytes_sent = 100, 50
        first.traffic.bytes_received, second.traffic.bytes_received = 50, 900
        await trio.sleep(10)
        world.metrics.meter()
        (third,) = world.on(2)
        third.traffic.bytes_sent = 80
        await trio.sleep(1)
        world.metrics.meter()
        assert world.summary()["bytes_per_s_peak"] == 90

    run_simulated(main)


def test_replaced_machine_counts_neither_as_down_nor_twice() -> None:
    async def main() -> None:
        world = StubWorld(3, founders=2)
        for node in world.on(0, 1):
            node.traffic.bytes_sent = 1000
        await trio.sleep(10)
        world.metrics.sample(0, "")
        world.off(1)
        world.machines[1].retired = True
        world.on(2)[0].traffic.bytes_sent = 1000
        await trio.sleep(10)
        world.metrics.sample(0, "")
        assert world.summary()["up_share"] == 1.0
        assert world.summary()["bytes_per_node"] == 1500

    run_simulated(main)


def test_deliveries_per_round_is_nan_without_exchanges() -> None:
    async def main() -> None:
        world = StubWorld(1, founders=1)
        world.on(0)
        world.network.deliveries = 500
        await trio.sleep(10)
        world.metrics.sample(0, "")
        assert math.isnan(world.summary()["deliveries_per_node_round"])

    run_simulated(main)


def test_mixes_are_scaled_by_uptime() -> None:
    async def main() -> None:
        world = StubWorld(2, founders=2)
        first, second = world.on(0, 1)
        await trio.sleep(10)
        world.metrics.sample(0, "")
        (
            exchanges_of(first).exchanger.mixes,
            exchanges_of(second).exchanger.mixes,
            exchanges_of(second).exchanger.mixes_failed,
        ) = 4, 2, 2
        world.off(1)
        await trio.sleep(10)
        world.metrics.sample(0, "")
        exchanges_of(first).exchanger.mixes = 8
        world.network.deliveries, world.network.messages = 240, 120
        summary = world.summary()
        assert summary["up_share"] == 0.75  # 30 of 40 s
        assert summary["mixes_per_node"] == pytest.approx(10 * 20 / 30)
        assert summary["mix_failure_share"] == 2 / 12
        assert summary["deliveries_per_node_s"] == 8
        assert summary["deliveries_per_node_round"] == 20
        assert summary["messages"] == 120

    run_simulated(main)


def test_sample_has_the_state_of_each_machine() -> None:
    async def main() -> None:
        world = StubWorld(3, founders=3)
        (first,) = world.on(0, weights=1.0, loss=2.0)
        (third,) = world.on(2, weights=3.0, loss=math.nan)
        first.contact.members.alive = lambda now_s: ["peer-2"]
        first.mode.merger.head_height, third.mode.trainer.step = 4, 30
        await trio.sleep(5)
        sample = world.metrics.sample(7, "wide")
        assert (sample.seed, sample.variant, sample.at_s, sample.up) == (7, "wide", 5.0, 2)
        assert sample.seen == [2, None, 1]
        assert sample.step == [0, None, 30]
        assert sample.loss == [2.0, None, None], "non-finite losses are omitted"
        assert sample.height == [4, None, 0]
        assert sample.dispersion == pytest.approx(0.5)
        assert sample.accuracy == []

    run_simulated(main)


def test_losses_at_the_end() -> None:
    async def main() -> None:
        world = StubWorld(3, founders=3)
        assert math.isnan(world.summary()["final_loss"])
        world.on(0, loss=1.0)
        world.on(2, loss=4.0)
        summary = world.summary()
        assert (summary["final_loss"], summary["loss_spread"]) == (2.5, 3.0)

    run_simulated(main)


# --- dispersion -------------------------------------------------------------------------------------------------


def test_dispersion_is_the_distance_from_the_mean_over_its_norm() -> None:
    models = [torch.tensor([3.0, 4.0]) + torch.tensor(offset) for offset in ([1.0, 0.0], [-1.0, 0.0])]
    assert dispersion(models) == pytest.approx(1 / 5)
    assert dispersion([1000 * model for model in models]) == pytest.approx(1 / 5)
    assert dispersion(models[:1]) == dispersion([]) == dispersion([models[0]] * 5) == 0.0


def test_dispersion_around_a_zero_mean_is_huge() -> None:
    assert dispersion([torch.tensor([1.0]), torch.tensor([-1.0])]) > 1e9

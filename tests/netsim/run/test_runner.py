"""Running one seed: its output, how it ends, and that it leaves no global state behind."""

import itertools
import json
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import patch

import pytest
import structlog
import trio

from gossamer.common.errors import GossamerError
from gossamer.netsim.checkers.swarm import FinalAgreement
from gossamer.netsim.plan import draw
from gossamer.netsim.plan.registry import load_scenario, parse_scenario, with_changes
from gossamer.netsim.results import Event, Sample, SeedResult
from gossamer.netsim.run import runner
from gossamer.netsim.run.runner import fit_to_duration, plan, run_seed
from gossamer.netsim.scenario import Scenario
from gossamer.netsim.world.world import stub_signer
from gossamer.node.node import Node
from gossamer.node.weights.exchanges.plugin import PeerExchanges
from gossamer.node.weights.mode import WeightsNode
from gossamer.p2p.streams import protocols
from gossamer.p2p.transport import PeerId
from gossamer.training.spec.schedules import Schedule
from gossamer.training.spec.sections import PHASE_MERGES_MAX

Line = Sample | Event | SeedResult


FIXED = '[run.schedule]\npreset = "constant"'


def scenario(toml: str = "", **changes: object) -> Scenario:
    """Return a 26-second scenario with three machines and two merges, with ``toml`` appended and keys overridden."""
    made = parse_scenario(f"""
name = "small"
nodes = 3
duration_s = 26
merge_every_s = 10
sample_every_s = 5
[run]
name = "small"
[run.merge]
wait_s_max = 2
{toml}
""")
    changes = {"machines__step_s": 0.5} | changes
    return with_changes(made, {key.replace("__", "."): value for key, value in changes.items()})


def lines_of(made: Scenario, seed: int = 1, **named: object) -> list[Line]:
    """Run a seed and return all of its output."""
    lines: list[Line] = []
    run_seed(made, seed, emit=lines.append, **named)  # type: ignore[arg-type]
    return lines


def result_of(lines: list[Line]) -> SeedResult:
    assert isinstance(lines[-1], SeedResult)
    return lines[-1]


def events(lines: list[Line], what: str) -> list[Event]:
    return [line for line in lines if isinstance(line, Event) and line.what == what]


# --- output -----------------------------------------------------------------------------------------------------


@dataclass
class SeedOutput:
    """A seed's result lines, trace file and progress reports."""

    lines: list[Line]
    trace: list[dict[str, object]]
    progress: list[float]


@pytest.fixture(scope="module")
def output(tmp_path_factory: pytest.TempPathFactory) -> SeedOutput:
    path = tmp_path_factory.mktemp("output") / "trace.jsonl"
    progress: list[float] = []
    lines = lines_of(scenario(), variant="plain", trace=path, progress=progress.append)
    return SeedOutput(lines, [json.loads(line) for line in path.read_text().splitlines()], progress)


def test_lines_are_in_time_order_with_the_result_last(output: SeedOutput) -> None:
    lines = output.lines
    result = result_of(lines)
    assert (result.verdict, result.failures) == ("passed", [])
    assert (result.seed, result.variant, result.virtual_s) == (1, "plain", 26.0)
    assert sum(isinstance(line, SeedResult) for line in lines) == 1
    timeline = [line for line in lines if isinstance(line, Sample | Event)]
    assert all((line.seed, line.variant) == (1, "plain") for line in timeline)
    times = [line.at_s for line in timeline]
    assert times == sorted(times)
    assert [line.at_s for line in timeline if isinstance(line, Sample)] == pytest.approx(
        [0, 5, 10, 15, 20, 25, 26]
    )
    assert [event.machines for event in events(lines, "start")] == [[0], [1], [2]]
    assert [event.machines for event in events(lines, "commit")] == [[0, 1, 2]] * 2
    assert result.summary["commits"] == 2
    assert result.deliveries > 100
    assert result.wall_s > 0


def test_progress_is_reported_in_virtual_seconds(output: SeedOutput) -> None:
    assert output.progress == pytest.approx([0, 5, 10, 15, 20, 25])


def test_plan_matches_the_choices_in_the_result() -> None:
    made = scenario('[random_faults]\nkinds = ["break", "stall"]\non = 1.0\nper_hour = 600\nfor_s = 1')
    output = plan(made, 4)
    assert set(output["faults"]) == {"break", "stall"}
    assert result_of(lines_of(made, 4)).drawn == output | {"core": []}


def test_a_trace_file_has_a_line_for_each_delivery_and_event(output: SeedOutput) -> None:
    lines, written = output.lines, output.trace
    delivered = [line for line in written if "frame" in line]
    assert len(delivered) == result_of(lines).deliveries
    assert {frozenset(line) for line in delivered} == {
        frozenset({"at_s", "from", "to", "frame", "stream", "bytes"})
    }
    assert {line["frame"] for line in delivered} > {"open", "agreed", "data", "eof"}
    assert {line["from"] for line in delivered} == {0, 1, 2}
    happened = [line for line in written if "event" in line]
    assert [line["event"] for line in happened] == [line.what for line in lines if isinstance(line, Event)]
    assert all(one["at_s"] <= other["at_s"] for one, other in itertools.pairwise(written))


def test_trace_depends_only_on_scenario_and_seed(output: SeedOutput) -> None:
    def trace(made: Scenario, seed: int) -> str:
        return result_of(lines_of(made, seed, variant="plain")).trace

    plain = trace(scenario(), 1)
    assert plain == result_of(output.lines).trace
    others = {trace(scenario(), 2), trace(scenario(nodes=4), 1), trace(scenario(network__latency_s=0.03), 1)}
    assert len(others | {plain}) == 4


# --- endings and failures ---------------------------------------------------------------------------------------


def test_peak_bandwidth_does_not_depend_on_the_sample_interval() -> None:
    peaks = {
        result_of(lines_of(scenario(sample_every_s=every_s))).summary["bytes_per_s_peak"]
        for every_s in (1, 9)
    }
    assert len(peaks) == 1


def test_expectations_that_are_not_met_fail_the_seed() -> None:
    bounds = (
        "at_least = 3",
        "at_most = 1",
        "at_least = 3\nat_most = 4",
        "at_least = 2\nat_most = 2",
    )
    expected = "".join(f'[[expect]]\nmetric = "commits"\n{both}\n' for both in bounds)
    result = result_of(lines_of(scenario(expected + '[[expect]]\nmetric = "up_share"\nat_most = 1')))
    assert result.verdict == "failed"
    assert {(failure.checker, failure.at_s, failure.machine) for failure in result.failures} == {
        ("expect", 26.0, None)
    }
    assert [failure.what for failure in result.failures] == [
        "commits is 2, expected at least 3",
        "commits is 2, expected at most 1",
        "commits is 2, expected at least 3 at most 4",
    ]
    assert result.summary["commits"] == 2


def test_expectation_on_a_missing_metric_fails() -> None:
    made = scenario(
        '[[expect]]\nmetric = "commit_share"\nat_least = 0.1',
        merge_every_s=0,
        run__schedule={"preset": "custom", "phases": [{"until": 1.0}]},
    )
    (failure,) = result_of(lines_of(made)).failures
    assert "commit_share was never measured" in failure.what
    assert "--duration" in failure.what


def test_partial_replay_is_a_prefix_of_the_full_run() -> None:
    made = scenario('[[expect]]\nmetric = "commits"\nat_least = 3', liveness__last_s=5)
    full, part = lines_of(made), lines_of(made, until_s=15)
    assert result_of(part).verdict == "passed", "expectations apply only to full runs"
    assert result_of(part).virtual_s == 15
    assert events(part, "phase") == []
    partial_events = [line for line in part if isinstance(line, Event)]
    assert partial_events == [line for line in full if isinstance(line, Event)][: len(partial_events)]
    assert len(partial_events) > 3
    later = lines_of(made, until_s=24)
    assert result_of(later).virtual_s == 24
    assert len(events(later, "phase")) == 1


@pytest.mark.parametrize("until_s", [20.5, 26, 100])
def test_final_checks_run_only_at_the_end_of_a_full_run(until_s: float) -> None:
    made = scenario('[[expect]]\nmetric = "commits"\nat_least = 3', liveness__last_s=6)
    never_checks = patch.object(FinalAgreement, FinalAgreement.check.__name__, lambda *_: None)
    with never_checks:  # so the checker never sees the core agree
        result = result_of(lines_of(made, until_s=until_s))
    assert result.virtual_s == min(until_s, 26)
    failed = {failure.checker for failure in result.failures}
    assert failed == (set() if until_s < 26 else {"agreement-at-the-end", "expect"})


def test_unwritable_trace_is_reported_before_the_run(tmp_path: Path) -> None:
    with pytest.raises(GossamerError, match="cannot write the trace to") as caught:
        lines_of(scenario(), trace=tmp_path / "nowhere" / "trace.jsonl")
    assert "--trace FILE" in caught.value.fix


def ends_with(error: Exception) -> Callable[[WeightsNode], Awaitable[None]]:
    """Return a heartbeat loop that raises ``error`` after five seconds on the second node to start."""
    begun: list[WeightsNode] = []

    async def beat(node: WeightsNode) -> None:
        begun.append(node)
        mine = len(begun)
        await trio.sleep(5)
        if mine == 2:
            raise error
        await trio.sleep_forever()

    return beat


def test_node_exception_is_a_failure_with_machine_time_and_location() -> None:
    with patch.object(Node, "_beat", ends_with(ZeroDivisionError("it is zero"))):
        lines = lines_of(scenario())
    result = result_of(lines)
    assert result.verdict == "failed"
    (failure,) = result.failures
    assert failure.checker == "crash"
    assert failure.what.startswith("a node ended with ZeroDivisionError: it is zero (test_runner.py:")
    assert failure.at_s == pytest.approx(5, abs=0.1)
    assert failure.machine in range(3)
    assert result.virtual_s == failure.at_s, "the run stops at the first failure"
    assert "commits" not in result.summary


def test_a_node_that_stops_by_itself_is_a_failure() -> None:
    async def beat(node: WeightsNode) -> None:
        await trio.sleep(5)
        node.stop()

    with patch.object(Node, "_beat", beat):
        (failure, *_) = result_of(lines_of(scenario())).failures
    assert failure.checker == "crash"
    assert "without being asked" in failure.what


def test_logged_error_is_a_failure() -> None:
    async def beat(node: WeightsNode) -> None:
        await trio.sleep(3)
        structlog.get_logger().error("beyond repair", part="heart")
        protocols._log.error("%s broke", "stream", exc_info=ValueError("by itself"))
        await trio.sleep_forever()

    with patch.object(Node, "_beat", beat):
        result = result_of(lines_of(scenario()))
    failures = {(failure.checker, failure.what) for failure in result.failures}
    assert ("log", "beyond repair: {'part': 'heart'}") in failures
    assert ("log", "stream broke: ValueError: by itself") in failures
    assert result.virtual_s == 3


def test_warnings_are_neither_failures_nor_printed(capfd: pytest.CaptureFixture[str]) -> None:
    async def beat(node: WeightsNode) -> None:
        structlog.get_logger().warning("a problem")
        protocols._log.warning("a problem")
        await trio.sleep_forever()

    with patch.object(Node, "_beat", beat):
        assert "log" not in {
            failure.checker for failure in result_of(lines_of(scenario(), until_s=2)).failures
        }
    assert capfd.readouterr() == ("", "")


def test_logging_configuration_is_restored() -> None:
    logger = logging.getLogger("gossamer")
    before = structlog.get_config(), list(logger.handlers), logger.propagate
    lines_of(scenario(), until_s=1)
    assert (structlog.get_config(), list(logger.handlers), logger.propagate) == before


def test_default_disk_grows_with_the_model() -> None:
    large = scenario(learner__dimension=1 << 20)
    small_disk = with_changes(large, {"machines.disk_bytes": 1 << 20})
    assert [made.disk_bytes for made in (large, scenario(), small_disk)] == [
        size << 20 for size in (128, 64, 1)
    ]
    with patch.object(runner, "SimDisk", wraps=runner.SimDisk) as made:
        lines_of(scenario(nodes=2, machines__disk_bytes=1 << 20), until_s=0.1)
    assert [call.kwargs["capacity_bytes"] for call in made.call_args_list] == [1 << 20] * 2


def test_number_of_failures_is_capped() -> None:
    async def beat(node: WeightsNode) -> None:
        for number in range(100):
            structlog.get_logger().error(f"error {number}")
        await trio.sleep_forever()

    with patch.object(Node, "_beat", beat):
        assert len(result_of(lines_of(scenario())).failures) == runner.FAILURES_MAX


# --- the liveness phase -----------------------------------------------------------------------------------------


def test_liveness_phase_leaves_only_a_fault_free_core() -> None:
    faults = """
[[fault]]
kind = "kill"
at_s = 4
machines = [0, 1, 2, 3]
[[fault]]
kind = "partition"
at_s = 3
machines = [1, 2, 4]
[[fault]]
kind = "slow"
at_s = 3
times = 100
machines = ["all"]
[[fault]]
kind = "attack"
at_s = 5
attacker = "nan-fragments"
"""
    made = scenario(faults, nodes=6, duration_s=120, liveness__last_s=100, liveness__core=0.5)
    lines = lines_of(made, 2)
    result = result_of(lines)
    assert result.failures == []
    (phase,) = events(lines, "phase")
    assert phase.at_s == 20
    core = result.drawn["core"]
    assert phase.machines == core
    assert len(core) == 3
    assert set(core) < set(range(6)), "the attacker is not in the core"
    last = [line for line in lines if isinstance(line, Sample)][-1]
    assert [number for number, step in enumerate(last.step) if step is not None] == core
    assert {last.height[number] for number in core} == {max(filter(None, last.height))}
    assert len(set(core) & {0, 1, 2, 3}) > 0, "a killed machine had to be restarted"


# --- fitting the schedule ---------------------------------------------------------------------------------------


def test_run_is_fitted_to_the_merge_interval() -> None:
    made = fit_to_duration(scenario(FIXED, duration_s=600, merge_every_s=60, machines__step_s=0.1))
    assert made.run.train.steps == 6000
    assert Schedule.of(made.run).merge_points == tuple(round(number / 10, 9) for number in range(1, 11))
    assert fit_to_duration(made) == made


def test_fitted_run_keeps_the_adaptive_schedule() -> None:
    run = fit_to_duration(load_scenario("churn")).run
    assert (run.schedule.preset, run.exchange.every_steps, run.train.steps) == ("adaptive", 120, 7200)


def test_run_is_unchanged_without_a_merge_interval() -> None:
    made = scenario(merge_every_s=0)
    assert fit_to_duration(made) is made


def test_number_of_merges_is_clamped() -> None:
    for duration_s, every_s, merges in ((10, 600, 1), (1e5, 1, PHASE_MERGES_MAX)):
        made = fit_to_duration(scenario(FIXED, duration_s=duration_s, merge_every_s=every_s))
        assert len(Schedule.of(made.run).merge_points) == merges


def test_seed_chooses_the_outer_optimizer_and_init() -> None:
    kinds = ({"kind": "none"}, {"kind": "nesterov", "momentum": 0.5})
    made = scenario(duration_s=60, merge_every_s=20, outers=kinds, inits=("per-peer", "shared"))
    assert {plan(made, seed)["init"] for seed in range(8)} == {"per-peer", "shared"}
    outer_kinds = {plan(made, seed)["outer"]["kind"] for seed in range(8)}
    assert outer_kinds == {"none", "nesterov"}
    nesterov = next(seed for seed in range(8) if plan(made, seed)["outer"]["kind"] == "nesterov")
    moved = run_seed(made, nesterov, emit=lambda line: None)
    as_it_is = run_seed(scenario(duration_s=60, merge_every_s=20), nesterov, emit=lambda line: None)
    assert moved.verdict == as_it_is.verdict == "passed"
    assert moved.summary["commits"] >= 2
    assert moved.trace != as_it_is.trace
    assert not {"outer", "init"} & plan(scenario(), 0).keys()


# --- machines ---------------------------------------------------------------------------------------------------


def test_merges_after_most_members_return_count_as_progress() -> None:
    """They continue the survivor's branch, and lag behind it."""
    smaller = {"nodes": 5, "fault.0.count": 4, "machines.step_s": 2.0}
    lines = lines_of(with_changes(load_scenario("all-but-one"), smaller), 0, until_s=720)
    assert result_of(lines).failures == []


def test_machines_have_their_sampled_speed() -> None:
    more = """
[machines]
slowness = [1, 50]
disk_s = [0.001, 0.1]
[network]
up_bytes_per_s = [1e4, 1e6]
undiallable = 0.5
"""
    made = scenario(more, machines__step_s=0.1)
    for seed in range(3):
        last = [line for line in lines_of(made, seed) if isinstance(line, Sample)][-1]
        expected = [26 / (0.1 * draw.hardware(made, seed, number).slowness) for number in range(3)]
        assert last.step == pytest.approx(expected, rel=0.1, abs=1)


def test_topology_restricts_mixing() -> None:
    def partners(topology: str) -> set[tuple[int, int]]:
        met: set[tuple[int, int]] = set()
        original = PeerExchanges._may_mix_with

        def seen(exchanges: PeerExchanges, peer: PeerId) -> bool:
            may = original(exchanges, peer)
            if may:
                met.add((numbers[exchanges._contact.local], numbers[peer]))
            return may

        numbers: dict[object, int] = {}
        for number in range(6):
            numbers[stub_signer(1, number).peer] = number
        with patch.object(PeerExchanges, "_may_mix_with", seen):
            lines_of(scenario(FIXED, machines__step_s=0.1, nodes=5, topology=topology))
        return met

    assert partners("full") == {(a, b) for a in range(5) for b in range(5) if a != b}
    assert partners("ring") == {(a, b) for a in range(5) for b in range(5) if (a - b) % 5 in (1, 4)}


def test_the_real_model_and_real_keys_run_too() -> None:
    more = """
[machines]
step_s = 1.0
signatures = "ed25519"
[run.model]
layers = 1
width = 16
heads = 2
context = 16
[run.train]
batch = 2
"""
    result = result_of(lines_of(scenario(more, learner__kind="torch", merge_every_s=13)))
    assert result.failures == []
    assert result.summary["commits"] == 1
    assert 3 < result.summary["final_loss"] < 8

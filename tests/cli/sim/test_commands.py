"""Output, files and exit codes of ``gossamer sim``, with a fake runner."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from gossamer.cli.exit_codes import ExitCode
from gossamer.cli.sim import commands as sim_commands
from gossamer.cli.sim.views import machines_text
from gossamer.netsim import experiments
from gossamer.netsim.experiments import ExperimentVerdict
from gossamer.netsim.plan.registry import builtin_names, load_scenario, parse_scenario
from gossamer.netsim.results import SeedResult, read_header, read_lines

pytestmark = pytest.mark.usefixtures("home")
Gossamer = Any

SHORT = ("--duration", "5m", "--set", "sample_every_s=30")
INTERRUPTED = """
import os, pathlib, signal, sys, threading, time
from gossamer.cli.main import main
from gossamer.cli.sim import commands

def interrupt():
    while '"line":"seed"' not in pathlib.Path("r.jsonl").read_text():
        time.sleep(0.1)
    os.killpg(0, signal.SIGINT)

if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.default_int_handler)  # background jobs ignore SIGINT
    commands.RUNNER = "tests.netsim.run.fake_runner"
    pathlib.Path("r.jsonl").touch()
    threading.Thread(target=interrupt, daemon=True).start()
    sys.exit(main(["sim", "run", "churn", "--seeds", "0:3", "-j", "1", "--set", "about=hang:1", "--out", "r.jsonl"]))
"""
EXPERIMENT = """
name = "compare"
nodes = 4
duration_s = 120
[run]
name = "compare"
[experiment]
criterion = "made-up"
seeds = 2
small = { nodes = 3 }
[[experiment.variants]]
name = "ring"
change = { topology = "ring" }
[[experiment.variants]]
name = "mean rule"
change = { "run.exchange.rule" = "mean" }
"""


@pytest.fixture(autouse=True)
def fake(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sim_commands, "RUNNER", "tests.netsim.run.fake_runner")


@pytest.fixture
def experiment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    def judge(results: Any) -> ExperimentVerdict:
        table = (("variant", "seed"), *((result.variant, str(result.seed)) for result in results))
        return ExperimentVerdict(passed=len(results) == 4, table=table, sentence="four results, as published")

    monkeypatch.setitem(experiments.CRITERIA, "made-up", judge)
    file = tmp_path / "compare.toml"
    file.write_text(EXPERIMENT)
    return file


def seeds_in(file: Path) -> list[tuple[str, int]]:
    return [(line.variant, line.seed) for line in read_lines(file) if isinstance(line, SeedResult)]


# --- run ----------------------------------------------------------------------------------------------------------


def test_one_seed(gossamer: Gossamer, tmp_path: Path) -> None:
    shown = gossamer("sim", "run", "churn", *SHORT, "--set", "expect.0.at_least=0.8")
    assert shown.code == 0
    assert "1 seed passed" in shown.out
    assert "commit_share" in shown.out
    assert "≥ 80.0%" in shown.out
    file = tmp_path / "gossamer-sim-churn-0.jsonl"
    assert f"gossamer sim plot {file.name}" in shown.err
    assert seeds_in(file) == [("", 0)]


def test_results_of_another_scenario_are_not_replaced(gossamer: Gossamer, tmp_path: Path) -> None:
    for nodes in ("8", "9", "8"):
        assert gossamer("sim", "run", "churn", *SHORT, "--nodes", nodes).code == 0
    scenarios = [parse_scenario(read_header(file).scenario) for file in sorted(tmp_path.glob("*.jsonl"))]
    assert sorted(scenario.nodes for scenario in scenarios) == [8, 9]


def test_variants_without_a_criterion_are_tabulated(gossamer: Gossamer, experiment: Path) -> None:
    experiment.write_text(EXPERIMENT.replace('criterion = "made-up"\n', ""))
    shown = gossamer("sim", "run", str(experiment))
    assert shown.code == 0
    assert "mean rule" in shown.out
    assert "REPRODUCED" not in shown.out


def test_overrides_are_recorded_in_the_header(gossamer: Gossamer, tmp_path: Path) -> None:
    options = (
        "--seeds",
        "3:7",
        "--nodes",
        "9",
        "--set",
        "churn.per_hour=0.5",
        "-j",
        "2",
        "--out",
        "my.jsonl",
    )
    shown = gossamer("sim", "run", "churn", *SHORT, *options)
    assert shown.code == 0
    assert "4 of 4 seeds passed" in shown.out
    assert "lowest" in shown.out
    scenario = parse_scenario(read_header(tmp_path / "my.jsonl").scenario)
    assert (scenario.nodes, scenario.duration_s, scenario.churn.per_hour) == (9, 300.0, 0.5)
    assert seeds_in(tmp_path / "my.jsonl") == [("", seed) for seed in range(3, 7)]


def test_results_as_json(gossamer: Gossamer) -> None:
    shown = gossamer("sim", "run", "ideal", *SHORT, "--seeds", "0:2", "--json")
    lines = [json.loads(line) for line in shown.out.splitlines()]
    assert [(line["line"], line["seed"], line["verdict"]) for line in lines] == [
        ("seed", 0, "passed"),
        ("seed", 1, "passed"),
    ]


def test_failed_seed_shows_details_and_a_replay_command(gossamer: Gossamer) -> None:
    changes = ("--set", "about=fail:1 die:2", "--nodes", "5")
    shown = gossamer("sim", "run", "churn", *SHORT, "--seeds", "0:4", *changes)
    assert shown.code == ExitCode.CHECK_FAILED
    for text in (
        "seed 1 FAILED",
        "churn per hour 0.",
        "equal-anchors at 180.5 s, machine 2: machines 1 and 2 differ at height 3",
        "gossamer sim replay 1 churn --nodes 5 --duration 5m --set sample_every_s=30 --set 'about=fail:1 die:2'",
        "process at 150.0 s: the process was ended by SIGSEGV",
        "2 of 4 seeds FAILED",
    ):
        assert text in shown.out
    assert "seed 1 failed at 180.5 s: equal-anchors" in shown.err
    assert "error 2 of 4 seeds failed" in shown.err
    same = ("--nodes", "5", *SHORT, "--set", "about=fail:1 die:2")
    replayed = gossamer("sim", "replay", "1", "churn", *same)
    assert replayed.code == ExitCode.CHECK_FAILED
    assert "equal-anchors at 180.5 s" in replayed.out


def test_experiment_runs_every_variant_and_checks_its_criterion(
    gossamer: Gossamer, experiment: Path, tmp_path: Path
) -> None:
    shown = gossamer("sim", "run", str(experiment), "--out", "r.jsonl")
    assert shown.code == 0
    assert seeds_in(tmp_path / "r.jsonl") == [("ring", 0), ("ring", 1), ("mean rule", 0), ("mean rule", 1)]
    assert "REPRODUCED  four results, as published" in shown.out
    assert "2 of 2" in shown.out
    small = gossamer("sim", "run", str(experiment), "--small", "--seeds", "0:1", "--out", "s.jsonl")
    assert small.code == ExitCode.CHECK_FAILED
    assert "NOT REPRODUCED" in small.out
    assert "compare missed its criterion" in small.err
    assert parse_scenario(read_header(tmp_path / "s.jsonl").scenario).nodes == 3


def test_failed_variant_is_replayed_by_name(gossamer: Gossamer, experiment: Path) -> None:
    shown = gossamer("sim", "run", str(experiment), "--set", "about=fail:1")
    assert f"sim replay 1 {experiment} --variant 'mean rule' --set about=fail:1" in shown.out
    assert "REPRODUCED" not in shown.out
    assert gossamer("sim", "replay", "1", str(experiment), "--variant", "mean rule").code == 0
    assert "--variant, one of: ring, mean rule" in gossamer("sim", "replay", "1", str(experiment)).err


@pytest.mark.parametrize(
    ("arguments", "code", "expected"),
    [
        (["churm"], ExitCode.CONFIG, "did you mean churn?"),
        (["churn", "--set", "noodes=3"], ExitCode.CONFIG, "did you mean nodes?"),
        (["churn", "--nodes", "2000"], ExitCode.CONFIG, "nodes must be a whole number from 1 to 1,024"),
        (["churn", "--set", "topology=torus", "--nodes", "7"], ExitCode.CONFIG, "use 9 or 12 members"),
        (["churn", "--nodes", "1024", "--set", "learner.dimension=1048576"], ExitCode.CONFIG, "of memory"),
        (
            ["churn", "--nodes", "1024", "-j", "1000", "--seeds", "0:1000"],
            ExitCode.CONFIG,
            "run fewer at once: -j",
        ),
        (["churn", "--duration", "soon"], ExitCode.USAGE, "is not a duration"),
        (["churn", "--seeds", "5"], ExitCode.USAGE, "write for example 0:100"),
        (["churn", "--seeds", "7:7"], ExitCode.USAGE, "not a range"),
        (["churn", "--seeds", "0:3", "--seed", "1"], ExitCode.USAGE, "--seed and --seeds"),
        (["churn", "--seeds", "0:3", "--trace", "t"], ExitCode.USAGE, "--trace takes one seed"),
        (["churn", "--small"], ExitCode.USAGE, "not an experiment"),
        (["churn", "--set", "about=refuse"], ExitCode.CONFIG, "the scenario is impossible"),
        (["churn", "--out", "nowhere/r.jsonl"], ExitCode.FAILED, "name a file that can be written"),
    ],
)
def test_invalid_arguments_are_rejected_before_running(
    gossamer: Gossamer, arguments: list[str], code: int, expected: str
) -> None:
    shown = gossamer("sim", "run", *arguments)
    assert shown.code == code
    assert expected in shown.err
    assert shown.out == ""


@pytest.mark.system
def test_ctrl_c_keeps_completed_seeds(gossamer: Gossamer, tmp_path: Path) -> None:
    """Interrupts a whole process group, as a terminal does."""
    script = tmp_path / "interrupted.py"
    script.write_text(INTERRUPTED)
    ended = subprocess.run(
        [sys.executable, str(script)],
        cwd=tmp_path,
        env={"PYTHONPATH": str(Path(__file__).parents[3])},
        capture_output=True,
        text=True,
        timeout=60,
        start_new_session=True,
        check=False,
    )
    assert ended.returncode == ExitCode.INTERRUPTED, ended.stderr
    assert "seeds are in r.jsonl" in ended.stderr
    assert "Traceback" not in ended.stderr
    assert seeds_in(tmp_path / "r.jsonl") == [("", 0)]


# --- replay, plot, ls ---------------------------------------------------------------------------------------------


def test_replay_shows_events_and_state(gossamer: Gossamer) -> None:
    shown = gossamer("sim", "replay", "2", "churn", "--nodes", "3", *SHORT, "--until", "2m", "--trace", "t")
    assert shown.code == 0
    assert "60.00 s  commit      0  height 1" in shown.out
    assert "at 120.0 s: " in shown.out
    assert "240.00 s" not in shown.out
    assert "seed 2 has no failures up to 120 s" in shown.out
    assert Path("t").read_text() == "trace of seed 2\n"


def test_replay_from_results_compares_the_trace(gossamer: Gossamer, tmp_path: Path) -> None:
    gossamer("sim", "run", "churn", *SHORT, "--nodes", "3", "--seeds", "0:2", "--out", "r.jsonl")
    file = tmp_path / "r.jsonl"
    assert gossamer("sim", "replay", "1", "--results", "r.jsonl").code == 0
    (trace,) = {line.trace for line in read_lines(file) if isinstance(line, SeedResult) and line.seed == 1}
    file.write_text(file.read_text().replace(trace, "0" * 32))
    shown = gossamer("sim", "replay", "1", "--results", "r.jsonl")
    assert shown.code == ExitCode.CHECK_FAILED
    assert "seed 1 diverged from its trace in r.jsonl" in shown.err
    assert gossamer("sim", "replay", "1", "--results", "r.jsonl", "--until", "60").code == 0


def test_replay_as_json(gossamer: Gossamer) -> None:
    shown = gossamer("sim", "replay", "2", "churn", "--nodes", "3", *SHORT, "--json")
    lines = [json.loads(line)["line"] for line in shown.out.splitlines()]
    assert set(lines) == {"event", "sample", "seed"}
    assert lines[-1] == "seed"


def test_replay_needs_either_scenario_or_results(gossamer: Gossamer) -> None:
    for arguments in (["1"], ["1", "churn", "--results", "r.jsonl"]):
        shown = gossamer("sim", "replay", *arguments)
        assert shown.code == ExitCode.USAGE
        assert "either a scenario" in shown.err
    shown = gossamer("sim", "replay", "1", "--results", "r.jsonl")
    assert shown.code == ExitCode.CONFIG
    assert "No such file" in shown.err


@pytest.mark.system
def test_plot_is_written_next_to_the_results(gossamer: Gossamer, tmp_path: Path) -> None:
    gossamer("sim", "run", "churn", *SHORT, "--nodes", "3", "--out", "r.jsonl")
    assert "r.png" in gossamer("sim", "plot", "r.jsonl").out
    assert (tmp_path / "r.png").read_bytes().startswith(b"\x89PNG")
    assert json.loads(gossamer("sim", "plot", "r.jsonl", "--out", "x.svg", "--json").out) == {
        "drawn": "x.svg"
    }
    (tmp_path / "old.jsonl").write_text('{"line":"header","format":99,"version":"9.9"}\n')
    shown = gossamer("sim", "plot", "old.jsonl")
    assert shown.code == ExitCode.CONFIG
    assert "format 99" in shown.err


def test_ls(gossamer: Gossamer) -> None:
    shown = gossamer("sim", "ls").out
    listed = json.loads(gossamer("sim", "ls", "--json").out)
    assert [row["name"] for row in listed] == builtin_names()
    for row in listed:
        assert row["name"] in shown
        assert row["about"] in shown


def test_machine_numbers_are_formatted_as_ranges() -> None:
    assert machines_text([]) == "none"
    assert machines_text([9, 0, 1, 2, 4]) == "0-2, 4, 9"


def test_cli_does_not_import_the_simulator() -> None:
    code = "import sys, gossamer.cli.main; print(*sys.modules)"
    loaded = subprocess.run(
        [sys.executable, "-c", code], check=True, capture_output=True, text=True
    ).stdout.split()
    assert "gossamer.cli.sim.commands" in loaded
    assert not [name for name in loaded if name.startswith(("gossamer.netsim", "torch", "matplotlib"))]


@pytest.mark.parametrize(
    ("nodes", "duration", "settings", "expectations"),
    [
        (3, None, [], 0),
        (None, "90s", [], 0),
        (None, None, ["duration_s=90"], 0),
        (3, "90s", ["expect.2.at_most=7"], 3),
        (9, "1h", [], 3),
    ],
)
def test_a_reduced_scenario_need_not_reach_the_figures_of_the_whole(nodes, duration, settings, expectations):
    request = sim_commands.ScenarioRequest("ideal", nodes, duration, settings, small=False)
    assert len(request.apply_to(load_scenario("ideal")).expect) == expectations

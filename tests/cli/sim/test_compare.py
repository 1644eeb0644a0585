"""``gossamer sim compare`` trains each run, and recommends a schedule for the bandwidth."""

import math
import re
from pathlib import Path
from typing import Any

import msgspec
import pytest
import torch
import trio

from gossamer.gossip.blobs.store import BlobStore
from gossamer.netsim.run import comparison, trained_swarm
from gossamer.netsim.run.comparison import (
    Comparison,
    ComparisonRow,
    ComparisonSetup,
    recommended,
    schedules_of,
)
from gossamer.netsim.run.trained_swarm import LinkSpec
from gossamer.netsim.run.worth import worth_of
from gossamer.netsim.world.circuits import Route
from gossamer.netsim.world.network import SimNetwork
from gossamer.node.home.disk import LocalDisk
from gossamer.node.home.folder import Home
from gossamer.training.codecs.plain import FP32
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.spec.defaults import default_run
from gossamer.training.spec.run_spec import load_run_spec
from gossamer.training.spec.sections import ScheduleSpec

pytestmark = pytest.mark.usefixtures("home")
Gossamer = Any

RUN = """
name = "tiny"
init = "shared"
[model]
layers = 1
width = 16
heads = 2
context = 16
[data]
source = "text"
held_out_bytes = 4096
[train]
steps = 6
batch = 2
[schedule]
preset = "every"
[exchange]
every_steps = 3
[outer]
kind = "nesterov"
"""


@pytest.fixture
def run(tmp_path: Path) -> Path:
    (tmp_path / "text").mkdir()
    for number in range(8):
        text = "".join(f"{number * line} sheep went over the hill. " for line in range(200))
        (tmp_path / "text" / f"{number}.txt").write_text(text)
    file = tmp_path / "run.toml"
    file.write_text(RUN)
    return file


def test_schedules_are_compared_with_a_single_node(gossamer: Gossamer, run: Path) -> None:
    data = str(run.parent / "text")
    done = gossamer(
        "sim", "compare", str(run), "--data", data, "--nodes", "2", "--step-s", "2", "--json", "-q"
    )
    assert done.code == 0, done.err
    result = msgspec.json.decode(done.out)
    rows = {row["name"]: row for row in result["runs"]}
    assert list(rows) == ["one node alone", "every 2 steps", "every 3 steps", "every 6 steps"]
    assert rows["one node alone"]["time_s"] == 12.0
    assert [row["merges"] for row in rows.values()] == [0, 3, 2, 1]
    assert all(row["loss"] < result["loss_before"] for row in rows.values())
    assert rows["every 2 steps"]["bytes_per_node"] > rows["every 6 steps"]["bytes_per_node"] > 0
    assert result["best"] in rows
    tuned = result["tuned_machine"]
    assert [machine["steps"] for machine in tuned] in ([6], [6, 12])
    assert len(tuned[0]["rates_tried"]) >= 3
    alone = {machine["time_s"]: machine["loss"] for machine in tuned}
    for row in rows.values():
        assert row["worth"] == msgspec.to_builtins(worth_of(row["loss"], row["time_s"], alone))


def test_adaptive_run_is_compared_at_longer_minimum_intervals(gossamer: Gossamer, run: Path) -> None:
    run.write_text(RUN.replace('"every"', '"adaptive"').replace("every_steps = 3", "every_steps = 1"))
    done = gossamer(
        "sim", "compare", str(run), "--data", str(run.parent / "text"), "--nodes", "2", "--step-s", "2"
    )
    assert done.code == 0, done.err
    for name in ("at most every step", "at most every 4 steps", "at most every 6 steps"):
        assert re.search(rf"{name} +\d\.\d{{4}} +([<>] )?\d\.\d ", done.out)
    assert re.search(r"tuned    6 steps reach \d\.\d{4} at learning rate \S+ \(tried ", done.out)


@pytest.mark.parametrize(("loss", "steps"), [(100.0, [6]), (0.0, [6, 12, 18])])
def test_tuned_machine_stops_at_the_loss_or_at_the_steps_of_all_members(run: Path, loss, steps) -> None:
    spec = load_run_spec(run)
    setup = ComparisonSetup(DataLocation(run.parent / "text"), None, 3, LinkSpec(1e6, 0.03))
    tuned = Comparison(setup, spec, step_s=0.5).tuned_alone(spec, loss, lambda spec, step: None)
    assert [machine.steps for machine in tuned] == steps
    assert [machine.time_s for machine in tuned] == [count / 2 for count in steps]
    # Six steps are all warm-up, so the spec's rate is far too low.
    assert tuned[0].learning_rate > spec.optimizer.learning_rate


def compared(gossamer: Gossamer, *files: Path, line: float = 20.0) -> dict[str, Any]:
    """Return the JSON output of ``sim compare`` for ``files``, trained on the text next to the first."""
    names = [str(file) for file in files]
    plan = ["--data", str(files[0].parent / "text"), "--nodes", "2", "--line", str(line)]
    done = gossamer("sim", "compare", *names, *plan, "--json", "-q")
    assert done.code == 0, done.err
    return msgspec.json.decode(done.out)  # type: ignore[no-any-return]


def test_swarm_that_splits_is_not_recommended(
    gossamer: Gossamer, run: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(trained_swarm, "STUCK_PASSES", 0)
    monkeypatch.setattr(SimNetwork, "route", lambda network, one, other: Route.BLOCKED)
    result = compared(gossamer, run, line=0.01)
    assert [row["together"] for row in result["runs"]] == [True, False, False, False]
    assert result["best"] is None
    assert [row["worth"] for row in result["runs"][1:]] == [None] * 3
    plan = ["--data", str(run.parent / "text"), "--nodes", "2", "--line", "0.01"]
    assert "did not end with one model" in gossamer("sim", "compare", str(run), *plan).out


def test_too_short_run_gets_no_recommendation(gossamer: Gossamer, run: Path) -> None:
    plan = ["--data", str(run.parent / "text"), "--nodes", "2", "--step-s", "0.01"]
    done = gossamer("sim", "compare", str(run), *plan)
    assert "best     none" in done.out
    assert "every_steps" not in done.out


def test_each_run_has_its_own_step_time(
    gossamer: Gossamer, run: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(comparison, "_measured_s", lambda trainer: 0.1 * trainer.spec.train.batch)
    larger = run.with_name("larger.toml")
    larger.write_text(RUN.replace("batch = 2", "batch = 8"))
    rows = {row["name"]: row for row in compared(gossamer, run, larger)["runs"]}
    assert [rows[name]["step_s"] for name in ("one node alone", "run", "larger")] == pytest.approx(
        [0.2, 0.2, 0.8]
    )
    assert rows["larger"]["time_s"] >= 6 * 0.8


def test_continued_run_starts_from_its_weights(gossamer: Gossamer, run: Path, home: Home) -> None:
    """A model whose weights are all equal predicts a uniform distribution over bytes."""
    weights = torch.full((load_run_spec(run).model.parameters,), 0.01)

    async def store() -> str:
        store = BlobStore(LocalDisk(home.run_folder(bytes(32))), quota_bytes=1 << 30)
        return (await store.put(FP32.encode(weights))).root.hex()

    from_scratch = load_run_spec(run)
    run.write_text(f'start = "{trio.run(store)}"\n{RUN}')
    continued = load_run_spec(run)
    place = ComparisonSetup(DataLocation(run.parent / "text"), None, 2, LinkSpec(1e6, 0.03), home)
    uniform_loss = pytest.approx(math.log(256), abs=1e-3)
    for first in (continued, from_scratch):
        both = Comparison(place, first, step_s=1.0)
        assert both.trainer(continued, 0).evaluate() == uniform_loss
        assert both.trainer(from_scratch, 0).evaluate() != uniform_loss
    done = gossamer("sim", "compare", str(run), "--data", str(run.parent / "text"), "--home", "elsewhere")
    assert "weights that this run" in done.err
    assert "--home PATH" in done.err


def test_base_is_rejected_for_a_built_in_model(gossamer: Gossamer, run: Path) -> None:
    done = gossamer("sim", "compare", str(run), "--base", "gpt2")
    assert done.code == 2
    assert "--base needs a Hugging Face model" in done.err


def test_runs_of_different_models_are_not_compared(gossamer: Gossamer, run: Path) -> None:
    other = run.with_name("other.toml")
    other.write_text(RUN.replace("width = 16", "width = 32"))
    done = gossamer("sim", "compare", str(run), str(other))
    assert done.code == 2
    assert "differ in [model] or [data]" in done.err


def test_network_bound_run_is_not_recommended() -> None:
    def row(name: str, loss: float, time_s: float) -> ComparisonRow:
        return ComparisonRow(
            name=name,
            loss=loss,
            time_s=time_s,
            bytes_per_node=1.0,
            peak_bytes_per_s=1.0,
            merges=1,
            every_steps=1,
            step_s=1.0,
        )

    rows = [row("often", 1.0, 900.0), row("now and then", 1.1, 103.0), row("rarely", 1.2, 100.0)]
    best = recommended(rows)
    assert best is not None
    assert best.name == "now and then"


def test_schedules_stay_within_the_run() -> None:
    spec = default_run("short")
    spec = msgspec.structs.replace(spec, train=msgspec.structs.replace(spec.train, steps=40))
    intervals = [schedule.exchange.every_steps for schedule in schedules_of(spec).values()]
    assert intervals == sorted(set(intervals))
    assert intervals[-1] <= 40


def test_equivalent_schedules_are_tried_once() -> None:
    spec = msgspec.structs.replace(default_run("short"), schedule=ScheduleSpec(preset="final-only"))
    (only,) = schedules_of(spec).values()
    assert only.exchange == spec.exchange

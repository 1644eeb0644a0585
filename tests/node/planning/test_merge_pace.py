"""A run's length sets its merge interval, and the plan states the traffic that follows."""

import json
from pathlib import Path

import pytest

from gossamer.cli.main import main
from gossamer.node.planning.step_time import StepTime
from gossamer.training.spec.run_spec import RECIPE, load_run_spec, parse_run_spec
from gossamer.training.spec.schedules import Schedule


def points(toml):
    return len(Schedule.of(parse_run_spec(f'name = "long"\n{toml}')).merge_points)


def test_only_older_recipes_cap_the_merge_points():
    chosen = "train.steps = 1_000_000\nexchange.every_steps = 4"
    assert points(f"recipe = {RECIPE}\n{chosen}") == 250_000


@pytest.mark.parametrize(("steps", "every"), [(300, 2), (20_000, 10), (4_000_000, 500)])
def test_interval_and_traffic_follow_the_length(tmp_path: Path, capsys, monkeypatch, steps, every):
    monkeypatch.setattr(
        "gossamer.node.planning.length.step_time", lambda *_: StepTime(0.5, "cpu", is_timed=True)
    )
    file = tmp_path / "run.toml"
    options = ["--steps", str(steps), "--slowdown-max", "50", "--home", str(tmp_path), "--json"]
    assert main(["train", "new", str(file), *options]) == 0
    spec, traffic = load_run_spec(file), json.loads(capsys.readouterr().out)["traffic_bytes"]
    assert (spec.exchange.every_steps, spec.train.slowdown_max) == (every, 50)
    assert "every_steps" not in file.read_text(), "editing the steps changes the interval too"
    assert traffic["total"] == pytest.approx(2 * 0.266 * spec.model.parameters * steps / every, rel=0.01)
    assert (traffic["per_day"] is not None) == (steps > 10**6)
    assert 5e9 < traffic["written_per_day"] < 30e9 if steps > 10**6 else traffic["written_per_day"] is None

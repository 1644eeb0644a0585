"""What a home says of the run that it had before."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from gossamer.cli.commands.node import _look_at_past
from gossamer.cli.common import Common
from gossamer.node.home.folder import SPEC_FILE, Home
from gossamer.node.model.past_runs import past_run
from gossamer.training.spec.run_spec import RunSpec, canonical_bytes, run_id
from gossamer.training.spec.sections import TrainSpec

OLD = RunSpec(name="notes", train=TrainSpec(steps=20))
LONGER = msgspec.structs.replace(OLD, train=TrainSpec(steps=40))


def leave(home: Home, spec: RunSpec, *steps: int) -> None:
    """What a node of ``spec`` leaves behind, with checkpoints at ``steps``."""
    folder = home.run_folder(run_id(spec))
    (folder / "checkpoints").mkdir(parents=True)
    (folder / SPEC_FILE).write_bytes(canonical_bytes(spec))
    for serial, step in enumerate(steps, 1):
        (folder / "checkpoints" / f"{serial:012d}-{step}-{'ab' * 32}.safetensors").touch()
    home.remember_run(run_id(spec))


def said(folder: Path, spec: RunSpec, capfd: pytest.CaptureFixture[str]) -> str:
    _look_at_past(Common(home_path=folder), spec)
    return capfd.readouterr().err


def test_a_changed_file_is_a_new_run_and_the_old_one_is_told(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    leave(Home.at(tmp_path), OLD, 15, 20)
    text = said(tmp_path, LONGER, capfd)
    assert "makes it another run: it begins at step 0" in text
    assert "had 20 of 20 steps" in text
    assert f"gossamer train continue --home {tmp_path} more.toml --run {run_id(OLD).hex()}" in text
    assert "gossamer run" not in text


def test_of_an_unfinished_run_the_last_steps_can_be_taken(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    leave(Home.at(tmp_path), OLD, 15)
    assert f"gossamer run --home {tmp_path} --run {run_id(OLD).hex()}" in said(tmp_path, LONGER, capfd)


def test_nothing_is_said_where_nothing_is_lost(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    home = Home.at(tmp_path)
    assert said(tmp_path, OLD, capfd) == ""
    leave(home, OLD, 20)
    assert said(tmp_path, OLD, capfd) == ""
    assert said(tmp_path, msgspec.structs.replace(OLD, name="other"), capfd) == ""
    assert said(tmp_path, msgspec.structs.replace(LONGER, init="shared", start="ab" * 32), capfd) == ""
    leave(home, LONGER, 5)
    home.remember_run(run_id(OLD))
    assert said(tmp_path, LONGER, capfd) == "", "it goes on, and does not begin"


def test_a_damaged_spec_is_no_run(tmp_path: Path) -> None:
    home = Home.at(tmp_path)
    leave(home, OLD, 20)
    run = run_id(OLD)
    found = past_run(home, run)
    assert found is not None
    assert (found.spec, found.step) == (OLD, 20)
    (home.run_folder(run) / SPEC_FILE).write_bytes(canonical_bytes(LONGER))
    assert past_run(home, run) is None
    assert past_run(home, None) is None

"""Hints about a home's previous run when a changed spec starts a new one."""

from pathlib import Path

import msgspec
import pytest
import trio

from gossamer.cli.commands.start_notices import print_superseded
from gossamer.cli.common import CommandContext
from gossamer.node.history.run_history import HISTORY_FILE, RunHistory
from gossamer.node.home.disk import LocalDisk
from gossamer.node.home.folder import SPEC_FILE, Home
from gossamer.node.runs.past_runs import past_run
from gossamer.node.starting.target import superseded_run
from gossamer.training.spec.run_spec import RunSpec, canonical_bytes, run_id
from gossamer.training.spec.sections import TrainSpec
from tests.cli.commands.stored_runs import OLD, store_run

LONGER = msgspec.structs.replace(OLD, train=TrainSpec(steps=40))


def hints(folder: Path, spec: RunSpec, capfd: pytest.CaptureFixture[str]) -> str:
    if past := superseded_run(Home.at(folder), spec):
        print_superseded(CommandContext(home_path=folder), past)
    return capfd.readouterr().err


def test_changed_spec_suggests_continuing_the_old_run(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    store_run(Home.at(tmp_path), OLD, 10, 15)
    disk = LocalDisk(Home.at(tmp_path).run_folder(run_id(OLD)))
    trio.run(HISTORY_FILE.write, disk, RunHistory(is_finished=True))
    text = hints(tmp_path, LONGER, capfd)
    assert "starts at step 0" in text
    assert "had finished" in text
    assert f"gossamer train continue --home {tmp_path} more.toml --run {run_id(OLD).hex()}" in text
    assert "gossamer run" not in text


def test_changed_spec_suggests_finishing_an_unfinished_run(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    store_run(Home.at(tmp_path), OLD, 15)
    assert f"gossamer run --home {tmp_path} --run {run_id(OLD).hex()}" in hints(tmp_path, LONGER, capfd)


def test_no_hint_if_no_progress_is_lost(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    home = Home.at(tmp_path)
    assert hints(tmp_path, OLD, capfd) == ""
    store_run(home, OLD, 20)
    assert hints(tmp_path, OLD, capfd) == ""
    assert hints(tmp_path, msgspec.structs.replace(OLD, name="other"), capfd) == ""
    assert hints(tmp_path, msgspec.structs.replace(LONGER, init="shared", start="ab" * 32), capfd) == ""
    store_run(home, LONGER, 5)
    home.remember_run(run_id(OLD))
    assert hints(tmp_path, LONGER, capfd) == "", "this run is resumed, not new"


def test_damaged_spec_is_ignored(tmp_path: Path) -> None:
    home = Home.at(tmp_path)
    store_run(home, OLD, 20)
    run = run_id(OLD)
    past = past_run(home, run)
    assert past is not None
    assert (past.spec, past.own_step) == (OLD, 20)
    (home.run_folder(run) / SPEC_FILE).write_bytes(canonical_bytes(LONGER))
    assert past_run(home, run) is None
    assert past_run(home, None) is None

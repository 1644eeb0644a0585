"""``gossamer run --model`` writes a spec once, and resumes its run when it is repeated."""

import contextlib
import errno
import json
import os
import re
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio
from msgspec.structs import replace

from gossamer.cli.exit_codes import ExitCode
from gossamer.common.errors import GossamerError
from gossamer.node.downloads import hub
from gossamer.node.home.disk import LocalDisk
from gossamer.node.planning import continued_run
from gossamer.node.planning.new_run import plan_run
from gossamer.node.starting import base_model, preparing
from gossamer.node.starting.planner import Planner
from gossamer.node.state.checkpoints import Checkpoints
from gossamer.training.spec.defaults import is_for_strangers
from gossamer.training.spec.run_spec import RECIPE, parse_run_spec
from tests.cli.commands.canned import ENTRY
from tests.cli.commands.starts import INVITE, fix_speed, record_starts
from tests.training.tiny_models import save_model

START = ("run", "--model", "My Model", "--data", "notes.txt")
PLAN_IN_SUBPROCESS = Planner.plan


@pytest.fixture
def starts(home, tmp_path, monkeypatch):
    """The planner runs in this process, and a spec's id changes as if its model had been hashed."""
    save_model(tmp_path / "My Model", "llama")
    Path("notes.txt").write_text("".join(f"file {number} line {number}\n" for number in range(3000)))
    fix_speed(monkeypatch, 1000)
    monkeypatch.setattr(Planner, "plan", staticmethod(plan_run))
    monkeypatch.setattr(preparing, "inspecting_trainer", lambda *_: contextlib.nullcontext())
    monkeypatch.setattr(preparing, "resolve_base_model", lambda spec, *_, **__: replace(spec, seed=1))
    return record_starts(monkeypatch)


@pytest.mark.system
@pytest.mark.usefixtures("preloaded")
def test_one_command_writes_what_train_new_does_and_prints_the_invite(
    gossamer, home, starts, tmp_path, monkeypatch
):
    monkeypatch.setattr(Planner, "plan", PLAN_IN_SUBPROCESS)
    options = ("--steps", "30", "--held-out", "5%", "--context", "16", "--patience", "9")
    started = gossamer(*START, *options)
    assert (started.code, started.out) == (ExitCode.OK, INVITE + "\n"), started.err
    file = home.specs_folder / "my-model.toml"
    assert str(file) in started.err
    assert ("memory " in started.err, "testnet" in started.err) == (True, False)
    assert home.identity_file.exists()
    assert starts[0].config.base_path == tmp_path / "My Model"
    gossamer("train", "new", "my-model.toml", "--lora", *START[1:], *options)
    assert file.read_text() == Path("my-model.toml").read_text()


@pytest.mark.parametrize(
    ("options", "is_suggested"),
    [
        (("--steps", "30"), True),
        (("--steps", "30", "--wait-for", "2"), False),
        (("--steps", "10000000"), False),
    ],
)
def test_a_short_run_suggests_waiting_for_a_friend(gossamer, starts, options, is_suggested):
    started = gossamer(*START, "--context", "16", *options)
    assert (started.code, "add --wait-for 2" in started.err) == (ExitCode.OK, is_suggested), started.err


def test_repeating_it_resumes_and_other_options_start_another_run(
    gossamer, home, starts, tmp_path, monkeypatch
):
    gossamer(*START, "--steps", "30", "--private", "--display-name", "Ada")
    gossamer(*START, "--steps", "30")
    monkeypatch.chdir(home.data_folder)
    again = gossamer("run", "--model", "../My Model/", "--data", "../notes.txt", "--json")
    assert json.loads(again.out)["invite"] == INVITE
    assert {(start.spec, start.config.display_name) for start in starts} == {(starts[0].spec, "Ada")}
    assert starts[-1].config.base_path is None
    monkeypatch.chdir(tmp_path)
    assert "gossamer run --run my-model\n" in gossamer(*START, "--steps", "40").err
    assert (starts[-1].spec.name, starts[-1].spec.train.steps, starts[-1].is_private) == (
        "my-model-2",
        40,
        True,
    )
    gossamer(*START, "--steps", "30")
    assert starts[-1].spec == starts[0].spec
    assert len(json.loads(gossamer("runs", "--json").out)["runs"]) == 2
    assert "another --name" in gossamer(*START, "--name", "my-model").err


def test_a_removed_run_leaves_no_plan_unless_that_was_edited(gossamer, home, starts):
    gossamer(*START, "--epochs", "1")
    gossamer("runs", "remove", "my-model", "--yes")
    Path("notes.txt").write_text("".join(f"file {number} line {number}\n" for number in range(30_000)))
    gossamer(*START, "--epochs", "1")
    assert starts[1].spec.name == "my-model"
    assert starts[1].spec.train.steps > 2 * starts[0].spec.train.steps
    file = home.specs_folder / "my-model.toml"
    file.write_text("seed = 7\n" + file.read_text())
    gossamer("runs", "remove", "my-model", "--yes")
    assert file.exists()


def test_a_public_run_gets_the_rules_for_strangers(gossamer, starts):
    started = gossamer(*START, "--public", "--bootstrap", ENTRY, "--name", "open")
    assert "lacks the rules" not in started.err
    gossamer(*START)
    assert [(each.spec.name, is_for_strangers(each.spec), each.public_peers) for each in starts] == [
        ("open", True, (ENTRY,))
    ] * 2


def test_shared_data_is_announced_and_not_needed_to_resume(gossamer, starts):
    assert "every member downloads" in gossamer(*START, "--share-data").err
    gossamer("run")
    assert [bool(each.spec.shared_data) for each in starts] == [True, True]
    assert [each.config.data_path for each in starts] == [Path("notes.txt"), None]


def test_data_is_shared_only_if_the_command_says_so(gossamer, starts, monkeypatch):
    gossamer(*START, "--share-data")
    gossamer(*START)
    gossamer(*START, "--share-data")
    assert [bool(each.spec.shared_data) for each in starts] == [True, False, True]
    assert starts[2].spec == starts[0].spec
    monkeypatch.setenv("GOSSAMER_DATA_PATH", "notes.txt")
    assert gossamer("run", "--model", "My Model", "--share-data").code == ExitCode.USAGE


def test_a_repeated_command_resumes_its_own_run_and_not_a_later_public_one(gossamer, starts):
    gossamer(*START)
    gossamer(*START, "--public", "--bootstrap", ENTRY)
    gossamer(*START)
    assert (starts[2].spec, starts[2].config.public) == (starts[0].spec, False)


def test_a_continued_run_is_offered_the_remembered_data(gossamer, home, starts, tmp_path, monkeypatch):
    def measure(home, past, trained, request, *_):
        raise GossamerError(f"measuring {request.data}")

    gossamer(*START)
    trio.run(Checkpoints(LocalDisk(home.run_folder(home.last_run()))).save, 5, b"state")
    monkeypatch.setattr(continued_run, "plan_continued_run", measure)
    assert f"measuring {tmp_path / 'notes.txt'}" in gossamer("train", "continue", "more.toml").err
    assert "measuring None" in gossamer("train", "continue", "more.toml", "--share-data").err


def test_adapters_on_the_hub_are_downloaded_as_the_base(monkeypatch, tmp_path):
    async def find_model(name, revision):
        await trio.lowlevel.checkpoint()
        return SimpleNamespace(name=name, files={"adapter_config.json", "README.md"})

    async def download(model, files):
        await trio.lowlevel.checkpoint()
        return tmp_path.joinpath(model.name, *files)

    monkeypatch.setattr(hub, "find_model", find_model)
    monkeypatch.setattr(hub, "download", download)
    request, text = (
        "org/adapters",
        f'name = "a"\nrecipe = {RECIPE}\n[model]\nkind = "huggingface"\n',
    )
    assert base_model.base_of(request, parse_run_spec(text + "[model.lora]")) is None
    adapted = parse_run_spec(text + "[model.lora]\nfrom_adapter = true")
    assert base_model.base_of(request, adapted) == tmp_path / "org/adapters/adapter_config.json"


def test_an_error_of_train_new_is_passed_on_and_leaves_no_spec(gossamer, home, starts, monkeypatch):
    monkeypatch.setattr(Planner, "plan", PLAN_IN_SUBPROCESS)
    wrong = ("--model", "My Model", "--data", "absent.txt")
    failed = gossamer("run", *wrong)
    assert failed.code == gossamer("train", "new", "x.toml", *wrong).code != ExitCode.OK
    assert "absent.txt" in failed.err
    assert (starts, list(home.specs_folder.glob("*")), home.remembered_run()) == ([], [], None)


@pytest.mark.parametrize(
    ("options", "named"),
    [
        (["--model", "a/b"], "--data"),
        (["--model", " ", "--data", "x"], "--model NAME"),
        (["--epochs", "2"], "--model"),
        (["--share-data"], "--model"),
        (["--model", "a/b", "--data", "x", "--run", "r.toml"], "--run"),
        (["--model", "a/b", "--data", "x", "--base", "b"], "--base"),
        (["--model", "a/b", "--data", "x", "--name", "../up"], "lowercase"),
    ],
)
def test_mistakes_are_usage_errors(gossamer, options, named):
    refused = gossamer("run", *options)
    assert (refused.code, named in refused.err.splitlines()[0]) == (ExitCode.USAGE, True)


def test_a_request_that_an_earlier_release_stored_is_recognized(gossamer, home, starts, tmp_path):
    home.specs_folder.mkdir(parents=True)
    (home.specs_folder / "old.toml").write_text('name = "old"')
    options = {"--for": "90.000000m", "--members": "2", "--held-out": "0.05"}
    note = {"model": str(tmp_path / "My Model"), "data": str(tmp_path / "notes.txt"), "options": options}
    (home.specs_folder / "old.json").write_text(json.dumps(note))
    gossamer(*START, "--for", "1h30m", "--members", "2", "--held-out", "5%")
    assert starts[0].spec.name == "old"


def test_help_begins_with_the_model_and_the_data(gossamer):
    assert re.findall(r"--[a-z]+", gossamer("run", "--help").out)[:2] == ["--model", "--data"]


def test_one_byte_mode_is_used_only_if_the_command_says_so(gossamer, starts):
    for options in (["--one-byte"], [], ["--one-byte", "--forward-only"]):
        gossamer(*START, *options)
    assert [bool(each.spec.one_byte) for each in starts] == [True, False, True]
    assert starts[2].spec == starts[0].spec


def test_repeating_it_on_edited_shared_data_starts_another_run(gossamer, starts):
    command, file = (*START, "--share-data", "--context", "16", "--steps", "30"), Path("notes.txt")
    text = file.read_text()
    for content in (text + "swordfish\n", text + "swordfish\n", text, text):
        file.write_text(content)
        done = gossamer(*command)
        assert (done.code, "options differ" in done.err) == (ExitCode.OK, False), done.err
    assert [start.spec.name for start in starts] == ["my-model", "my-model", "my-model-2", "my-model-2"]


@pytest.mark.parametrize("command", ["run", "eval"])
def test_a_model_in_a_locked_folder_is_not_called_missing(gossamer, starts, monkeypatch, command):
    stat = os.stat

    def locked(path, **options):
        if "locked/base" in str(path).replace(os.sep, "/"):
            raise PermissionError(errno.EACCES, "Permission denied", str(path))
        return stat(path, **options)

    monkeypatch.setattr(hub, "find_model", lambda *_: pytest.fail("it is taken for a model on the hub"))
    monkeypatch.setattr(os, "stat", locked)
    refused = gossamer(command, "--model", "locked/base", "--data", "notes.txt")
    assert (refused.code, "Permission denied" in refused.err) == (ExitCode.CONFIG, True), refused.err


def test_repeating_it_resumes_after_files_were_added_to_shared_data(gossamer, starts):
    Path("texts").mkdir()
    Path("notes.txt").rename("texts/notes.txt")
    command = "run", "--model", "My Model", "--data", "texts", "--share-data", "--steps", "30"
    gossamer(*command)
    Path("texts/book.txt").write_text("A book that was found on the second day.\n" * 50)
    assert "step 0" not in gossamer(*command).err
    assert starts[1].spec == starts[0].spec

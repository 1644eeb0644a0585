"""A run resumes with the options that it was last started with."""

import contextlib
import json
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from gossamer.cli.checks import registry
from gossamer.cli.checks.finding import in_thread
from gossamer.cli.commands import launch
from gossamer.cli.exit_codes import ExitCode
from gossamer.common.errors import PeerUnreachable
from gossamer.node.home.config import ConfigError
from gossamer.node.runs.run_options import OPTIONS_FILE, REMEMBERED, load_run_config, read_options
from gossamer.p2p.identity.invite import Invite
from gossamer.training.spec.run_spec import load_run_spec, run_id
from tests.cli.commands.canned import ENTRY, PEER
from tests.cli.commands.starts import record_starts
from tests.cli.commands.stored_runs import stored_weights as stored_weights
from tests.cli.commands.stored_runs import trainer as trainer

NEW = ("run", "--run", "notes.toml")


@pytest.fixture
def starts(home, monkeypatch):
    Path("notes.toml").write_text(
        'name = "notes"\nmerge.robust = true\nmerge.replicas = 2\nmerge.newcomers = "earned"\n'
    )
    return record_starts(monkeypatch)


@pytest.mark.parametrize("resume", [(), ("--run", "notes"), ("--run", "../notes.toml")])
def test_a_resume_needs_no_options(gossamer, starts, tmp_path, monkeypatch, resume):
    options = ["--data", "texts", "--columns", "text=body", "--part", "2/3", "--display-name", "Ada L"]
    options += ["--allow", PEER, "--no-dht", "--listen", "/ip4/127.0.0.1/tcp/7", "--threads", "3"]
    assert gossamer(*NEW, *options, "--wait-for", "2").code == ExitCode.OK
    (tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir("elsewhere")
    gossamer("run", *resume)
    resumed = gossamer("run", *resume)
    first, _, third = (start.config for start in starts)
    assert [key for key in REMEMBERED if getattr(first, key) != getattr(third, key)] == ["data_path"]
    assert (third.data_path, third.wait_for, third.allow) == (tmp_path / "texts", 0, (PEER,))
    assert "--part 2/3" in resumed.err
    assert "--display-name 'Ada L'" in resumed.err


def test_a_data_set_on_the_hub_is_not_taken_for_a_path(gossamer, starts):
    gossamer(*NEW, "--data", "owner/name")
    gossamer("run")
    assert starts[-1].config.data_path == Path("owner/name")


def test_a_public_run_returns_to_its_own_network(gossamer, starts):
    gossamer(*NEW, "--public", "--bootstrap", ENTRY)
    for options in [(), ("--no-public",), (), ("--public",), ("--private",), ()]:
        assert gossamer("run", *options).code == ExitCode.OK
    assert [start.public_peers for start in starts] == [(ENTRY,), (ENTRY,), (), (), (ENTRY,), (), ()]


def test_a_new_option_or_a_changed_setting_wins(gossamer, home, starts, monkeypatch):
    gossamer("init")
    home.config_file.write_text("threads = 1\n")
    monkeypatch.setenv("GOSSAMER_DISPLAY_NAME", "from a shell")
    gossamer(*NEW, "--threads", "2", "--display-name", "Ada")
    monkeypatch.delenv("GOSSAMER_DISPLAY_NAME")
    gossamer("run")
    assert json.loads(gossamer("config", "show", "--json").out)["threads"] == {
        "value": 2,
        "origin": "--threads, remembered",
    }
    gossamer("run", "--threads", "3")
    gossamer("run")
    home.config_file.write_text("threads = 4\n")
    gossamer("run")
    home.config_file.write_text("threads = 1\n")
    gossamer("run")
    assert [start.config.threads for start in starts] == [2, 2, 3, 3, 4, 1]
    assert {start.config.display_name for start in starts} == {"Ada"}


def test_setting_the_default_value_also_wins(gossamer, home, starts):
    gossamer(*NEW, "--public", "--bootstrap", ENTRY)
    home.config_file.write_text("public = false\n")
    gossamer("run")
    assert [start.config.public for start in starts] == [True, False]


def test_the_doctor_checks_the_remembered_options(gossamer, starts, monkeypatch):
    devices = []
    checks = {
        "settings": registry.CHECKS["settings"],
        "device": in_thread(lambda context: devices.append(context.config.device) or []),
    }
    monkeypatch.setattr(registry, "CHECKS", checks)
    gossamer(*NEW, "--data", "moved.txt", "--device", "cpu")
    found = gossamer("doctor")
    assert (found.code, "--data, remembered" in found.out, devices) == (ExitCode.CHECK_FAILED, True, ["cpu"])


def test_other_data_does_not_get_the_old_columns(gossamer, starts):
    gossamer(*NEW, "--data", "a.csv", "--columns", "text=body")
    gossamer("run", "--data", "./a.csv")
    gossamer("run", "--data", "b.csv")
    assert [bool(start.config.columns) for start in starts] == [True, True, False]


def test_a_failed_start_gives_up_only_the_option_that_is_to_blame(gossamer, starts):
    gossamer(*NEW, "--device", "cpu")
    assert gossamer("run", "--hours", "22-7", "--device", "broken").code != ExitCode.OK
    gossamer("run")
    assert [(start.config.device, start.config.hours) for start in starts] == [
        ("cpu", "always"),
        ("cpu", "22-7"),
    ]


@pytest.mark.parametrize(
    ("options", "key", "value"), [(("--epsilon", "1"), "epsilon", None), (("--public",), "public", False)]
)
def test_an_option_that_the_run_refuses_is_not_remembered(gossamer, home, monkeypatch, options, key, value):
    Path("notes.toml").write_text('name = "notes"\n')
    with monkeypatch.context() as patched:
        record_starts(patched)
        gossamer(*NEW, "--listen", "/ip4/127.0.0.1/tcp/0", "--no-lan")
    monkeypatch.setenv("GOSSAMER_UPNP", "false")
    assert gossamer("run", *options, "--hours", "22-7").code == ExitCode.CONFIG
    config = load_run_config(home, home.last_run(), {}).config
    assert (getattr(config, key), config.hours) == (value, "22-7")


def test_a_refused_join_leaves_no_options(gossamer, home, monkeypatch):
    def refuse(*_):
        raise PeerUnreachable("nobody answers")

    monkeypatch.setattr(launch, "serve", refuse)
    done = gossamer("join", Invite(run=b"r" * 32, addresses=(ENTRY,)).format(), "--epsilon", "1")
    assert "nobody answers" in done.err
    assert not home.run_folder(b"r" * 32).exists()


def test_a_path_that_cannot_be_stored_costs_no_other_option(gossamer, starts):
    gossamer(*NEW, "--data", "caf\udce9", "--hours", "22-7")
    gossamer("run")
    assert (starts[-1].config.data_path, starts[-1].config.hours) == (None, "22-7")


def test_other_runs_change_nothing(gossamer, starts):
    gossamer(*NEW, "--threads", "2")
    Path("other.toml").write_text('name = "other"\n')
    gossamer("run", "--run", "other.toml")
    gossamer("run", "--run", "notes")
    assert [start.config.threads for start in starts] == [2, 0, 2]


def test_joining_again_keeps_the_options_and_a_program_ignores_them(gossamer, home, starts):
    gossamer(*NEW, "--threads", "2")
    gossamer("join", Invite(run=home.last_run(), addresses=(ENTRY,)).format(), "--display-name", "Bo")
    gossamer("run", "--for-program", "--threads", "7")
    gossamer("run")
    assert [(start.config.threads, start.config.display_name) for start in starts[2:]] == [(7, ""), (2, "Bo")]


@pytest.mark.parametrize(
    "text",
    [
        "{",
        '{"settings": {"allow": {"value": ["x"], "configured": []}}}',
        '{"settings": {"epsilom": {"value": 1, "configured": null}}}',
        '{"settingz": {}}',
    ],
)
def test_damaged_options_are_not_silently_dropped(gossamer, home, starts, text):
    gossamer(*NEW, "--allow", PEER)
    (file := home.run_folder(home.last_run()) / OPTIONS_FILE).write_text(text)
    refused = gossamer("run")
    assert (refused.code, f"rm {file}" in refused.err, len(starts)) == (ExitCode.CONFIG, True, 1)


VALUES = st.recursive(st.none() | st.booleans() | st.integers() | st.text(), st.lists, max_leaves=3)
OPTIONS = st.dictionaries(
    st.sampled_from([*REMEMBERED, "base_path", "later"]),
    st.fixed_dictionaries({"value": VALUES, "configured": VALUES}),
    max_size=2,
)


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(st.binary() | OPTIONS.map(lambda options: json.dumps({"settings": options}).encode()))
def test_any_file_is_read_or_refused(home, data):
    (folder := home.run_folder(bytes(32))).mkdir(parents=True, exist_ok=True)
    (folder / OPTIONS_FILE).write_bytes(data)
    with contextlib.suppress(ConfigError):
        read_options(home, bytes(32)).as_flags()
        assert load_run_config(home, bytes(32), {}).config.base_path is None


def test_hours_and_no_train_last_until_they_are_undone(gossamer, starts):
    gossamer(*NEW, "--no-train")
    assert "--no-train" in gossamer("run").err
    assert "add --train" in gossamer("run", "--hours", "22-7").err
    assert "leave out --data" in gossamer("run", "--no-train", "--data", "texts").err
    assert "24-hour clock" in gossamer("run", "--train", "--hours", "10pm-7am").err
    for options in [("--train", "--hours", "22-7"), (), ("--hours", "always"), ()]:
        gossamer("run", *options)
    expected = [(False, "always")] * 2 + [(True, "22-7")] * 2 + [(True, "always")] * 2
    assert [(start.config.train, start.config.hours) for start in starts] == expected


def test_a_continued_run_keeps_the_members_options(gossamer, starts, stored_weights):
    options = ["--hours", "22:00-07:00", "--allow", PEER, "--device", "cpu", "--part", "2/3", "--no-lan"]
    gossamer("init")
    started = gossamer("run", *options, "--relays", "--bootstrap", ENTRY, "--threads", "1")
    assert started.code == ExitCode.OK, started.err
    planned = gossamer("train", "continue", "more.toml", "--steps", "2", "--threads", "2")
    assert "--hours 22:00-07:00" in planned.out
    assert "--threads 1" not in planned.out
    gossamer("run", "--run", "more.toml", "--device", "broken")
    gossamer("run", "--run", "more.toml", "--threads", "2")
    gossamer("run")
    first, _, last = starts
    assert last.spec.start
    assert last.public_peers == (ENTRY,)
    assert [key for key in REMEMBERED if getattr(first.config, key) != getattr(last.config, key)] == [
        "threads"
    ]


@pytest.mark.parametrize("how", ["edit", "join"])
def test_another_run_says_which_options_it_drops(gossamer, starts, monkeypatch, how):
    gossamer(*NEW, "--hours", "22:00-07:00", "--threads", "1", "--no-lan")
    Path("notes.toml").write_text('name = "notes"\ntrain.steps = 7\n')
    other = run_id(load_run_spec(Path("notes.toml")))
    serve = launch.serve
    monkeypatch.setattr(
        launch, "serve", lambda start, *_: serve(replace(start, run=load_run_spec(Path("notes.toml"))))
    )
    command = NEW if how == "edit" else ("join", Invite(run=other, addresses=(ENTRY,)).format())
    assert (
        "not kept from the last start: --hours 22:00-07:00;"
        in gossamer(*command, "--threads", "2", "--no-lan").err
    )
    assert starts[-1].config.hours == "always"
    assert "not kept" not in gossamer("run").err


@pytest.mark.parametrize(("answer", "name"), [(True, "Bo"), (False, "")])
def test_a_name_that_may_not_be_published_is_not_used(gossamer, home, monkeypatch, answer, name):
    monkeypatch.setattr("gossamer.cli.commands.launch.serve", (starts := []).append)
    monkeypatch.setattr("gossamer.cli.inputs.published_name._is_attended", lambda: True)
    monkeypatch.setattr("gossamer.cli.inputs.published_name.confirm", lambda _: answer)
    done = gossamer("join", Invite(run=b"r" * 32, addresses=(ENTRY,)).format(), "--display-name", "Bo")
    assert done.code == 0, done.err
    assert starts[0].config.display_name == name

"""A home with several runs."""

import contextlib
import io
import json
from urllib.request import urlopen

import cbor2
import pytest
import trio
from msgspec.structs import replace

from gossamer.cli.commands import chat, dashboard, data, launch
from gossamer.cli.exit_codes import ExitCode
from gossamer.common.errors import GossamerError
from gossamer.node.daemon.context import open_daemon_context
from gossamer.node.daemon.dashboard import stored_run
from gossamer.node.daemon.node_start import NodeStart
from gossamer.node.history.run_history import HISTORY_FILE, RunHistory
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.disk import LocalDisk
from gossamer.node.home.folder import SPEC_FILE
from gossamer.node.runs.stored_run import StoredRun
from gossamer.node.state.checkpoints import Checkpoints
from gossamer.node.state.persistent_state import STATE_FILE, NodeState
from gossamer.node.status import EMPTY_STATUS
from gossamer.training.spec.run_spec import canonical_bytes, parse_run_spec, run_id
from tests.cli import fake_node
from tests.cli.fake_node import MERGE

NOTES = parse_run_spec('name = "notes"\n[train]\nsteps = 400')
TUNED = parse_run_spec(
    'name = "tuned"\ninit = "shared"\n[model]\nkind = "huggingface"\nname = "org/model"\n[model.lora]\nrank = 4'
)


@pytest.fixture(autouse=True)
def two_runs(gossamer, home):
    async def store(spec, step):
        disk = LocalDisk(home.run_folder(run_id(spec)))
        await disk.write_atomic(SPEC_FILE, canonical_bytes(spec))
        await Checkpoints(disk).save(step, bytes(5000))
        await STATE_FILE.write(disk, NodeState(last_merge=replace(MERGE, loss_merged=step / 100)))

    gossamer("init")
    trio.run(store, NOTES, 120)
    trio.run(store, TUNED, 30)
    home.remember_run(run_id(TUNED))


def names(gossamer):
    return [run["name"] for run in json.loads(gossamer("runs", "--json").out)["runs"]]


def test_runs_are_listed_with_the_default_first(gossamer):
    _, first, second = (" ".join(line.split()) for line in gossamer("runs").out.splitlines())
    assert first.startswith(f"* tuned {run_id(TUNED).hex()[:16]} org/model with LoRA 30 of ")
    assert "GPT" in second
    assert "120 of 400 1.2000" in second
    assert all(run["bytes"] > 5000 for run in json.loads(gossamer("runs", "--json").out)["runs"])


def test_the_listed_step_is_the_runs_and_not_this_members(gossamer, monkeypatch):
    monkeypatch.setattr(StoredRun, "_fraction_at", lambda *_: 0.6)
    assert "240 of 400" in gossamer("runs").out
    notes = json.loads(gossamer("runs", "--json").out)["runs"][1]
    assert (notes["step"], notes["run_step"]) == (120, 240)


def test_a_run_that_ended_before_this_nodes_last_step_is_listed_as_finished(gossamer, home):
    history = RunHistory()
    for phase in ("finished", "stopping"):
        history.observe(replace(EMPTY_STATUS, phase=phase))
    trio.run(HISTORY_FILE.write, LocalDisk(home.run_folder(run_id(NOTES))), history)
    assert "120, finished" in gossamer("runs").out
    assert [run["is_finished"] for run in json.loads(gossamer("runs", "--json").out)["runs"]] == [False, True]


def test_without_a_node_dashboard_keeps_its_exit_code_for_scripts(gossamer):
    refused = gossamer("dashboard")
    assert refused.code == 4
    assert "dashboard --serve" in refused.err


def test_dashboard_serves_the_run_on_disk_until_a_node_starts(gossamer, home, monkeypatch):
    scene = {}

    def visit(_, url, control_url):
        with urlopen(f"{url}events", timeout=60) as events:
            line = next(line for line in events if b'"tuned"' in line)
        scene.update(json.loads(line.removeprefix(b"data: "))["scene"])
        stack.enter_context(fake_node.running(home, {"status": get_status}))

    async def get_status(_):
        return EMPTY_STATUS

    monkeypatch.setattr(dashboard, "show_page", visit)
    monkeypatch.setattr(stored_run, "NODE_POLL_S", 0.01)
    with contextlib.ExitStack() as stack:
        assert "a node has started" in gossamer("dashboard", "--serve").err
    assert (scene["phase"], scene["verdict"]) == ("stopped", "")
    assert scene["progress"].endswith("of the run, 30 steps taken here")
    assert any(row["label"] == "next" and "gossamer run" in row["text"] for row in scene["rows"])


def test_without_a_node_status_shows_the_run_on_disk_and_keeps_its_exit_code(gossamer):
    shown, as_json = gossamer("status"), gossamer("status", "--json")
    assert (shown.code, shown.out, as_json.code) == (4, "", 4)
    assert "org/model with LoRA" in shown.err
    assert "held-out loss 0.3000" in shown.err
    assert "error" in json.loads(as_json.err)


@pytest.mark.parametrize(
    ("typed", "is_terminal", "is_removed"), [("y\n", True, True), ("\n", True, False), ("y\n", False, False)]
)
def test_a_run_is_removed_only_after_confirmation(gossamer, monkeypatch, typed, is_terminal, is_removed):
    terminal = type("Terminal", (io.StringIO,), {"isatty": lambda self: is_terminal})
    monkeypatch.setattr("sys.stdin", terminal(typed))
    done = gossamer("runs", "remove", run_id(NOTES).hex()[:8])
    assert (done.code == ExitCode.OK) == is_removed
    assert names(gossamer) == (["tuned"] if is_removed else ["tuned", "notes"])


def test_the_run_of_a_running_node_is_not_removed(gossamer, home):
    with home.lock():
        assert "gossamer stop" in gossamer("runs", "remove", "tuned", "--yes").err
        assert gossamer("runs", "remove", "notes", "--yes").code == ExitCode.OK
    assert gossamer("runs", "remove", "tuned", "--yes").code == ExitCode.OK
    assert (gossamer("runs").out, home.remembered_run()) == ("this home has no runs\n", None)


@pytest.mark.parametrize("text", ["notes", run_id(NOTES).hex()[:16]])
def test_run_takes_a_name_or_a_printed_id(gossamer, monkeypatch, text):
    started = []
    monkeypatch.setattr(launch, "serve", lambda start, *_: started.append(start.run))
    assert gossamer("run", "--run", text).code == ExitCode.OK
    assert started == [run_id(NOTES)]


@pytest.mark.parametrize("command", ["status", "invite", "log show", "log verify"])
def test_a_node_does_not_answer_for_another_run(gossamer, home, command):
    with fake_node.running(home) as running:
        refused = gossamer(*command.split(), "--run", "notes")
        assert (refused.code, refused.out, running.requests) == (ExitCode.NO_DAEMON, "", [])
        assert f"gossamer run --run {run_id(NOTES).hex()[:16]}" in refused.err
        assert gossamer(*command.split(), "--run", "tuned").code == gossamer(*command.split()).code
    assert ("120 of 400" in refused.err) == (command == "status")


def test_data_show_takes_a_run_of_the_home(gossamer, monkeypatch):
    shown = []
    monkeypatch.setattr(data, "_show", lambda common, spec, *_, **__: shown.append(spec))
    assert gossamer("data", "show", "--run", "notes").code == ExitCode.OK
    assert shown == [NOTES]


def test_eval_loads_an_earlier_run_while_a_node_is_in_another(gossamer, home, monkeypatch):
    async def evaluate(home, run, config, which, bytes_max):
        raise GossamerError(f"evaluating the {which} of {run.spec.name}")

    monkeypatch.setattr("gossamer.node.trainer.stored_evaluation.evaluate_stored", evaluate)
    with home.lock():
        assert "evaluating the base of notes" in gossamer("eval", "--run", "notes", "--which", "base").err
        assert gossamer("eval").code == ExitCode.NO_DAEMON


def test_chat_loads_an_earlier_run_while_a_node_is_in_another(gossamer, home, monkeypatch):
    async def load(home, run, which, settings, must_chat):
        raise GossamerError(f"loading {run.spec.name}")

    monkeypatch.setattr("gossamer.node.model.chat_models.load_last_result", load)
    monkeypatch.setattr(chat, "_single_question", str)
    with home.lock():
        assert "loading notes" in gossamer("chat", "--run", "notes", "Hello").err


@pytest.mark.parametrize(
    ("spec", "default"), [(replace(NOTES, name="new"), TUNED), (NOTES, NOTES)], ids=["new", "trained"]
)
async def test_a_run_that_fails_to_start_does_not_hide_a_trained_one(home, spec, default):
    config = NodeConfig(listen=("/ip4/127.0.0.1/tcp/0",), lan=False, upnp=False, dashboard_port=0)
    with pytest.raises(GossamerError, match="no data"):
        async with open_daemon_context(NodeStart(home, config, spec)):
            raise GossamerError("no data")
    assert home.remembered_run() == run_id(default)


@pytest.mark.parametrize(
    ("options", "settings", "may_change"),
    [
        ([], "", True),
        (["--listen", "/ip4/0.0.0.0/tcp/4100"], "", False),
        ([], 'listen = ["/ip4/0.0.0.0/tcp/4100"]', False),
        ([], 'announce = ["/ip4/192.0.2.7/tcp/4100"]', False),
    ],
)
def test_a_port_that_the_user_chose_never_changes(gossamer, home, monkeypatch, options, settings, may_change):
    started = []
    monkeypatch.setattr(launch, "serve", lambda start, *_: started.append(start))
    gossamer("init")
    home.config_file.write_text(settings)
    gossamer("run", "--run", "ab" * 32, *options)
    assert started[0].may_change_port == may_change


@pytest.mark.parametrize("stored", [b"", b"\xff\x00", cbor2.dumps({"name": "later", "format": 99}), None])
def test_a_run_that_cannot_be_read_is_reported(gossamer, home, stored):
    folder = home.run_folder(run_id(NOTES))
    (folder / SPEC_FILE).unlink()
    if stored is not None:
        (folder / SPEC_FILE).write_bytes(stored)
    listed = json.loads(gossamer("runs", "--json").out)
    assert [run["name"] for run in listed["runs"]] == ["tuned"]
    assert [run["folder"] for run in listed["unreadable"]] == [str(folder)]
    for arguments in (["runs"], ["export", "--run", folder.name[:16], "--out", "model.safetensors"]):
        assert "cannot read the run" in gossamer(*arguments).err

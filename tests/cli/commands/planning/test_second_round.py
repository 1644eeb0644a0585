"""Training again after a run has finished: on changed data, on another kind of data, or from an export."""

import json
from functools import partial
from pathlib import Path

import pytest
import torch
import trio
from safetensors.torch import load_file

from gossamer.cli.exit_codes import ExitCode
from gossamer.node.base.base import spec_based_on
from gossamer.node.daemon.lifecycle import start_daemon
from gossamer.node.daemon.node_daemon import serve_node
from gossamer.node.daemon.node_start import NodeStart
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.creation import prepare_home
from gossamer.node.home.disk import LocalDisk
from gossamer.node.model.last_result import stored_model
from gossamer.node.runs.past_runs import past_run
from gossamer.node.runs.trained_data import DataRecorder, TrainedData
from gossamer.training.models.adapters.lora import peft_key
from gossamer.training.spec.run_spec import load_run_spec, parse_run_spec
from tests.cli.commands.stored_runs import OLD, store_run, store_text_run
from tests.cli.commands.stored_runs import stored_weights as stored_weights
from tests.cli.commands.stored_runs import trainer as trainer
from tests.devices.runs import make_run
from tests.node.daemon.monitoring.event_files import scalars_in
from tests.training.inner.language_tasks import chats as chats
from tests.training.tiny_models import save_model

SHORT = """
name = "short"
model = { layers = 1, width = 8, heads = 1, context = 8 }
data = { source = "text", held_out_bytes = 4096 }
train = { steps = 3, batch = 2 }
schedule.preset = "final-only"
"""


@pytest.mark.system
@pytest.mark.usefixtures("preloaded")
async def test_finished_run_says_that_changed_data_is_not_trained(home, tmp_path, log_entries):
    async def notices(place):
        data.write_text("".join(f"Box {number} is in the {place}.\n" for number in range(300)))
        await start_daemon(NodeStart(home, config, parse_run_spec(SHORT), linger=False), serve_node)
        return [entry for entry in log_entries if "already finished" in entry["event"]]

    prepare_home(home)
    data = tmp_path / "text.txt"
    config = NodeConfig(
        listen=("/ip4/127.0.0.1/tcp/0",), lan=False, threads=1, data_path=data, dashboard_port=0
    )
    assert await notices("attic") == []
    tags = {tag for tag, _, _ in scalars_in(home.run_folder(home.last_run()) / "tensorboard")}
    assert {"optimizer/learning_rate", "optimizer/gradient_norm"} <= tags
    (notice,) = await notices("cellar")
    assert notice["event"].startswith("the data has changed, but it was not trained")
    assert "train continue" in notice["fix"]
    assert f"--data {data}" in notice["fix"]


def test_finished_testnet_says_that_nothing_is_trained(gossamer, monkeypatch):
    monkeypatch.setattr("gossamer.cli.testnet.commands._detach", lambda *_: None)
    up = partial(gossamer, "testnet", "up", "--detach", "--dir", "swarm")
    assert "already finished" not in up().err
    Path("swarm/report.json").touch()
    assert "gossamer train continue more.toml --home swarm/node-1" in up().err
    assert "already finished" not in up("--fresh").err


def continued(gossamer, home, data):
    """Return the new run's spec, its model and its initial weights."""
    done = gossamer("train", "continue", "more.toml", "--data", str(data))
    assert done.code == ExitCode.OK, done.err
    spec = load_run_spec(Path("more.toml"))
    model, layout = trio.run(stored_model, home, past_run(home, home.last_run()), spec)
    (blob,) = home.runs_folder.glob(f"*/continued/shards/{spec.start}-*")
    return spec, model, layout.views(torch.frombuffer(bytearray(blob.read_bytes()), dtype=torch.float32))


def test_conversations_after_text_bring_their_template(gossamer, home, tmp_path, chats):
    save_model(tmp_path / "base")
    store_text_run(home, tmp_path / "base")
    assert continued(gossamer, home, chats)[1].has_plain_template

    # A spec that still says "text" can train conversations too.
    for has_conversations in (False, True):
        disk = LocalDisk(home.run_folder(home.last_run()))
        trio.run(DataRecorder(disk, partial(TrainedData, "ab", has_conversations), 0, lambda: 1).run)
        assert gossamer("export", "--which", "live", "--out", "tuned").code == ExitCode.OK
        assert Path("tuned/chat_template.jinja").exists() == has_conversations


def test_a_run_and_its_export_continue_from_equal_weights(gossamer, home, tmp_path):
    run = make_run(tmp_path)
    store_text_run(home, run.base)
    spec, _, weights = continued(gossamer, home, run.data)

    gossamer("export", "--which", "live", "--out", "adapter")
    exported = load_file("adapter/adapter_model.safetensors")
    for name, tensor in weights.items():
        assert torch.equal(tensor, exported[peft_key(name)])

    done = gossamer("train", "new", "again.toml", "--model", "adapter", "--data", str(run.data))
    assert "--base adapter" in done.out, done.err
    assert trio.run(spec_based_on, load_run_spec(Path("again.toml")), Path("adapter")).start == spec.start


def test_earlier_run_is_exported_while_another_trains(gossamer, home, stored_weights):
    def exported(*flags):
        return json.loads(gossamer("export", "--out", "m.safetensors", "--json", *flags).out)["weights_hash"]

    earlier, expected = home.last_run().hex(), exported()
    store_run(home, OLD)
    with home.lock():
        assert exported("--run", earlier[:8]) == expected
    assert earlier[:16] in gossamer("export", "--out", "m.safetensors", "--run", "0" * 16).err

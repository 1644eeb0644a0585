"""The commands in a home whose run is trained by the user's own program."""

import json
import math
import os
from functools import partial
from pathlib import Path

import pytest
import torch
import trio
from msgspec.structs import replace
from safetensors.torch import load_file
from torch import nn

from gossamer.loop.discovery import find_tensors
from gossamer.loop.frozen import FrozenFingerprints
from gossamer.node.daemon.lifecycle import start_daemon
from gossamer.node.daemon.model_access import ProgramsModel
from gossamer.node.daemon.monitoring.progress_log import RunSummary
from gossamer.node.daemon.node_daemon import _check_started_by
from gossamer.node.daemon.node_start import NodeStart
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import SPEC_FILE
from gossamer.node.model.requests import WriteExport
from gossamer.node.model.unmerged import far_behind
from gossamer.node.model.weights import Provenance
from gossamer.node.peers.heartbeat_fields import is_allowed_in
from gossamer.p2p.identity.keys import Identity
from gossamer.training.publish.model_card import TrainingRecord
from gossamer.training.spec.defaults import custom_run
from gossamer.training.spec.models import CustomSpec
from gossamer.training.spec.run_spec import RunSpec, SpecError, canonical_bytes, run_id
from gossamer.training.spec.tensor_table import pack_table
from tests.cli import fake_node
from tests.cli.fake_node import custom_status
from tests.gossip.world import heartbeat


def tied_model():
    model = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3), nn.Linear(3, 3))
    model[2].weight = model[0].weight
    return model


def spec_of(model):
    found = find_tensors(model, ())
    entries = [each.entry for each in found.merged]
    size = sum(entry.size for entry in entries)
    frozen = FrozenFingerprints(found.frozen).digests
    return custom_run("own", CustomSpec(tensors=pack_table(entries), parameters=size, frozen=frozen))


SPEC = spec_of(tied_model())


@pytest.fixture
def custom_home(home):
    home.create()
    home.run_folder(run_id(SPEC)).mkdir(parents=True)
    (home.run_folder(run_id(SPEC)) / SPEC_FILE).write_bytes(canonical_bytes(SPEC))
    home.remember_run(run_id(SPEC))
    return home


def test_status_shows_logged_values_even_if_one_is_not_a_number(gossamer, node):
    node.status = custom_status(logged={"accuracy": 0.75, "lr": 3e-5, "norm": math.nan})
    text = gossamer("status").out
    assert "50 steps taken here  training" in text
    assert "loss -0.5000 on training data  0.25 steps/s" in text
    assert "accuracy 0.7500, lr 3.00e-05, norm nan" in text
    assert "1 idle" in text


@pytest.mark.parametrize(
    ("changes", "expected"), [({"phase": "idle"}, "no program is training"), ({"loss": None}, "swarm.log")]
)
def test_status_explains_a_missing_loss(gossamer, node, changes, expected):
    node.status = custom_status(**changes)
    assert expected in gossamer("status").out


def test_peers_lists_an_idle_member_with_its_plain_step(gossamer, node):
    node.status = custom_status()
    assert gossamer("peers").out.splitlines()[1].split()[1:5] == ["idle", "yes", "49", "-0.2500"]


@pytest.mark.parametrize("private", [False, True])
def test_invite_advises_the_program_instead_of_commands(gossamer, custom_home, node, private):
    node.status = custom_status(private=private)
    advice = gossamer("invite").err
    assert 'gossamer.Swarm("INVITE"' in advice
    assert "gossamer join" not in advice
    assert "gossamer run" not in advice


@pytest.mark.parametrize(
    "command",
    [
        "eval",
        "sample",
        "chat hello",
        "merge preview",
        "train continue more.toml",
        "data show",
        "export --out own.gguf",
        "export --out own --merged",
        "export --out own.safetensors --which best",
    ],
)
def test_commands_that_need_the_model_refuse_without_a_node(gossamer, custom_home, monkeypatch, command):
    with Path(os.devnull).open() as nothing:
        monkeypatch.setattr("sys.stdin", nothing)
        result = gossamer(*command.split(), "--json")
    assert result.code == 3
    assert "its own PyTorch program" in json.loads(result.err.splitlines()[-1])["error"]["why"]


@pytest.mark.parametrize(("dtype", "is_frozen"), [("fp32", False), ("bf16", False), ("fp32", True)])
def test_export_is_a_state_dict_with_tied_names_and_integer_counters(gossamer, home, dtype, is_frozen):
    model = tied_model()
    model[2].bias.requires_grad_(not is_frozen)
    weights = {each.name: each.tensor.detach().float() for each in find_tensors(model, ()).merged}
    weights["1.num_batches_tracked"] = torch.tensor(1000.7)  # A mean, which bf16 cannot represent.

    async def export(request):
        write = WriteExport(request, bytes(32), Provenance(0, None), TrainingRecord(), [])
        return await ProgramsModel(spec_of(model), home.runs_folder, str).ask(write, dict, weights)

    with fake_node.running(home, {"export": export}):
        result = gossamer("export", "--out", "own.safetensors", "--dtype", dtype)
    assert ("strict=False" in result.out) == is_frozen
    state, loaded = load_file("own.safetensors"), tied_model()
    assert loaded.load_state_dict(state, strict=False) == (["2.bias"] * is_frozen, [])
    assert state["1.num_batches_tracked"].dtype == torch.int64
    assert loaded[1].num_batches_tracked == 1001
    assert torch.allclose(loaded[2].weight, model[0].weight, rtol=0.01 if dtype == "bf16" else 0, atol=0)


def test_export_warns_only_if_many_of_the_members_own_steps_are_unmerged():
    behind = partial(far_behind, SPEC, (), step=50_000, tokens=1000, point=25_000)
    assert behind(tokens_merged=950) is None
    assert behind(tokens_merged=600) == {"steps": 400, "of": 1000}


@pytest.mark.parametrize(("started_by", "spec"), [("join", SPEC), ("program", RunSpec(name="built-in"))])
def test_a_refused_run_does_not_replace_the_homes_run(home, started_by, spec):
    home.create()
    Identity.create(home.identity_file)
    home.remember_run(bytes(32))
    config = NodeConfig(listen=("/ip4/127.0.0.1/tcp/0",), upnp=False, dashboard_port=0)
    check = partial(_check_started_by, started_by, NodeConfig())

    async def start():
        with pytest.raises(SpecError, match="program"):
            await start_daemon(NodeStart(home, config, spec), None, check_spec=check)

    trio.run(start)
    assert home.remembered_run() == bytes(32)
    assert not home.run_folder(run_id(spec)).exists()


def test_stop_summary_advises_the_program(monkeypatch):
    rows = []
    monkeypatch.setattr(
        "gossamer.node.daemon.monitoring.progress_log.announce", lambda _, shown, **__: rows.extend(shown)
    )
    RunSummary(SPEC, NodeConfig(), str).stopped(custom_status(run_name="own", checkpoint_step=0))
    assert dict(rows) == {
        "stopped": 'the run "own" is at step 50',
        "resume": "start your program again",
        "export": "gossamer export --out own.safetensors",
    }


def test_only_a_custom_run_allows_negative_losses_in_heartbeats():
    beat = replace(heartbeat(), loss=-1.0)
    assert is_allowed_in(SPEC, beat)
    assert not is_allowed_in(RunSpec(name="built-in"), beat)

"""Building the trainer on real sockets. A run's creator supplies the model, and joining nodes need only data."""

import contextlib
import random
import sys
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest
import torch
import trio

from gossamer.common.errors import GossamerError
from gossamer.common.limits import Limits
from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.discovery.address_book import AddressBook
from gossamer.node.base.base import build_builtin_model, files_ref, spec_based_on, start_ref
from gossamer.node.compute import ThreadCompute
from gossamer.node.daemon.context import open_daemon_context
from gossamer.node.daemon.node_start import NodeStart
from gossamer.node.daemon.training_setup import open_training
from gossamer.node.downloads.files import segments_of
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.disk import LocalDisk
from gossamer.node.home.folder import Home
from gossamer.node.node import open_blobs
from gossamer.node.runtime import NodeOptions
from gossamer.node.trainer.builtin_handle import BuiltinHandle
from gossamer.node.trainer.evaluator import Evaluator
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.transport import PeerId
from gossamer.training.inner.memory.memory_plan import FitError
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.run_spec import RunSpec, parse_run_spec, run_id
from tests.training.exports import export_safetensors
from tests.training.tiny_models import save_model

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("preloaded")]

TUNING = """
name = "tuning"
init = "shared"
[model]
kind = "huggingface"
context = 16
[model.lora]
rank = 2
[data]
source = "text"
held_out_bytes = 4096
[train]
batch = 2
"""

GPT = """
name = "gpt"
[model]
layers = 1
width = 16
heads = 2
context = 16
"""


@dataclass
class Setup:
    """The parts of a node that exist once its trainer is built."""

    home: Home
    address: str
    store: BlobStore
    trainer: BuiltinHandle


@contextlib.asynccontextmanager
async def open_setup(
    folder: Path, spec: RunSpec, *, base: Path | None = None, bootstrap: Sequence[str] = (), **settings
) -> AsyncIterator[Setup]:
    home = Home.at(folder)
    home.create()
    if not home.identity_file.exists():
        Identity.create(home.identity_file)
    config = NodeConfig(
        listen=("/ip4/127.0.0.1/tcp/0",),
        upnp=False,
        threads=1,
        device="cpu",
        base_path=base,
        data_path=folder.parent / "data",
        **settings,
    )
    async with open_daemon_context(NodeStart(home, config, spec, bootstrap=bootstrap)) as context:
        blobs = open_blobs(
            context.transport,
            context.disk,
            NodeOptions(agent="test", limits=context.limits, store_bytes_max=1 << 30),
        )
        await blobs.store.load()
        blobs.serve()
        address = f"{context.transport.local.addresses[0]}/p2p/{context.identity.peer}"
        async with open_training(context, blobs.store, ThreadCompute()) as training:
            yield Setup(home, address, blobs.store, training.learner)


@pytest.fixture(autouse=True)
def _data(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    for number in range(20):
        lines = [f"file {number} line {line}: what a swarm learns is not a big secret" for line in range(30)]
        (tmp_path / "data" / f"{number}.txt").write_text("\n".join(lines))


async def test_a_newcomer_needs_nothing_but_data(tmp_path: Path) -> None:
    model = tmp_path / "model"
    save_model(model, "llama")
    spec = await spec_based_on(parse_run_spec(TUNING), model)
    async with (
        open_setup(tmp_path / "founder", spec, base=model) as founder,
        open_setup(tmp_path / "newcomer", spec, bootstrap=[founder.address]) as newcomer,
    ):
        files = files_ref(spec)
        assert files is not None
        pretrained = Pretrained.from_bytes(await newcomer.store.get(files))
        segments = [segment for file in pretrained.weights for segment in segments_of(file)]
        assert all(newcomer.store.holds(segment.ref) for segment in segments)
        weights = founder.trainer.read()
        assert torch.equal(newcomer.trainer.read(), weights)
        assert await Evaluator(newcomer.trainer, ()).loss() == await Evaluator(founder.trainer, ()).loss()
        assert newcomer.trainer.layout.total < spec.model.parameters
        # A node that is killed from here on still knows its inviter.
        book = AddressBook(
            LocalDisk(newcomer.home.run_folder(run_id(spec))),
            local=PeerId(""),
            limits=Limits(),
            rng=random.Random(),
        )
        await book.load()
        assert book.peers() == [founder.address.rpartition("/")[2]]
    # After a restart, no peer is needed.
    async with open_setup(tmp_path / "newcomer", spec) as again:
        assert torch.equal(again.trainer.read(), weights)


async def test_a_model_that_does_not_fit_is_not_fetched(tmp_path: Path) -> None:
    model = tmp_path / "model"
    save_model(model)
    spec = await spec_based_on(parse_run_spec(TUNING), model)
    async with open_setup(tmp_path / "founder", spec, base=model) as founder:
        with trio.fail_after(120), pytest.raises(FitError, match="does not fit"):
            async with open_setup(
                tmp_path / "newcomer", spec, bootstrap=[founder.address], memory_bytes_max=1000
            ):
                pass


async def test_stop_does_not_wait_for_the_trainer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    hanging = [sys.executable, "-c", "import time; time.sleep(600)"]
    monkeypatch.setattr("gossamer.node.daemon.trainer_process.module_command", lambda _: hanging)
    with trio.fail_after(30), trio.move_on_after(0.5) as stopped:
        async with open_setup(tmp_path / "founder", parse_run_spec(GPT)):
            pass
    assert stopped.cancelled_caught
    # Other tests may have left zombies, which have no command line.
    assert {"cmdline": hanging} not in [child.as_dict(["cmdline"]) for child in psutil.Process().children()]


async def test_run_continues_from_exported_weights(tmp_path: Path) -> None:
    spec = parse_run_spec(GPT)
    model = build_builtin_model(spec)
    weights = {name: parameter.detach() + 1 for name, parameter in model.named_parameters()}
    file = tmp_path / "trained.safetensors"
    file.write_bytes(export_safetensors(weights, spec, metadata={}))
    continued = await spec_based_on(spec, file)
    assert continued.init == "shared"
    async with open_setup(tmp_path / "founder", continued, base=file) as founder:
        views = founder.trainer.layout.views(founder.trainer.read())
        assert all(torch.equal(views[name], tensor) for name, tensor in weights.items())
        ref = start_ref(continued, founder.trainer.layout.total)
        assert ref is not None
        assert founder.store.holds(ref)
        async with open_setup(tmp_path / "newcomer", continued, bootstrap=[founder.address]) as newcomer:
            assert torch.equal(newcomer.trainer.read(), founder.trainer.read())


async def test_weights_that_differ_from_the_spec_are_rejected(tmp_path: Path) -> None:
    spec = parse_run_spec(GPT)
    model = build_builtin_model(spec)
    files = []
    for number in range(2):
        weights = {name: parameter.detach() + number for name, parameter in model.named_parameters()}
        files.append(tmp_path / f"{number}.safetensors")
        files[number].write_bytes(export_safetensors(weights, spec, metadata={}))
    continued = await spec_based_on(spec, files[0])
    with pytest.raises(GossamerError, match="not the base model") as refused:
        async with open_setup(tmp_path / "founder", continued, base=files[1]):
            pass
    assert "base_path" in refused.value.fix

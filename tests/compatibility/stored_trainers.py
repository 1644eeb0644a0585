"""Builds the trainers of stored homes in this process."""

from pathlib import Path

import msgspec
import pytest
import torch
import trio
from safetensors import safe_open
from safetensors.torch import load, load_file

from gossamer.cli.main import main
from gossamer.node.home.disk import LocalDisk
from gossamer.node.model.last_result import stored_pretrained
from gossamer.node.runs.past_runs import past_run
from gossamer.node.state.checkpoints import Checkpoints
from gossamer.node.trainer.building import TrainerBuilder
from gossamer.node.trainer.protocol import Prepare
from gossamer.p2p.identity.keys import Identity
from gossamer.training.spec.run_spec import canonical_bytes


@pytest.fixture
def resume(monkeypatch):
    """A function that returns the trainer of ``gossamer run``, built in this process, at its stored checkpoint."""
    starts = []
    monkeypatch.setattr("gossamer.cli.commands.launch.serve", lambda start, *_: starts.append(start))

    def run(run_id, step):
        assert main(["run", "--home", "home", "--no-public"]) == 0
        start, folder = starts.pop(), Path("home", "runs", run_id).absolute()
        assert start.run_id.hex()[:16] == run_id
        past, peer = past_run(start.home, start.run_id), Identity.load(start.home.identity_file).peer
        setup = Prepare(canonical_bytes(past.spec), start.config, start.home, folder, peer)
        builder = TrainerBuilder(setup, lambda _: None)
        builder.check()
        builder.plan(trio.run(stored_pretrained, start.home, past))
        trainer = builder.build(folder / "base")

        checkpoint = trio.run(Checkpoints(LocalDisk(folder)).load)
        assert checkpoint.account is not None
        trainer.load(checkpoint.state)
        assert trainer.step == step
        torch.testing.assert_close(load(trainer.save()), load_file(folder / checkpoint.path), rtol=0, atol=0)
        with safe_open(folder / checkpoint.path, "pt") as file:
            place = msgspec.json.decode(file.metadata()["reading"], type=type(reading := trainer.reading()))
        assert (reading.digest, reading.positions) == (place.digest, place.positions)
        return trainer

    return run


def assert_trains_on(trainer):
    step, before = trainer.step, load(trainer.save())
    trainer.run_slice(1)
    assert (trainer.step, trainer.dropped.count) == (step + 1, 0)
    after = load(trainer.save())
    changed = {name for name in before if not torch.equal(before[name], after[name])}
    assert changed > {"weights"}, "the optimizer's state moves too"

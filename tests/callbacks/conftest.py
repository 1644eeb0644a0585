import gc

import pytest
import torch

from gossamer.loop.callbacks import base
from gossamer.loop.errors import log
from gossamer.loop.schedulers import Schedulers
from gossamer.loop.steps import StepWatcher, unwrap_optimizer
from gossamer.loop.swarm import _listed
from gossamer.node.runs.program_state import ProgramPosition
from gossamer.node.trainer.protocol import DataHolder


@pytest.fixture(autouse=True)
def _frozen_heap():
    """A Trainer collects garbage several times, and would scan all libraries each time."""
    gc.freeze()


@pytest.fixture
def swarm(monkeypatch):
    """Replace ``Swarm`` with one that has no node. Tests set its class attributes, and read what it has recorded."""

    class FakeSwarm:
        first_step, peers, seed = 0, (), 1
        others = ()
        """The speeds of the other members with the same data. This one's is 1."""
        place = 0
        final = None
        """The value that the last merge gives every parameter."""

        def __init__(self, where, model, optimizer, *, scheduler, steps, compare):
            FakeSwarm.compare = compare
            self._model, self._schedulers = model, _listed(scheduler)
            self._optimizers = list(map(unwrap_optimizer, _listed(optimizer)))
            self.step = self.first_step
            FakeSwarm.closes, FakeSwarm.losses, FakeSwarm.length = [], [], steps

        def start(self):
            self._watcher = StepWatcher(self._optimizers, lambda new: setattr(self, "step", self.step + new))
            Schedulers(self._schedulers, processes=1).advance(self.step, ProgramPosition())
            return self

        def _holders(self):
            others = [DataHolder(self.step, speed) for speed in self.others]
            return [*others[: self.place], DataHolder(self.step, 1.0, is_own=True), *others[self.place :]]

        def _pass_step(self):
            self.step += 1

        def close(self, *, wait):
            self._watcher.close()
            self.closes.append((self.step, wait))
            for parameter in self._model.parameters() if wait and self.final is not None else ():
                parameter.data.copy_(torch.tensor(self.final))

        def log(self, **values):
            self.losses.extend(float(value) for name, value in values.items() if name == "loss")

        def stats(self):
            return {"merges": 7, "peers": len(self.peers), "bytes_sent": 2**40 + 1, "bytes_received": 9}

    monkeypatch.setattr(base, "Swarm", FakeSwarm)
    return FakeSwarm


@pytest.fixture
def warnings(monkeypatch):
    """The warnings that Gossamer logs."""
    texts = []
    monkeypatch.setattr(log, "warning", lambda text, *values: texts.append(text % values))
    return texts

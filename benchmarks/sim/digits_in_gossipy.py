"""Run the ``digits`` scenario in gossipy, a research simulator that runs no real protocol.

Run as a module, this prints node updates per second on one core. ``benchmarks.sim.speed`` uses that figure as
its baseline and to calibrate for the machine's speed. It imports nothing from Gossamer. ``make bench``
installs gossipy.
"""

import json
import logging
import sys
import time
from types import ModuleType

import torch
from sklearn.datasets import load_digits

NODES = 64
ROUNDS = 50
STEPS_PER_ROUND = 100
"""Simulated time steps. Every node sends once per round."""


class Received:
    """Counts delivered models. The receiver averages each one with its own and then trains for an epoch."""

    def __init__(self) -> None:
        self.count = 0

    def update_message(self, failed: bool, message: object = None) -> None:
        """Count a message. gossipy reports every message as sent, and reports a lost one again as failed."""
        self.count += -1 if failed else 1

    def update_timestep(self, step: int) -> None:
        """Do nothing."""

    def update_evaluation(self, *_: object) -> None:
        """Do nothing."""

    def update_end(self) -> None:
        """Do nothing."""


def updates_per_s() -> float:
    """Measure node updates per second. Each node has 25 digits, so an epoch is one batch, as in our scenario."""
    # gossipy imports torchvision without declaring the dependency. Nothing here needs it.
    sys.modules.setdefault("torchvision", ModuleType("torchvision"))
    from gossipy import LOG, set_seed
    from gossipy.core import AntiEntropyProtocol, StaticP2PNetwork, UniformDelay
    from gossipy.data import DataDispatcher
    from gossipy.data.handler import ClassificationDataHandler
    from gossipy.model.handler import TorchModelHandler
    from gossipy.model.nn import TorchMLP
    from gossipy.node import GossipNode
    from gossipy.simul import GossipSimulator

    LOG.setLevel(logging.ERROR)
    torch.set_num_threads(1)
    set_seed(1)
    digits = load_digits()
    data = ClassificationDataHandler(
        torch.tensor(digits.data / 16, dtype=torch.float32), torch.tensor(digits.target), test_size=0.1
    )
    dispatcher = DataDispatcher(data, n=NODES, eval_on_user=False)
    learner = TorchModelHandler(
        TorchMLP(64, 10, (100,)),
        torch.optim.SGD,
        {"lr": 0.05, "momentum": 0.9},
        torch.nn.CrossEntropyLoss(),
        local_epochs=1,
        batch_size=32,
    )
    simulator = GossipSimulator(
        GossipNode.generate(dispatcher, StaticP2PNetwork(NODES), learner, STEPS_PER_ROUND, sync=True),
        dispatcher,
        STEPS_PER_ROUND,
        AntiEntropyProtocol.PUSH,
        drop_prob=0.1,
        delay=UniformDelay(0, 10),
        sampling_eval=0.1,
    )
    simulator.add_receiver(received := Received())
    simulator.init_nodes()
    began_s = time.perf_counter()
    simulator.start(n_rounds=ROUNDS)
    return received.count / (time.perf_counter() - began_s)


if __name__ == "__main__":
    print(json.dumps({"updates_per_s": updates_per_s()}))

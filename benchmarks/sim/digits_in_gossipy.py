"""The digits of netsim's scenario in gossipy, a simulator for research that runs no real protocol.

Run as a module it prints how many node-updates one core does in a second. That is the baseline of
``benchmarks.sim.speed``, and of all its figures the one that says how quick a machine is. Knows nothing of ours.
``make bench`` installs gossipy.
"""

from __future__ import annotations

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
"""Of simulated time; every node sends once in a round."""


class Received:
    """Counts the models that arrive. Each is averaged with the receiver's, which then learns for an epoch."""

    def __init__(self) -> None:
        self.count = 0

    def update_message(self, failed: bool, message: object = None) -> None:
        """Everything is told of as sent, and what is lost once more."""
        self.count += -1 if failed else 1

    def update_timestep(self, step: int) -> None:
        """Nothing to count."""

    def update_evaluation(self, *_: object) -> None:
        """Nothing to count."""

    def update_end(self) -> None:
        """Nothing to count."""


def updates_per_s() -> float:
    """A node has 25 digits, so that an epoch is one batch, as in netsim's scenario."""
    # It imports torchvision for pictures that nobody asks for here, and does not say so to pip.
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

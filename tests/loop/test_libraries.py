"""Two members with different classes and real nodes, in a program that imitates several libraries at once."""

import copy
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import gossamer
from gossamer.loop.errors import log
from gossamer.loop.step_times import Bursts, StepTimes
from tests.loop.watching import LOOPBACK, WAIT_S, status, wait_until

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("hurried")]

BURST = 10


class Agent(nn.Module):
    """Has a target network that requires gradients, like DQN, and a classifier in its loss, like SoftmaxLoss."""

    def __init__(self, number):
        super().__init__()
        torch.manual_seed(number)
        self.online = nn.Sequential(nn.Linear(8, 32), nn.ReLU())
        self.target, self.loss = copy.deepcopy(self.online), [nn.Linear(32, 4)]
        self.trained = [*self.online.parameters(), *self.loss[0].parameters()]
        self.optimizer = torch.optim.SGD(self.trained, 1e-5)
        self.shift = 0
        """Changes the task, which makes the model forget the earlier one."""
        self.number, self.rng = number, torch.Generator().manual_seed(number)

    def swarm(self, where, home, classes="abcd"):
        options = {"compare": {"classes": classes}, "slowdown_max": 1e9, **LOOPBACK}
        return gossamer.Swarm(where, self, self.optimizer, home=home, **options)

    def predict(self, number, rows):
        labels = 2 * number + torch.randint(2, (rows,), generator=self.rng)
        inputs = torch.randn(rows, 8, generator=self.rng) + 6 * nn.functional.one_hot(labels + self.shift, 8)
        return self.loss[0](self.online(inputs)), labels

    def accuracy(self):
        """Return the accuracy on the data of the member that fares worse."""
        predictions = [self.predict(number, 500) for number in range(2)]
        return min((logits.argmax(1) == labels).float().mean() for logits, labels in predictions)

    def burst(self):
        self.optimizer = torch.optim.SGD(self.trained, 0.03)  # As when a notebook's cell runs again.
        for _ in range(BURST):
            self.optimizer.zero_grad()
            nn.functional.cross_entropy(*self.predict(self.number, 32)).backward()
            self.optimizer.step()
        self.target.load_state_dict(self.online.state_dict())


class KnownBursts(StepTimes):
    """Keeps the test from depending on the machine's speed."""

    has_rested = property(lambda self: self.count > BURST and self.count % BURST == 1)
    bursts = property(lambda self: Bursts(1.0, 1e9, 0.1), lambda self, value: None)


def backup_in(warning):
    return load_file(re.search(r"saved in (.*)", warning)[1])


def test_both_members_data_is_learned_in_bursts_and_kept_when_one_trains_on(homes, warnings, monkeypatch):
    founder, friend, notices, leads, done = Agent(0), Agent(1), [], [], threading.Event()
    monkeypatch.setattr("gossamer.loop.connection.StepTimes", KnownBursts)
    monkeypatch.setattr(log, "info", lambda text, *_: notices.append(text))

    def train_slowly():
        for _ in range(11):
            time.sleep(1)  # A rollout, as in PPO.
            leads.append(first.step - second.step)
            friend.burst()
        second.merge()
        done.set()
        wait_until(lambda: status(homes[0])["phase"] == "idle")
        friend.shift, deadline_s = 1, time.perf_counter() + WAIT_S
        while len(warnings) < 2:
            assert time.perf_counter() < deadline_s
            friend.burst()
            time.sleep(0.5)

    with founder.swarm("agents", homes[0]) as first, ThreadPoolExecutor(1) as pool:
        with pytest.raises(gossamer.SwarmError, match='classes is "badc" here, and "abcd" in the run'):
            friend.swarm(first.invite(), homes[1], "badc").start()
        assert "stale" not in str(notices)
        with friend.swarm(first.invite(), homes[1]) as second:
            assert "any earlier copy of it is stale" in str(notices)
            torch.testing.assert_close(friend.state_dict(), founder.state_dict())
            founder.burst(), friend.burst()
            wait_until(lambda: first._member.news().positions)
            slow = pool.submit(train_slowly)
            for _ in range(11):
                founder.burst()
            assert done.wait(WAIT_S)
            first.merge()
            assert (first.step, warnings) == (12 * BURST, [])
            first.close()
            slow.result()
            nn.init.constant_(friend.online[0].weight, 7.0)
    assert max(leads) <= BURST
    assert founder.accuracy() > 0.8
    friend.shift = 0
    assert friend.accuracy() < 0.8
    told, kept = sorted(warnings[:2], key=lambda text: "keeps the weights" in text)
    assert "may make the model forget its data" in told
    assert torch.equal(backup_in(kept)["optimizer_params.0"], founder.loss[0].weight)
    assert "including online.0.weight," in warnings[2]
    assert backup_in(warnings[2])["online.0.weight"].min() == 7 > friend.online[0].weight.max()

"""Own loops of earlier recipes go on in a successor, with their weights and their step. See homes/README.md."""

import hashlib
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from gossamer import Swarm, SwarmError, WhitenedLoRA
from tests.compatibility.stored_homes import LOG, contents, has_company, head, node, status_when
from tests.compatibility.stored_homes import unpack as unpack

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("hurried")]

HOME = Path("home")


def frozen_matrix(rows=4, columns=8, scale=1):
    digest = hashlib.shake_128(b"(%d, %d)" % (rows, columns)).digest(rows * columns)
    values = torch.tensor(list(digest)).view(rows, columns) / 128 - 1
    return nn.Parameter(values * scale, requires_grad=False)


class Net(nn.Module):
    """Has frozen, tied, bf16 and local parameters, and the buffers of a BatchNorm."""

    def __init__(self):
        super().__init__()
        self.frozen = frozen_matrix()
        self.body = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16))
        self.first, self.second = nn.Linear(16, 16), nn.Linear(16, 16)
        self.second.weight = self.first.weight
        self.gain = nn.Parameter(torch.ones(16, dtype=torch.bfloat16))
        self.head = nn.Linear(16, 4)
        self.own = nn.ParameterDict({"offset": nn.Parameter(torch.zeros(4))})


class AveragedNet(nn.Module):
    """Has what recipe 2 copies or compares: an index buffer, a moving average and a frozen matrix."""

    def __init__(self):
        super().__init__()
        self.frozen = frozen_matrix()
        self.register_buffer("order", torch.arange(8))
        self.body = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16))
        self.head = nn.Linear(16, 4)
        self.average = nn.Linear(16, 4).requires_grad_(False)


class Adapted(nn.Module):
    def __init__(self, inputs, outputs):
        super().__init__()
        self.weight = frozen_matrix(outputs, inputs, scale=1 / 4)
        self.bias = nn.Parameter(torch.zeros(outputs))
        self.lora_A = nn.Linear(inputs, 4, bias=False)
        self.lora_B = nn.Linear(4, outputs, bias=False)


@pytest.fixture
def closed(unpack, ask):
    """A function that unpacks a home and returns its run's id. That run must export the same before and afterwards."""
    found = []

    def exported(run):
        return ask("export", "--run", run, "--out", "model.safetensors")["weights_hash"][:16]

    def open_home(release, name, weights, *others):
        unpack(release, name, *others)
        (run,) = (each["run_id"] for each in ask("runs")["runs"])
        assert exported(run) == weights
        found.append((run, weights, contents(run)))
        return run

    yield open_home
    ((run, weights, before),) = found
    assert (exported(run), contents(run)) == (weights, before)


def train(swarm, optimizer, parameter, steps=120):
    while swarm.step < steps:
        optimizer.zero_grad()
        (parameter - 1).square().sum().backward()
        optimizer.step()


def test_an_own_loop_of_5fce951(closed, ask):
    run = closed("5fce951", "loop-a", "d91c5a65535434d0")
    torch.testing.assert_close(load_file("model.safetensors"), load_file("loop.safetensors"), rtol=0, atol=0)
    options = {"home": HOME, "local": ["own.*"], "private": True, "merge_every": 5}
    for first, last in ((60, 90), (90, 120)):
        model = Net()
        optimizer = torch.optim.SGD([each for each in model.parameters() if each.requires_grad], lr=0.1)
        with Swarm("stored-loop", model, optimizer, **options) as swarm:
            assert swarm.step == first
            if first == 60:
                state = model.state_dict()
                for name, value in load_file("loop-live.safetensors").items():
                    assert torch.equal(state[name], value.to(state[name].dtype)), name
            train(swarm, optimizer, model.head.bias, last)
            assert ask("status")["run_id"] != run
    assert [(each["step"], each["is_closed"]) for each in ask("runs")["runs"]] == [(120, False), (60, True)]
    ask("export", "--run", "stored-loop", "--out", "new.safetensors")
    torch.testing.assert_close(load_file("new.safetensors")["head.bias"], torch.ones(4), atol=0.05, rtol=0)


def test_an_own_loop_of_10bf192(closed):
    closed("10bf192", "loop-a", "5c019f1640282b3f")
    model = AveragedNet()
    optimizer = torch.optim.AdamW([each for each in model.parameters() if each.requires_grad], lr=0.02)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.5)
    options = {"home": HOME, "private": True, "steps": 120, "slowdown_max": 5}
    with Swarm("stored-loop", model, optimizer, scheduler=scheduler, **options) as swarm:
        assert (swarm.step, optimizer.param_groups[0]["lr"]) == (60, pytest.approx(0.01))
        torch.testing.assert_close(dict(model.state_dict()), load_file("loop.safetensors"))
        train(swarm, optimizer, model.head.bias)


def test_a_successor_still_compares_the_frozen_tensors(closed):
    closed("10bf192", "loop-a", "5c019f1640282b3f")
    model = AveragedNet()
    model.frozen.data *= 2
    optimizer = torch.optim.AdamW([each for each in model.parameters() if each.requires_grad])
    with pytest.raises(SwarmError, match="frozen parameters are not those"):
        Swarm("stored-loop", model, optimizer, home=HOME).start()


def test_both_members_of_9ad1888_enter_the_same_successor(closed, ask):
    run = closed("9ad1888", "loop-a", "09aaa4386a0d89f1", "loop-b")
    model = nn.Sequential(Adapted(8, 24), nn.Tanh(), Adapted(24, 16))
    centers = nn.Parameter(torch.zeros(16, 4))
    optimizer = WhitenedLoRA(model, lr=0.02)
    optimizer.add_param_group({"params": [centers], "lr": 0.01})
    compared = {"classes": ["north", "east", "south", "west"]}
    with Swarm(run, model, optimizer, home=HOME, steps=120, compare=compared).start() as swarm:
        assert swarm.step == 60
        torch.testing.assert_close(
            {**model.state_dict(), "centers": centers.data}, load_file("loop.safetensors")
        )
        with node("--bootstrap", ask("status")["addresses"][0], home="loop-b") as process:
            status_when(ask, process, has_company, home="loop-b")
            train(swarm, optimizer, centers)
            swarm.merge()
            own = ask("status")
            other = status_when(ask, process, lambda now: head(now) == head(own), home="loop-b")
            assert other["run_id"] == own["run_id"] != run, LOG.read_text()
            ask("stop", home="loop-b")


def test_a_large_model_of_recipe_1_keeps_its_eight_partitions(closed):
    closed("5fce951-wide", "wide-a", "0375c05e5d22dfae")
    model = nn.Linear(4096, 4097, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    with Swarm("stored-wide", model, optimizer, home=HOME) as swarm:
        assert swarm.step == 5
        assert model.weight.count_nonzero() == 45
        torch.testing.assert_close(model.weight[::512, 4], -(torch.arange(9.0) + 1) / 2)
        train(swarm, optimizer, model.weight[0], 6)

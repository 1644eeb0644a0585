"""Merges hold, and only what an optimizer step has done is read by the node."""

import copy
import itertools
import math

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim import SGD, AdamW

from gossamer.loop.batches import BatchFingerprint
from gossamer.loop.copies import WeightCopies
from gossamer.loop.guarded import GuardedWeights, Spoiled
from gossamer.loop.ranks import Order, Ranks
from gossamer.loop.steps import StepWatcher, parameters_of
from gossamer.loop.weights import ModelWeights
from gossamer.node.weights.programs.others import twins
from tests.loop.heartbeats import beat
from tests.loop.optimizers import DualAveraging, HiddenMasterSGD, MasterSGD


class Member:
    """A loop whose node is the test. It learns the labels in ``classes``."""

    def __init__(self, kind=SGD, *, lr=0.1, dtype=torch.float32, seed=0, classes=range(4), harmless=False):
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(16, 32), nn.ReLU(), nn.Linear(32, 4)).to(dtype)
        self.initial = copy.deepcopy(self.model.state_dict())
        self.optimizer = kind(self.model.parameters(), lr=lr)
        self.rng, self.classes = torch.Generator().manual_seed(seed), torch.tensor(classes)
        weights, numbers = (
            ModelWeights(self.model, (), Ranks(), parameters_of([self.optimizer])),
            itertools.count(),
        )
        self.guarded = guarded = GuardedWeights(weights, [self.optimizer], lambda steps: harmless)
        self.watcher = StepWatcher(
            [self.optimizer],
            lambda _: guarded.guard.after_step(next(numbers)),
            guarded.guard.before_step,
            tensors=self.model.parameters(),
            found=guarded.add_optimizer,
        )

    def loss(self, classes, rows=32):
        labels = classes[torch.randint(len(classes), (rows,), generator=self.rng)]
        inputs = torch.randn(rows, 16, generator=self.rng) + 2 * nn.functional.one_hot(labels, 16)
        return nn.functional.cross_entropy(self.model(inputs.to(self.model[0].weight.dtype)), labels)

    def train(self, steps, constrain=lambda parameter: None):
        for _ in range(steps):
            self.model.zero_grad()
            self.loss(self.classes).backward()
            self.optimizer.step()
            self.guarded.copies.find()
            for parameter in self.model.parameters():
                constrain(parameter.data)

    def read(self):
        flat = torch.empty(sum(map(torch.numel, self.model.parameters())))
        self.guarded.execute(Order.READ, flat)
        return flat


def merge_often(members, rounds, steps, **options):
    for _ in range(rounds):
        for member in members:
            member.train(steps, **options)
        weights = [member.read() for member in members]
        for member, own in zip(members, weights, strict=True):
            member.guarded.execute(Order.ADD, 1.1 * (sum(weights) / len(weights) - own))


def pair(kind, **options):
    return [Member(kind, seed=seed, classes=[2 * seed, 2 * seed + 1], **options) for seed in range(2)]


@pytest.mark.sweep(every=2)
@pytest.mark.parametrize("steps", [1, 2, 30])
@pytest.mark.parametrize(
    ("kind", "options"),
    [
        (SGD, {}),
        (SGD, {"lr": 0.5}),
        (AdamW, {"lr": 0.01}),
        (AdamW, {"lr": 0.01, "dtype": torch.bfloat16}),
        (MasterSGD, {"dtype": torch.bfloat16}),
        (DualAveraging, {}),
    ],
)
def test_members_learn_each_others_data_without_a_false_alarm(kind, options, steps):
    first, second = pair(kind, **options)
    merge_often([first, second], 120 // steps, steps)
    first.train(1)
    first.guarded.check()
    # After 30 large steps on half of the classes, an average is only somewhat better than guessing.
    limit = math.log(4) if (options.get("lr"), steps) == (0.5, 30) else 1.0
    assert first.loss(second.classes, 1000) < limit


@pytest.mark.parametrize(("kind", "lr"), [(MasterSGD, 0.0), (DualAveraging, 0.0), (AdamW, 0.0)])
def test_a_merge_survives_later_steps_and_changes_nothing_but_copies(kind, lr):
    member = Member(kind, lr=lr)
    member.train(2)
    others = [
        value
        for state in member.optimizer.state.values()
        for key, value in state.items()
        if key in ("sum", "exp_avg")
    ]
    before, expected = copy.deepcopy(others), member.read() + 0.5
    member.guarded.execute(Order.ADD, torch.full_like(expected, 0.5))
    torch.testing.assert_close(others, before, rtol=0, atol=0)
    member.train(20)
    torch.testing.assert_close(member.read(), expected)


def test_a_statistic_that_passes_the_value_of_equal_weights_is_no_copy():
    norm = nn.LayerNorm(32, bias=False)
    optimizer = SGD(norm.parameters())
    optimizer.state[norm.weight].update(master=torch.ones(32), accumulator=torch.linspace(0.7, 1.3, 32))
    ((found, _),) = WeightCopies([optimizer]).find()
    assert found is optimizer.state[norm.weight]["master"]


def test_an_optimizer_that_undoes_merges_is_refused():
    members = pair(HiddenMasterSGD)
    with pytest.raises(Spoiled, match="optimizer has undone a merge") as refused:
        merge_often(members, 3, 20)
    assert not members[0].guarded.may_restore(refused.value.finding, is_leaving=False)


def test_a_newcomer_that_undoes_the_swarms_weights_is_never_read():
    founder, newcomer = Member(), Member(HiddenMasterSGD)
    founder.train(100)
    newcomer.guarded.execute(Order.WRITE, founder.read())
    newcomer.train(1)
    with pytest.raises(Spoiled, match="undone"):
        newcomer.read()


@pytest.mark.sweep
@pytest.mark.parametrize(("before", "after"), [(0, 0), (0, 1), (5, 0), (5, 40)])
@pytest.mark.parametrize("through_data", [False, True])
def test_weights_that_no_step_has_made_are_never_read(before, after, through_data):
    founder, newcomer = Member(AdamW, lr=1e-3), Member(AdamW, lr=1e-3)
    founder.train(200)
    newcomer.guarded.execute(Order.WRITE, founder.read())
    newcomer.train(before)
    if through_data:
        for name, parameter in newcomer.model.named_parameters():
            parameter.data = newcomer.initial[name]
    else:
        newcomer.model.load_state_dict(newcomer.initial)
    newcomer.train(after)
    with pytest.raises(Spoiled, match="overwritten") as refused:
        newcomer.read()
    assert refused.value.finding.after_steps == before
    assert newcomer.guarded.may_restore(refused.value.finding, is_leaving=False)
    newcomer.guarded.execute(Order.WRITE, founder.read())
    newcomer.train(3)
    assert (newcomer.read() - founder.read()).abs().max() < 0.02


def test_without_a_step_the_smallest_change_is_never_read():
    member = Member()
    member.model[0].weight.data[-1, -1] += 0.01
    with pytest.raises(Spoiled, match="overwritten"):
        member.read()


def test_a_harmless_overwrite_stands():
    member = Member(harmless=True)
    start = member.read()
    member.train(100)
    member.model.load_state_dict(member.initial)
    assert torch.equal(member.read(), start)


@pytest.mark.parametrize("steps", [2, 50])
def test_clamping_is_part_of_a_step(steps):
    members = pair(AdamW, lr=0.01)
    merge_often(members, 200 // steps, steps, constrain=lambda values: values.clamp_(-0.25, 0.25))
    members[0].train(1, constrain=lambda values: values.clamp_(-0.25, 0.25))
    assert members[0].read().abs().max() == 0.25


def test_weights_that_are_swapped_for_validation_and_back_are_read():
    member = Member()
    member.train(50)
    trained, expected = copy.deepcopy(member.model.state_dict()), member.read()
    member.model.load_state_dict(member.initial)
    member.model.load_state_dict(trained)
    assert torch.equal(member.read(), expected)


@pytest.mark.parametrize(("kind", "restores"), [(SGD, 3), (AdamW, 0)])
def test_diverged_weights_are_restored_a_few_times_unless_the_optimizer_is_spoiled_too(kind, restores):
    member, outcomes = Member(kind), []
    good = member.read()
    member.model[0].weight.register_hook(lambda gradient: gradient * torch.nan)
    while all(outcomes):
        member.train(1)
        with pytest.raises(Spoiled, match="not finite") as refused:
            member.read()
        outcomes.append(member.guarded.may_restore(refused.value.finding, is_leaving=False))
        member.guarded.execute(Order.WRITE, good)
    assert outcomes == [True] * restores + [False]


def test_a_thorough_check_finds_a_single_value():
    member = Member()
    member.train(1)
    member.model[0].weight.data[-1, -1] = torch.inf
    with pytest.raises(Spoiled, match="not finite"):
        member.guarded.check(thoroughly=True)


@pytest.mark.sweep(every=3)
@pytest.mark.parametrize(("kind", "lr"), [(SGD, 0.1), (AdamW, 0.003)])
@pytest.mark.parametrize("seeds", [(1, 1), (1, 2), (3, 4)])
def test_fingerprints_show_whether_members_have_the_same_batches_even_if_one_is_ahead(kind, lr, seeds):
    members, seen = [Member(kind, lr=lr, seed=seed) for seed in seeds], [set(), set()]
    members[0].train(5)
    for _ in range(66):
        merge_often(members, 1, 5)
        for member, fingerprints in zip(members, seen, strict=True):
            fingerprints |= {member.guarded.fingerprint} - {b""}
    matches = sum(bool(twins([("peer", beat(1, fingerprint=each), 0.0)], list(seen[0]))) for each in seen[1])
    assert (len(seen[1]), matches) == (3, 3 if seeds[0] == seeds[1] else 0)


def test_nearly_parallel_updates_of_different_batches_do_not_match():
    def fingerprint(seed, noise=1.0):
        batches, rng = BatchFingerprint(), np.random.default_rng(seed)
        for step in range(80):
            batches.add(step, np.arange(100.0) * (0.99**step + (-0.99) ** step + noise * rng.normal()))
        return batches.latest

    beats = [(seed, beat(1, fingerprint=fingerprint(seed)), 0.0) for seed in range(200) if fingerprint(seed)]
    assert len(beats) > 150
    assert twins(beats, [beats[0][1].fingerprint]) == [beats[0][0]]
    assert not fingerprint(0, noise=0.0)


@pytest.mark.parametrize("kind", [SGD, MasterSGD])
def test_the_steps_of_a_new_optimizer_are_merged(kind):
    members = pair(AdamW, lr=1e-5)
    merge_often(members, 2, 5)
    for member in members:
        member.optimizer = kind(member.model.parameters(), lr=0.1)
    merge_often(members, 30, 5)
    assert members[0].loss(members[1].classes, 1000) < 1.0


@pytest.mark.parametrize("is_new", [False, True])
def test_a_parameter_is_guarded_and_named_once_an_optimizer_has_it(is_new):
    member = Member(lambda parameters, lr: SGD([*parameters][2:], lr), lr=0.001)
    member.train(3)
    member.model[0].weight.data.neg_()
    member.read()
    if is_new:
        member.optimizer = SGD(member.model.parameters(), 0.001)
    else:
        member.optimizer.add_param_group({"params": member.model[0].parameters()})
    member.train(3)
    member.read()
    member.model[0].weight.data.neg_()
    with pytest.raises(Spoiled) as refused:
        member.read()
    assert refused.value.what.endswith("outside of an optimizer step, including 0.weight")

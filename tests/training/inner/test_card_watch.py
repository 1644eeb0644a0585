"""Repeated micro-batches find a card that is wrong now and then, raise no false alarm, and take 1% of the time."""

import itertools
import random

import pytest
import torch
from msgspec.structs import replace

from gossamer.training.inner.checks import card_watch
from gossamer.training.inner.checks.card_watch import CardWatch, WrongGradients
from gossamer.training.inner.checks.sketch import Sketch
from tests.devices import atomic_sums
from tests.devices.traced_graphs import traces as traces
from tests.training.streamed_runs import KINDS, Run, make_run

PASSES_PER_STEP = 32


class Card:
    """Passes take a second, and their gradients differ by 10% in the first of eight layers."""

    def __init__(self, seed, wrong_share=0.0):
        self.now_s, self.wrong_share, self._rng = 0.0, wrong_share, random.Random(seed)
        self._generator = torch.Generator().manual_seed(seed)
        self.watch = CardWatch("card", clock=lambda: self.now_s)

    def sketch(self):
        self.now_s += 1
        noise = (
            0.07 * torch.linspace(1, 0, 8)[:, None, None] * torch.randn(8, 2, 32, generator=self._generator)
        )
        values = (1 + noise) * (-1 if self._rng.random() < self.wrong_share else 1)
        return Sketch(values.flatten(0, 1), torch.arange(16) // 2)

    def step(self):
        check = self.watch.begin(PASSES_PER_STEP, lambda: 0.04, records_anew=False)
        while check:
            began_s = self.now_s + (not check.passes)
            check = None if self.watch.add(check, self.sketch(), began_s) else check
        self.now_s += PASSES_PER_STEP - 1


def test_a_noisy_card_raises_no_alarm_and_spends_a_hundredth_of_its_time():
    card = Card(0)
    while card.watch.report.checks < 1000:
        card.step()
    report = card.watch.report
    assert report.unconfirmed == 0
    assert 0.007 < report.time_share <= 0.01
    assert 0.08 < report.noise < 0.16


def test_one_wrong_pass_in_ten_is_found_within_3000():
    def passes_until_found(card):
        for _ in range(50):
            card.step()
        card.wrong_share, began_s = 0.1, card.now_s
        with pytest.raises(WrongGradients, match="wrong gradients"):  # noqa: PT012
            while True:
                card.step()
        return card.now_s - began_s

    times = sorted(passes_until_found(Card(seed)) for seed in range(20))
    assert times[-2] <= 3000


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    return make_run(tmp_path_factory.mktemp("watched"), KINDS["dense"])


def watched(run, monkeypatch, **plan):
    """Its clock stands still, so every step but the first has a check."""
    monkeypatch.setattr(card_watch, "TIME_SHARE", 1.0)
    trainer = run.trainer("cpu", **plan)
    trainer.watch = CardWatch("cpu", clock=lambda: 0.0)
    trainer.run_slice(1)
    return trainer


def spoil(trainer, monkeypatch, passes, factor=-1.0):
    numbers, accumulate = itertools.count(), trainer._objective.accumulate

    def spoiled(gradient, *arguments):
        losses = accumulate(gradient, *arguments)
        if next(numbers) in passes:
            trainer.task.model.model.layers[1].mlp.up_proj.lora_B["default"].weight.grad[0, 0] += 100 * factor
        return losses

    monkeypatch.setattr(trainer._objective, "accumulate", spoiled)


@pytest.mark.parametrize("wrong", [(), (0,), (1,)])
def test_a_check_changes_no_step_and_leaves_a_single_wrong_pass_out(run, monkeypatch, wrong):
    monkeypatch.setattr(card_watch, "PASSES_MAX", 7)
    trainer, plain = watched(run, monkeypatch), run.trainer("cpu")
    spoil(trainer, monkeypatch, wrong)
    plain.run_slice(1)
    assert trainer.run_slice(2) == plain.run_slice(2)
    assert torch.equal(trainer.read(), plain.read())
    assert (trainer.card.checks, trainer.card.unconfirmed) == (2, len(wrong))


def test_a_confirmation_serves_commands_and_survives_a_merge(run, monkeypatch):
    trainer = watched(run, monkeypatch)
    before = trainer.step
    spoil(trainer, monkeypatch, (1, 12))
    trainer.should_suspend = lambda: True
    for _ in range(6):
        assert not trainer.run_slice(1).steps
    trainer.add_change(torch.randn(trainer.layout.total))
    for _ in range(5):
        assert not trainer.run_slice(1).steps
    with pytest.raises(WrongGradients):
        trainer.run_slice(1)
    assert trainer.step == before


def test_an_overflow_is_no_disagreement(run, monkeypatch):
    trainer = watched(run, monkeypatch)
    spoil(trainer, monkeypatch, range(1, 100, 3), factor=torch.inf)
    trainer.run_slice(3)
    assert (trainer.card.checks, trainer.card.unconfirmed) == (3, 0)


@pytest.mark.parametrize("is_sound", [True, False])
def test_graphs_that_are_recorded_anew_meet_a_plain_pass_hourly(run, monkeypatch, traces, is_sound):
    trainer, now_s = watched(run, monkeypatch), [0.0]
    assert trainer.record(only_if_faster=False) is None
    trainer.watch.clock = lambda: now_s[0]

    def compared_after(seconds, *, releases):
        now_s[0] += seconds
        if releases:
            trainer.graphs.release()
        trainer.run_slice(2)
        return trainer.card.against_plain

    assert compared_after(3000, releases=True) == compared_after(3000, releases=False) == 0
    assert compared_after(0, releases=True) == compared_after(3000, releases=True) == 1
    assert trainer.card.paths == ["graphs", "fused"]
    record = trainer.graphs._record

    def faulty_record(shape, work):
        return record(shape, lambda: (work(), trainer._gradient.mul_(0.5))[0])

    if is_sound:
        assert compared_after(1000, releases=True) == 2
    else:
        monkeypatch.setattr(trainer.graphs, "_record", faulty_record)
        with pytest.raises(WrongGradients):
            compared_after(1000, releases=True)


@pytest.mark.parametrize("checks", [5, pytest.param(1000, marks=pytest.mark.slow)])
@pytest.mark.timeout(1800)
def test_atomic_sums_in_8_bits_raise_no_alarm(run, monkeypatch, checks):
    spec = replace(run.spec, train=replace(run.spec.train, steps=checks + 1, accumulate=1))
    torch.manual_seed(1)
    atomic_sums.add_noise(monkeypatch)
    trainer = watched(Run(spec, run.base, run.data), monkeypatch, base_dtype="int8")
    trainer.run_slice(checks)
    print(trainer.card)
    assert (trainer.card.checks, trainer.card.unconfirmed) == (checks, 0)
    assert trainer.card.noise > 0

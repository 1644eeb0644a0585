"""The accountant, and the budget across crashes, restored checkpoints and later runs."""

import shutil

import numpy as np
import pytest
import scipy.optimize
import scipy.signal
import torch
from scipy.stats import norm

from gossamer.common.system import files
from gossamer.training.privacy.accountant import NoisySteps, epsilon_of
from gossamer.training.privacy.budget import delta_for
from gossamer.training.privacy.ledger import Ledger, LedgerError
from gossamer.training.spec.run_spec import run_id
from tests.training.private_runs import RECORDS

MESH = 1e-3


def independent_epsilon(history, delta):
    """Convolve the privacy losses log(P / Q) of the steps, where Q = N(0, s²) and P = (1 - q) Q + q N(1, s²)."""
    total, lowest = np.ones(1), 0
    for noise, rate, steps in history:
        x, dx = np.linspace(-9 * noise, 1 + 9 * noise, 400_001, retstep=True)
        q = norm.pdf(x, 0, noise)
        p = (1 - rate) * q + rate * norm.pdf(x, 1, noise)
        cells = np.round(np.log(p / q) / MESH).astype(int)
        masses = np.bincount(cells - cells.min(), p * dx)
        for _ in range(steps):
            total, lowest = scipy.signal.fftconvolve(total, masses), lowest + cells.min()
            total = total[: round(100 / MESH) - lowest]
    losses = (lowest + np.arange(len(total))) * MESH

    def excess(epsilon):
        above = losses > epsilon
        return np.sum(total[above] * -np.expm1(epsilon - losses[above])) - delta

    return scipy.optimize.brentq(excess, 0, 60)


@pytest.mark.parametrize(
    "history", [[(0.76, 0.095, 32)], [(1.1, 0.02, 200)], [(4.0, 1.0, 10)], [(0.9, 0.1, 20), (2.0, 0.3, 15)]]
)
def test_epsilon_matches_an_independent_computation(history):
    reported = epsilon_of(tuple(NoisySteps(*each) for each in history), 1e-5)
    assert 0 < reported - independent_epsilon(history, 1e-5) < 0.02


def charged(member, *runs):
    ledger = Ledger(member / "privacy")
    return [
        (each.noise, each.rate, each.steps)
        for run in runs
        for each in ledger.account(run_id(run.spec)).charges
    ]


def test_a_whole_run_spends_its_epsilon_and_then_takes_no_step(run, tmp_path):
    trainer = run.trainer(tmp_path)
    assert (trainer.privacy.epsilon, trainer.privacy.is_exhausted) == (0, False)
    assert trainer.run_slice(100).steps == 10
    weights = trainer.read().clone()
    assert (trainer.run_slice(1).steps, trainer.has_data()) == (0, False)
    assert torch.equal(trainer.read(), weights)
    assert (
        7.9
        < independent_epsilon(charged(tmp_path, run), trainer.privacy.delta)
        < trainer.privacy.epsilon
        <= 8
    )


def test_the_reported_epsilon_covers_the_steps_between_two_computations(run, tmp_path):
    run = run.with_values("train", steps=100)
    trainer = run.trainer(tmp_path)
    trainer.run_slice(2)
    assert independent_epsilon(charged(tmp_path, run), 1e-5) < trainer.privacy.epsilon < 4


def test_a_step_that_cannot_be_recorded_does_not_change_the_weights(run, tmp_path, monkeypatch):
    def fail(*_):
        raise OSError(28, "No space left on device")

    trainer = run.trainer(tmp_path)
    before = trainer.read().clone()
    monkeypatch.setattr(files, "sync", fail)
    with pytest.raises(LedgerError, match="No space"):
        trainer.run_slice(1)
    assert torch.equal(trainer.read(), before)


def test_neither_a_crash_nor_an_older_checkpoint_refunds_steps(run, tmp_path):
    first = run.trainer(tmp_path)
    first.run_slice(2)
    checkpoint = first.save()
    first.run_slice(3)
    first.load(checkpoint)
    first.run_slice(1)
    second = run.trainer(tmp_path)
    second.load(checkpoint)
    assert (second.step, second.privacy.steps, second.privacy.epsilon) == (2, 6, first.privacy.epsilon)
    assert second.run_slice(100).steps == 4
    assert [steps for *_, steps in charged(tmp_path, run)] == [10]


@pytest.mark.parametrize(
    "records",
    [RECORDS[::-1], [*RECORDS, "a new record"], RECORDS[:50]],
    ids=["reordered", "extended", "subset"],
)
def test_a_later_run_on_the_same_records_has_no_new_budget(run, tmp_path, records):
    run.trainer(tmp_path).run_slice(10)
    later = run.with_values("train", steps=5).trainer(tmp_path, records)
    assert later.privacy.is_exhausted
    assert later.privacy.epsilon > 7.9
    assert later.run_slice(1).steps == 0


def test_other_records_have_a_budget_of_their_own(run, tmp_path):
    run.trainer(tmp_path).run_slice(10)
    later = run.with_values("train", steps=5).trainer(tmp_path, [f"other {each}" for each in RECORDS])
    assert (later.privacy.epsilon, later.run_slice(100).steps) == (0, 5)


def test_only_the_member_can_raise_its_limit(run, tmp_path):
    run.trainer(tmp_path).run_slice(10)
    laxer = run.with_values("privacy", epsilon=12.0)
    assert laxer.trainer(tmp_path).privacy.is_exhausted
    assert laxer.trainer(tmp_path, limit=8.0).privacy.is_exhausted
    trainer = laxer.trainer(tmp_path, limit=12.0)
    assert trainer.run_slice(100).steps == 10
    assert 11.8 < independent_epsilon(charged(tmp_path, run, laxer), 1e-5) < trainer.privacy.epsilon <= 12


@pytest.mark.parametrize(("limit", "expected"), [(3.0, 3), (20.0, 8)])
def test_the_stricter_of_the_two_limits_applies_even_after_a_restart_without_it(
    run, tmp_path, limit, expected
):
    run.trainer(tmp_path, limit=limit).run_slice(4)
    trainer = run.trainer(tmp_path)
    trainer.run_slice(100)
    assert (
        expected - 0.1
        < independent_epsilon(charged(tmp_path, run), 1e-5)
        <= trainer.privacy.epsilon_max
        == expected
    )


def test_a_limit_that_is_lowered_during_a_run_raises_the_noise_of_the_rest(run, tmp_path):
    run.trainer(tmp_path).run_slice(1)
    run.trainer(tmp_path, limit=6.0).run_slice(100)
    before, after = charged(tmp_path, run)
    assert (before[2], after[2]) == (1, 9)
    assert after[0] > before[0]
    assert independent_epsilon([before, after], 1e-5) <= 6


@pytest.mark.parametrize(
    ("pattern", "damage"),
    [
        ("*.json", lambda file: file.write_bytes(file.read_bytes()[:-9])),
        ("*.records", lambda file: file.write_bytes(file.read_bytes()[:-8])),
        ("*.records", lambda file: shutil.move(file, file.with_suffix(".moved"))),
    ],
)
def test_a_damaged_ledger_stops_training(run, tmp_path, pattern, damage):
    run.trainer(tmp_path).run_slice(1)
    damage(next((tmp_path / "privacy").glob(pattern)))
    with pytest.raises(LedgerError):
        run.with_values("train", steps=5).trainer(tmp_path)


@pytest.mark.parametrize(("records", "delta"), [(1, 1e-5), (10_000, 1e-5), (11_000, 1e-6), (2_000_000, 1e-8)])
def test_delta_is_far_below_one_over_the_records(records, delta):
    assert delta_for(records) == delta

"""The interval of a win rate, in simulated votes."""

import numpy as np
import pytest

from gossamer.cli.ballot.win_rate import Score, win_rate
from gossamer.node.result.votes import elo_of


def values(rng, voters, questions, lead, is_first):
    """Voters differ in their taste, in the gap that they call a tie, and in how much they favor the first answer."""
    taste, strictness, leaning = (
        rng.normal(0, 0.5, voters),
        rng.uniform(0, 1.2, voters),
        rng.normal(0.3, 0.3, voters),
    )
    gaps = lead + taste[:, None] + rng.normal(0, 0.8, questions) + rng.normal(0, 1, is_first.shape)
    gaps += leaning[:, None] * np.where(is_first, 1, -1)
    return 0.5 + 0.5 * np.sign(gaps) * (abs(gaps) > strictness[:, None])


def coverage(voters, questions, lead, seed, trials):
    """Voters stop after unequal numbers of questions."""
    rng = np.random.default_rng(seed)
    truth = np.mean([values(rng, 500, 500, lead, rng.random((500, 500)) < 0.5).mean() for _ in range(60)])
    covered = []
    for _ in range(trials):
        table = values(rng, voters, questions, lead, is_first := rng.random((voters, questions)) < 0.5)
        starts, counts = rng.integers(questions, size=voters), rng.integers(5, questions + 1, size=voters)
        cells = [
            (voter, (starts[voter] + at) % questions)
            for voter in range(voters)
            for at in range(counts[voter])
        ]
        rate = win_rate([Score(*cell, bool(is_first[cell]), float(table[cell])) for cell in cells])
        covered.append(rate.low <= truth <= rate.high)
    return np.mean(covered)


@pytest.mark.sweep
@pytest.mark.parametrize(("voters", "questions", "lead"), [(10, 20, 0.4), (30, 30, 0.0), (6, 60, 0.8)])
def test_the_interval_covers_the_true_rate(voters, questions, lead):
    assert 0.93 <= coverage(voters, questions, lead, seed=170, trials=1500) <= 0.97


@pytest.mark.parametrize("seed", range(20))
def test_a_preference_for_one_side_gives_no_winner(seed):
    is_first = np.random.default_rng(seed).random((12, 15)) < 0.5
    rate = win_rate([Score(*cell, bool(side), float(side)) for cell, side in np.ndenumerate(is_first)])
    assert rate.low < rate.rate == 0.5 < rate.high
    assert rate.text.endswith("no winner")


def test_three_unanimous_voters_prove_nothing_but_twelve_do():
    few, many = (
        win_rate([Score(voter, at, bool(at % 2), 1.0) for voter in range(count) for at in range(40)])
        for count in (3, 12)
    )
    assert (few.low < 0.5 < many.low, few.high, many.rate) == (True, 1, 1)
    assert many.text == "100.0% (75.8 to 100.0), better"


def test_elo_is_the_usual_scale():
    assert [round(elo_of(each)) for each in (0.5, 10 / 11, 0.36)] == [0, 400, -100]

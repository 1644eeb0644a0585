"""Estimates a win rate from votes that share voters and questions. No I/O.

The rate is the mean of those with the model shown first and shown second, so a preference for one side cancels. Its
variance is that between voters plus that between questions, less that of single votes, which both contain. The interval
is Wilson's, for as many independent votes as would have that variance, with Satterthwaite's degrees of freedom.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable, Sequence
from typing import NamedTuple

from gossamer.node.result.comparison import t_quantile
from gossamer.node.result.votes import WinRate

VOTERS_MIN, QUESTIONS_MIN, VOTES_MIN = 3, 5, 15


class Score(NamedTuple):
    voter: Hashable
    question: int
    is_shown_first: bool
    value: float
    """1 if the model won, 0 if it lost, and otherwise 0.5."""


def win_rate(scores: Sequence[Score]) -> WinRate | None:
    """Return None if there are too few."""
    voters, questions = Counter(each.voter for each in scores), Counter(each.question for each in scores)
    sides = Counter(each.is_shown_first for each in scores)
    if (
        len(voters) < VOTERS_MIN
        or len(questions) < QUESTIONS_MIN
        or len(scores) < VOTES_MIN
        or len(sides) < 2
    ):
        return None
    means = {
        side: sum(each.value for each in scores if each.is_shown_first == side) / sides[side]
        for side in sides
    }
    errors = [(each.value - means[each.is_shown_first]) / (2 * sides[each.is_shown_first]) for each in scores]
    shared = [
        _between((each.voter for each in scores), errors),
        _between((each.question for each in scores), errors),
    ]
    rate, (single, _) = sum(means.values()) / 2, _between(range(len(scores)), errors)
    if not single:  # Unanimous votes show no variance, so count each voter or question only once.
        return _wilson(rate, min(len(voters), len(questions)), t_quantile(math.inf))
    variance = max(single, sum(each for each, _ in shared) - single)
    freedom = variance**2 / (sum(each**2 / free for each, free in shared) or math.inf)
    return _wilson(
        rate, rate * (1 - rate) / variance, t_quantile(max(freedom, min(free for _, free in shared)))
    )


def _between(groups: Iterable[Hashable], errors: Sequence[float]) -> tuple[float, float]:
    """Return the variance of the rate if only the groups are independent, and its degrees of freedom."""
    members: dict[Hashable, list[float]] = defaultdict(list)
    for group, error in zip(groups, errors, strict=True):
        members[group].append(error)
    variance = sum(sum(each) ** 2 / (1 - len(each) / len(errors)) for each in members.values())
    return variance, max(1.0, len(errors) ** 2 / sum(len(each) ** 2 for each in members.values()) - 1)


def _wilson(rate: float, count: float, quantile: float) -> WinRate:
    pull = quantile**2 / count
    middle, half = rate + pull / 2, math.sqrt(pull * rate * (1 - rate) + pull**2 / 4)
    low, high = (round((middle + sign * half) / (1 + pull), 12) for sign in (-1, 1))
    return WinRate(rate, max(0.0, low), min(1.0, high))

"""The peak learning rate with which a pretraining run continues.

Raising the rate again undoes some of what its decay has gained, and a short run cannot make up for that.
"""

from __future__ import annotations

import trio
from msgspec.structs import replace

from gossamer.node.history.run_history import read_history
from gossamer.node.home.disk import LocalDisk
from gossamer.node.home.folder import Home
from gossamer.node.runs.past_runs import PastRun, continued_run
from gossamer.training.spec.pretraining import is_pretraining
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import with_learning_rate


def rate_share(tokens: int, earlier_tokens: int) -> float:
    """Return the share of the first run's peak: where one linear decay over all the tokens would be by now."""
    return tokens / (earlier_tokens + tokens)


def with_continued_rate(spec: RunSpec, home: Home, past: PastRun) -> RunSpec:
    """Return ``spec``, which continues ``past``, with a rate that suits its length. Fine-tunes keep their rate."""
    if not (is_pretraining(past.spec) and is_pretraining(spec)):
        return spec
    runs = _lineage(home, past)
    share = rate_share(spec.train.steps * spec.step_tokens, sum(_trained_tokens(home, run) for run in runs))
    rate = runs[-1].spec.optimizer.learning_rate * share
    return replace(spec, optimizer=with_learning_rate(spec.optimizer, float(f"{rate:.2g}")))


def _lineage(home: Home, past: PastRun) -> list[PastRun]:
    """Return ``past`` and the runs in ``home`` that led to it, the latest first."""
    runs = [past]
    while (earlier := continued_run(home, runs[-1].spec)) and all(earlier.id != run.id for run in runs):
        runs.append(earlier)
    return runs


def _trained_tokens(home: Home, run: PastRun) -> int:
    """Return how much of its planned length ``run`` has trained. Members divide that length if the data is shared."""
    history = trio.run(read_history, LocalDisk(home.run_folder(run.id)))
    counts = [member.tokens or 0 for member in history.members.values()]
    reported = sum(counts) if run.spec.shared_data else max(counts, default=0)
    step_tokens = run.spec.step_tokens
    return min(max(reported, run.own_step * step_tokens), run.spec.train.steps * step_tokens)

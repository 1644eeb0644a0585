"""A swarm's rival: its fastest member alone, with the same spec, at its best learning rate and batch size.

The search runs on the first seed at the spec's length, and ends at a rate whose neighbors are both no better.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

from benchmarks.quality.trials import with_overrides
from benchmarks.quality.worth.rows import Row
from benchmarks.quality.worth.store import Outcome, Trials, trial_key
from benchmarks.quality.worth.workloads import Workload, miniature, miniature_spec, task_of, trainer_of
from benchmarks.stored_results import probe_digest
from gossamer.netsim.run.worth import descend, with_learning_rate
from gossamer.training.spec.run_spec import RunSpec

RATE_GRID = range(-10, 11)
"""As powers of the square root of 2 times the default rate."""
BATCH_GRID = range(4)
"""As powers of 2 times a member's batch, which is the smallest that keeps a machine busy."""
SHORTER, LONGER = (0.7, 0.35), (1.4, 2.0, 4.0, 8.0)
SWEEP_SEED = 1


@dataclass(frozen=True, slots=True, order=True)
class Setting:
    length: float = 1.0
    """The tokens, as a multiple of those that the spec gives one machine."""
    batch_index: int = 0
    rate_index: int = 0

    @property
    def rate_factor(self) -> float:
        return float(2 ** (self.rate_index / 2))

    def apply(self, spec: RunSpec) -> RunSpec:
        steps = round(self.length * spec.train.steps / (1 << self.batch_index))
        sizes = [f"train.steps={steps}", f"train.batch={spec.train.batch << self.batch_index}"]
        return with_learning_rate(
            with_overrides(spec, sizes), self.rate_factor * spec.optimizer.learning_rate
        )


class Rival:
    """Runs the trials that it needs. Rows with the same spec share them."""

    def __init__(self, row: Row, trials: Trials) -> None:
        self._row = row
        self._trials = trials
        self.tried: dict[Setting, dict[int, float]] = {}
        """The loss of each seed."""

    def tuned(self) -> Setting:
        best = self._with_best_rate(Setting())
        batch = self._best(lambda index: replace(best, batch_index=index), 0, BATCH_GRID)
        return self._with_best_rate(batch)

    def curve(self, seed: int, around: float) -> dict[float, float]:
        """Return the loss by duration in seconds, with enough runs to enclose the loss ``around``.

        Other lengths than the spec's run only with the first seed, and are shifted by the difference between the seeds.
        """
        best = self.tuned()
        losses = {1.0: self.loss(best, seed)}
        shift = losses[1.0] - self.loss(best)
        # One machine gains little from a second epoch, which would inflate the worth.
        longer = () if self._row.workload.conversations else LONGER
        for length in SHORTER if around > losses[1.0] else longer:
            losses[length] = self.loss(replace(best, length=length)) + shift
            if min(losses.values()) <= around <= max(losses.values()):
                break
        return {length * self._row.alone_s: loss for length, loss in losses.items()}

    def loss(self, setting: Setting, seed: int = SWEEP_SEED) -> float:
        workload, spec = self._row.workload, setting.apply(self._row.spec(seed))
        probed = miniature_spec(workload, self._row.spec(SWEEP_SEED))
        key = trial_key(workload, spec, probe_digest(_probe, miniature(workload), probed))
        description = f"{self._row.workload.title}, alone, {setting}, seed {seed}"
        loss = self._trials.outcome(key, description, partial(_train, workload, spec)).loss
        self.tried.setdefault(setting, {})[seed] = loss
        return loss

    def _with_best_rate(self, start: Setting) -> Setting:
        best = self._best(lambda index: replace(start, rate_index=index), start.rate_index, RATE_GRID)
        if best.rate_index in (RATE_GRID[0], RATE_GRID[-1]):
            raise RuntimeError(f"{self._row.workload.title}: the best rate is at the edge of RATE_GRID")
        return best

    def _best(self, setting_at: Callable[[int], Setting], start: int, grid: range) -> Setting:
        return setting_at(descend(lambda index: self.loss(setting_at(index)), start, grid))


def _probe(tiny: Workload, spec: RunSpec) -> float:
    return _train(tiny, spec).loss


def _train(workload: Workload, spec: RunSpec) -> Outcome:
    trainer = trainer_of(workload, spec, task_of(workload, spec, seed=b"%d" % spec.seed))
    trainer.run_slice(spec.train.steps)
    return Outcome(loss=trainer.evaluate())

"""Compares the planner's estimate of a pretraining step with a trace of its operators.

python -m benchmarks.throughput.pretraining_estimate
"""

from dataclasses import dataclass
from typing import Any
from unittest import mock

from msgspec.structs import replace

from benchmarks.memory import cards
from benchmarks.memory.fake_trace import traced_peak
from benchmarks.memory.models import workload_for
from benchmarks.throughput.roofline import RTX_4090, Roofline
from gossamer.node.estimates.cards import Card
from gossamer.node.gpu_report.synthetic import pretraining_spec
from gossamer.training.inner import muon
from gossamer.training.inner.planner import plan_memory
from gossamer.training.inner.step_cost import ATTENDED_SHARE, step_cost
from gossamer.training.inner.workload import Workload
from gossamer.training.models.sized_model import shape_for
from gossamer.training.spec.run_spec import RunSpec

README_SIZE, SMOLLM2_TOKENS = 360_000_000, 49_152


@dataclass(frozen=True, slots=True)
class SizedRun:
    config: dict[str, Any]
    spec: RunSpec

    @classmethod
    def of(cls, size: int = README_SIZE, tokens: int = SMOLLM2_TOKENS) -> SizedRun:
        shape = shape_for(size, tokens)
        return cls(shape.config(), pretraining_spec(shape))

    @property
    def work(self) -> Workload:
        return workload_for(self.config, self.spec)


def estimate_over_trace(run: SizedRun, card: Card) -> float:
    """Return the ratio of the two speeds for an eager step of one batch."""
    run = SizedRun(run.config, replace(run.spec, train=replace(run.spec.train, accumulate=1)))
    work = run.work
    trace, plan = Roofline(card), plan_memory(cards.card(card.size_gb), work)
    with mock.patch.object(muon, "gpu_multiplies_bf16", return_value=True):
        traced_peak(run.config, run.spec, plan, trace)
    trace.seconds["attention"] *= ATTENDED_SHARE
    return sum(trace.seconds.values()) / step_cost(work, plan, card.rates).total_s


if __name__ == "__main__":
    print(f"The estimate is {estimate_over_trace(SizedRun.of(), RTX_4090):.2f} times the traced speed")

"""The planner's estimates for teaching a language on common cards. It prints the table in docs/RESULTS.md.

python -m benchmarks.throughput.teaching_estimate
"""

from dataclasses import dataclass, replace

from benchmarks.memory import cards
from benchmarks.memory.models import MODELS, continued_pretraining_spec, workload_for
from benchmarks.throughput.roofline import RTX_3060, RTX_4090, Card
from gossamer.training.inner.memory.memory_estimate import memory_needed
from gossamer.training.inner.planner import Preferences, plan_memory
from gossamer.training.inner.step_cost import step_cost
from gossamer.training.models.formats.table import BaseSetting, label_of
from gossamer.training.replay.budget import AMPLE_TIME_SHARE, time_factor
from gossamer.training.spec.adapter_pretraining import USUAL_TOKENS


@dataclass(frozen=True, slots=True)
class Job:
    model: str
    card: Card
    size_gb: int
    base_precision: BaseSetting = "auto"


README_JOB = Job("Qwen3-8B", RTX_4090, 24)
JOBS = [
    README_JOB,
    replace(README_JOB, size_gb=16),
    replace(README_JOB, size_gb=12),
    replace(README_JOB, base_precision="4bit"),
    Job("Qwen3-4B", RTX_3060, 12),
]


class Estimate:
    def __init__(self, job: Job) -> None:
        config, machine = MODELS[job.model], replace(cards.card(job.size_gb), rates=job.card.rates)
        spec = continued_pretraining_spec(config)
        work = workload_for(config, spec)
        self.plan = plan_memory(machine, work, Preferences(base_precision=job.base_precision, compiles=True))
        self.cost = step_cost(work, self.plan, machine.rates, is_compiled=not self.plan.stream_from)
        self.tokens_per_s = self.cost.tokens / self.cost.total_s
        self.with_replay = self.tokens_per_s / time_factor(spec.replay_share, AMPLE_TIME_SHARE)
        self.days = USUAL_TOKENS / self.with_replay / 86_400
        self.gib = memory_needed(machine, work, self.plan) / cards.GIB
        self.checkpointed = self.plan.checkpointed_layers(len(work.layers))


def table() -> str:
    rows = [
        ["Model", "Card", "Frozen layers", "Checkpointed", "Memory", "Tokens/s", "With the replay", "Days"]
    ]
    for job in JOBS:
        found = Estimate(job)
        card = job.card.name + (f", limited to {job.size_gb} GB" if job.size_gb < job.card.size_gb else "")
        form = label_of(found.plan.base_dtype) + (", streamed" if found.plan.stream_from else "")
        speeds = (f"{round(each, -1):,.0f}" for each in (found.tokens_per_s, found.with_replay))
        rows.append(
            [
                job.model,
                card,
                form,
                str(found.checkpointed),
                f"{found.gib:.1f} GiB",
                *speeds,
                f"{found.days:.1f}",
            ]
        )
    lines = [f"| {' | '.join(row)} |\n" for row in rows]
    return "".join([lines[0], "|---" * len(rows[0]) + "|\n", *lines[1:]])


def main() -> None:
    cost = Estimate(README_JOB).cost
    shares = ", ".join(f"{kind} {seconds / cost.total_s:.0%}" for kind, seconds in cost.parts.items())
    print(f"{table()}\nThe first row's step: {shares}")


if __name__ == "__main__":
    main()

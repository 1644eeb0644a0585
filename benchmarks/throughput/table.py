"""Writes the manual's table of speeds and memory into docs/RESULTS.md, and what fits a card into docs/HARDWARE.md.

    python -m benchmarks.throughput.table

A computed row is the planner's estimate, with assumed rates in place of those that a node measures. To add a measured
row, run ``benchmarks.throughput.teaching`` on the card, and copy its figures into ``MEASURED``.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.memory import cards
from benchmarks.memory.models import MODELS, continued_pretraining_spec, spec_of, workload_for
from benchmarks.sim.experiments import as_markdown, replace_section
from benchmarks.throughput import headlines
from benchmarks.throughput.pretraining_estimate import SizedRun
from benchmarks.throughput.roofline import RTX_3060, RTX_4090
from gossamer.node.base.footprints import training_footprint
from gossamer.node.estimates.cards import Card
from gossamer.node.estimates.member_needs import MemberNeeds
from gossamer.node.planning.model_sizes import BASE_BYTES_PER_VALUE
from gossamer.training.devices.capabilities import DeviceCapabilities
from gossamer.training.devices.speed import Rates
from gossamer.training.inner.memory.memory_estimate import memory_needed
from gossamer.training.inner.memory.memory_plan import FitError, MemoryPlan
from gossamer.training.inner.planner import Preferences, plan_memory
from gossamer.training.inner.step_cost import step_cost
from gossamer.training.inner.workload import Workload
from gossamer.training.models.formats.table import BaseSetting, label_of
from gossamer.training.replay.budget import AMPLE_TIME_SHARE, time_factor
from gossamer.training.spec.adapter_pretraining import USUAL_TOKENS
from gossamer.training.spec.pretraining import TOKENS_PER_PARAMETER
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sizes import size_text

COMMAND = "python -m benchmarks.throughput.table"
DOCS = Path(__file__).parents[2] / "docs"
README = DOCS.with_name("README.md")
HEADER = ["Job", "Card", "Model", "GPU memory", "Tokens/s", "Time", "Basis"]
CARDS_GB = (6, 8, 12, 16, 24)
MACS_GB = (8, 16, 24, 32, 48, 64)
MAC_GPU_SHARE = 2 / 3
"""macOS lets the GPU use about this share of the memory."""
FINE_TUNING_TOKENS = 10_000_000


class Measured(NamedTuple):
    """Two steps of teaching Qwen3-8B, on an H200 whose memory was limited to ``limit_gib``."""

    form: str
    limit_gib: int
    peak_gib: float
    tokens_per_s: int
    slowest: int
    fastest: int

    def cells(self) -> list[str]:
        speed = f"{self.tokens_per_s:,} ({self.slowest:,} to {self.fastest:,})"
        card, basis = f"H200, {self.limit_gib} GiB", "**Measured**"
        return [card, self.form, f"{self.peak_gib:.1f} GiB", speed, "", basis]


OURS = Measured("8 bits, compiled, 34 layers checkpointed, no graphs", 15, 12.7, 3865, 3691, 4057)
FASTEST_OTHER = Measured("**Unsloth**, 8 bits", 23, 22.0, 5211, 4471, 6245)
H200 = Rates(2 * 2048 * 12_288 * 4096 / 261e-6, 4.3e12, 21e-6, 20e9, {"int8": 261 / (193 + 15)})
"""Its measured rates, apart from that of the bus."""
MEASURED = (
    OURS,
    Measured("4 bits, 3 layers checkpointed", 23, 20.6, 2942, 2917, 2968),
    FASTEST_OTHER,
    Measured("**Unsloth**, 4 bits", 23, 20.0, 4814, 4532, 5133),
)


@dataclass(frozen=True)
class Job:
    name: str
    config: dict[str, Any]
    spec: RunSpec
    tokens: int

    @classmethod
    def teaching(cls, model: str) -> Job:
        return cls(f"Teach {model}", MODELS[model], continued_pretraining_spec(MODELS[model]), USUAL_TOKENS)

    @classmethod
    def pretraining(cls, size: int) -> Job:
        run = SizedRun.of(size)
        return cls(f"Pretrain {size_text(size)}", run.config, run.spec, TOKENS_PER_PARAMETER * size)

    @cached_property
    def work(self) -> Workload:
        return workload_for(self.config, self.spec)

    @property
    def smallest_card_gb(self) -> int:
        """The smallest that holds the model without streaming or 4 bits."""
        return next(gb for gb in CARDS_GB if self._is_held_by(cards.card(gb)))

    def _is_held_by(self, machine: DeviceCapabilities) -> bool:
        try:
            plan = plan_memory(machine, self.work)
        except FitError:
            return False
        return not plan.stream_from and plan.base_dtype != "nf4"

    def description(self) -> str:
        plan = plan_memory(cards.card(self.smallest_card_gb), self.work)
        footprint = training_footprint(self.spec, self.work, "cuda", plan)
        needs = MemberNeeds.of(self.spec, footprint, BASE_BYTES_PER_VALUE * self.work.parameters)
        mac = next(gb for gb in MACS_GB if self._is_held_by(_mac(gb)))
        return (
            f"**{self.name}**, {size_text(self.tokens)} tokens<br>A card of {self.smallest_card_gb} GB and"
            f" {needs.ram / cards.GIB:.0f} GiB of RAM, or a Mac of {mac} GB<br>"
            f"{needs.disk / cards.GIB:.0f} GiB of disk, {needs.download / 1e9:.1f} GB to join"
        )


@dataclass(frozen=True)
class Estimate:
    job: Job
    card: Card = RTX_4090
    limit_gb: int = 0
    base_precision: BaseSetting = "auto"
    compiles: bool = True

    @property
    def _machine(self) -> DeviceCapabilities:
        return replace(self.card, size_gb=self.limit_gb or self.card.size_gb).machine

    @cached_property
    def _plan(self) -> MemoryPlan:
        wishes = Preferences(base_precision=self.base_precision, compiles=self.compiles)
        return plan_memory(self._machine, self.job.work, wishes)

    @property
    def _is_compiled(self) -> bool:
        return self.compiles and not self._plan.stream_from

    @property
    def tokens_per_s(self) -> float:
        cost = step_cost(self.job.work, self._plan, self.card.rates, is_compiled=self._is_compiled)
        return cost.tokens / cost.total_s

    @property
    def duration_s(self) -> float:
        """It includes the replay."""
        return time_factor(self.job.spec.replay_share, AMPLE_TIME_SHARE) * self.job.tokens / self.tokens_per_s

    @property
    def duration_text(self) -> str:
        hours = self.duration_s / 3600
        if hours < 1.5:
            return f"{60 * hours:.0f} minutes"
        return f"{hours:.0f} hours" if hours < 72 else f"{hours / 24:.1f} days"

    def cells(self) -> list[str]:
        plan, work = self._plan, self.job.work
        checkpointed = 0 if plan.stream_from else plan.checkpointed_layers(len(work.layers))
        form = [label_of(plan.base_dtype) if work.frozen else "All weights"] + ["streamed"] * bool(
            plan.stream_from
        )
        form += ["compiled"] * self._is_compiled + [f"{checkpointed} layers checkpointed"] * bool(
            checkpointed
        )
        return [
            self.card.name + (f", {self.limit_gb} GB" if self.limit_gb else ""),
            ", ".join(form),
            f"{memory_needed(self._machine, work, plan) / cards.GIB:.1f} GiB",
            f"{float(f'{self.tokens_per_s:.3g}'):,.0f}",
            self.duration_text,
            "Computed",
        ]


TEACHING = Estimate(Job.teaching("Qwen3-8B"))
PRETRAINING = Estimate(Job.pretraining(360_000_000))
"""The two jobs of the README."""


def estimate_for_h200() -> float:
    """Return the tokens per second that the estimate gives for the plan of ``OURS``, which had no graphs."""
    plan = MemoryPlan("int8", "bf16", 1, True, has_frozen_base=True, stored_layers=2, state_on_host=True)
    cost = step_cost(TEACHING.job.work, plan, H200, is_compiled=True)
    return cost.tokens / cost.total_s


def _groups() -> Iterator[tuple[Job, Sequence[Estimate | Measured]]]:
    smaller = [replace(TEACHING, limit_gb=gb) for gb in (16, 12)]
    yield TEACHING.job, [*MEASURED, TEACHING, *smaller, replace(TEACHING, base_precision="4bit")]
    job = Job.teaching("Qwen3-4B")
    yield job, [Estimate(job, RTX_3060)]
    job = Job("Fine-tune Qwen3-8B", MODELS["Qwen3-8B"], spec_of(whitened=True), FINE_TUNING_TOKENS)
    yield job, [Estimate(job, compiles=False)]
    job = Job.pretraining(135_000_000)
    yield job, [Estimate(job), Estimate(job, RTX_3060)]
    yield (
        PRETRAINING.job,
        [PRETRAINING, replace(PRETRAINING, compiles=False), replace(PRETRAINING, card=RTX_3060)],
    )
    job = Job.pretraining(1_000_000_000)
    yield job, [Estimate(job)]


def _mac(size_gb: int) -> DeviceCapabilities:
    usable = int(MAC_GPU_SHARE * size_gb * cards.GIB)
    return DeviceCapabilities("mps", usable, fast_bf16=False, host_memory=usable)


def table() -> str:
    rows = [
        ["" if number else job.description(), *row.cells()]
        for job, group in _groups()
        for number, row in enumerate(group)
    ]
    return as_markdown([HEADER, *rows])


def updated_pages() -> dict[Path, str]:
    rival = FASTEST_OTHER.tokens_per_s
    sections = [
        (DOCS / "RESULTS.md", "speeds", table()),
        (DOCS / "HARDWARE.md", "cards", as_markdown(cards.rows())),
        (README, "evidence", headlines.evidence(OURS.tokens_per_s, rival, estimate_for_h200())),
        (README, "renting", headlines.renting(TEACHING.duration_s / 3600, USUAL_TOKENS / rival / 3600)),
    ]
    pages = {page: page.read_text("utf-8") for page, _, _ in sections}
    for page, name, part in sections:
        pages[page] = replace_section(pages[page], name, part, by=COMMAND)
    return pages


if __name__ == "__main__":
    for path, text in updated_pages().items():
        path.write_text(text, "utf-8")

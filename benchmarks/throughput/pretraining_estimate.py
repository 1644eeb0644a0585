"""The planner's estimates for pretraining on common machines. The manual's times all come from here.

    python -m benchmarks.throughput.pretraining_estimate

It prints the table in docs/PRETRAINING.md, and compares the estimate with a trace of the step's operators.
"""

import math
from dataclasses import dataclass
from typing import Any
from unittest import mock

from msgspec.structs import replace

from benchmarks.memory import cards
from benchmarks.memory.fake_trace import traced_peak
from benchmarks.memory.models import workload_for
from benchmarks.throughput.roofline import RTX_3060, RTX_4090, Card, Roofline
from gossamer.node.gpu_report.synthetic import pretraining_spec
from gossamer.node.home.config import NodeConfig
from gossamer.node.planning.model_sizes import member_needs
from gossamer.node.planning.request import TRAFFIC_BYTES
from gossamer.training.devices.capabilities import DeviceCapabilities
from gossamer.training.inner import muon
from gossamer.training.inner.memory.memory_plan import FitError
from gossamer.training.inner.planner import plan_memory
from gossamer.training.inner.step_cost import ATTENDED_SHARE, step_cost
from gossamer.training.inner.workload import Workload
from gossamer.training.models.sized_model import shape_for
from gossamer.training.spec.pretraining import TOKENS_PER_PARAMETER
from gossamer.training.spec.run_spec import SHARDED_READING_POWER, RunSpec
from gossamer.training.spec.sizes import size_text

README_SIZE, SMOLLM2_TOKENS = 360_000_000, 49_152
SIZES = (135_000_000, README_SIZE, 1_000_000_000)
CARDS_GB = (6, 8, 12, 16, 24)
MACS_GB = (8, 16, 24, 32, 48, 64)
MAC_GPU_SHARE = 2 / 3
"""macOS lets the GPU use about this share of the memory."""
UPLINK_BYTES_PER_S = 20e6 / 8
"""The home connection that the other benchmarks assume too."""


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


def tokens_per_s(card: Card = RTX_4090, size: int = README_SIZE, *, is_compiled: bool = True) -> float:
    return estimated_speed(SizedRun.of(size).work, card, is_compiled=is_compiled)


def estimated_speed(work: Workload, card: Card, *, is_compiled: bool) -> float:
    """Return the planner's tokens per second, with assumed rates in place of those that it would measure."""
    cost = step_cost(work, plan_memory(cards.card(card.size_gb), work), card.rates, is_compiled=is_compiled)
    return cost.tokens / cost.total_s


def estimate_over_trace(run: SizedRun, card: Card) -> float:
    """Return the ratio of the two speeds for an eager step of one batch."""
    run = SizedRun(run.config, replace(run.spec, train=replace(run.spec.train, accumulate=1)))
    work = run.work
    trace = Roofline(card)
    with mock.patch.object(muon, "gpu_multiplies_bf16", return_value=True):
        traced_peak(run.config, run.spec, plan_memory(cards.card(card.size_gb), work), trace)
    trace.seconds["attention"] *= ATTENDED_SHARE
    traced_speed = work.batch * work.context / sum(trace.seconds.values())
    return estimated_speed(work, card, is_compiled=False) / traced_speed


def duration_s(work: Workload, card: Card, *, is_compiled: bool = True, members: int = 1) -> float:
    """Return the time for the default length, which grows with the swarm."""
    tokens = TOKENS_PER_PARAMETER * work.parameters * math.pow(members, SHARDED_READING_POWER)
    return tokens / (members * estimated_speed(work, card, is_compiled=is_compiled))


def duration_text(work: Workload, card: Card, *, is_compiled: bool = True, members: int = 1) -> str:
    if not _fits(cards.card(card.size_gb), work):
        return "Does not fit"
    hours = duration_s(work, card, is_compiled=is_compiled, members=members) / 3600
    return f"{hours:.0f} hours" if hours < 72 else f"{hours / 24:.0f} days"


def _traffic_text(work: Workload, card: Card, members: int) -> str:
    """Return what a member sends if merges take their whole share of its uplink, or the whole budget of a month."""
    if not _fits(cards.card(card.size_gb), work):
        return "Does not fit"
    sent = NodeConfig().uplink_share * UPLINK_BYTES_PER_S * duration_s(work, card, members=members)
    return f"{round(min(sent, TRAFFIC_BYTES / 2) / 1e9, -1):.0f} GB"


def table() -> str:
    columns = [_column(size) for size in SIZES]
    lines = [f"| {label} | {' | '.join(column[label] for column in columns)} |\n" for label in columns[0]]
    return "".join([lines[0], "|---" * (1 + len(SIZES)) + "|\n", *lines[1:]])


def _column(size: int) -> dict[str, str]:
    run = SizedRun.of(size)
    work = run.work
    needs = member_needs(run.spec, work, for_gpus=True)
    return {
        "`--size`": size_text(size),
        "Smallest card": next(f"{gb} GB" for gb in CARDS_GB if _fits(cards.card(gb), work)),
        "RAM beside the card": f"{needs.ram / cards.GIB:.0f} GiB",
        "Smallest Mac": next(f"{gb} GB" for gb in MACS_GB if _fits(_mac(gb), work)),
        "Disk": f"{needs.disk / cards.GIB:.0f} GiB",
        "Tokens for one machine": size_text(TOKENS_PER_PARAMETER * size),
        "Time on one RTX 4090": duration_text(work, RTX_4090),
        "The same without [compilation](HARDWARE.md#compilation)": duration_text(
            work, RTX_4090, is_compiled=False
        ),
        "Time on four RTX 4090s": duration_text(work, RTX_4090, members=4),
        "Time on one RTX 3060": duration_text(work, RTX_3060),
        "Time on four RTX 3060s": duration_text(work, RTX_3060, members=4),
        "Traffic with four RTX 4090s, up to": _traffic_text(work, RTX_4090, members=4),
        "Traffic with four RTX 3060s, up to": _traffic_text(work, RTX_3060, members=4),
        "Download to join": f"{needs.download / 1e9:.1f} GB",
        "Time to download it from one member": f"{needs.download / UPLINK_BYTES_PER_S / 60:.0f} minutes",
    }


def _mac(size_gb: int) -> DeviceCapabilities:
    usable = int(MAC_GPU_SHARE * size_gb * cards.GIB)
    return DeviceCapabilities("mps", usable, fast_bf16=False, host_memory=usable)


def _fits(machine: DeviceCapabilities, work: Workload) -> bool:
    try:
        plan_memory(machine, work)
    except FitError:
        return False
    return True


def main() -> None:
    print(table())
    print(
        f"{size_text(README_SIZE)} on an {RTX_4090.name}: {tokens_per_s():,.0f} tokens/s compiled,"
        f" {tokens_per_s(is_compiled=False):,.0f} eager;"
        f" the eager estimate is {estimate_over_trace(SizedRun.of(), RTX_4090):.2f} times the traced speed"
    )


if __name__ == "__main__":
    main()

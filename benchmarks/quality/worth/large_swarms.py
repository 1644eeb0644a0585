"""Measure what more members add, with production nodes in the simulator.

    python -m benchmarks.quality.worth.large_swarms scratch 1x768 1x1536 1x3072 4x768 16x768 [--seeds 1 2]

Each trial is MEMBERSxSTEPS, optionally followed by a factor on the learning rate, as in 1x768@0.7. Worths compare with
the best single machine of each length among the trials. A step takes 1 s on links of 20 Mbit/s, so merges arrive within
a few steps, and are as frequent in a large swarm as in a small one.

The two "own" workloads train with AdamW at a constant rate, and merge as a run of gossamer.Swarm does.
"""

from __future__ import annotations

import argparse
import importlib.metadata
import re
import statistics
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial

import msgspec

from benchmarks.quality.lockstep import with_overrides
from benchmarks.quality.worth import swarms
from benchmarks.quality.worth.__main__ import set_up_trials
from benchmarks.quality.worth.rows import Row
from benchmarks.quality.worth.store import Outcome, run_trial
from benchmarks.quality.worth.workloads import CODE_14M, SCRATCH
from gossamer.netsim.run.worth import with_learning_rate, worth_of
from gossamer.training.data.batches.corpus import Corpus
from gossamer.training.spec.defaults import custom_run
from gossamer.training.spec.models import CustomSpec, GptSpec
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import AdamWSpec
from gossamer.training.spec.tensor_table import TensorEntry, pack_table

NETWORKX = "3.6.1"


@cache
def networkx_sources() -> Corpus:
    """Return the code of one release of NetworkX. Unlike the standard library, it is the same on every machine."""
    package = importlib.metadata.distribution("networkx")
    if package.version != NETWORKX:
        sys.exit(f"this benchmark trains on the code of one release: pip install networkx=={NETWORKX}")
    files = sorted((file for file in package.files or () if file.suffix == ".py"), key=str)
    return Corpus.of([file.read_binary() for file in files])


SMALL_GPT = replace(SCRATCH, model=GptSpec(layers=2, width=48, heads=3, context=64), corpus=networkx_sources)
WORKLOADS = {"lora": CODE_14M, "scratch": SMALL_GPT, "own-lora": CODE_14M, "own-loop": SMALL_GPT}


@dataclass(frozen=True, slots=True)
class Trial:
    members: int
    steps: int
    rate_factor: float = 1.0

    @classmethod
    def parse(cls, text: str) -> Trial:
        if not (match := re.fullmatch(r"([1-9]\d*)x([1-9]\d*)(?:@([\d.]+))?", text)):
            raise ValueError(text)
        return cls(int(match[1]), int(match[2]), float(match[3] or 1))

    def __str__(self) -> str:
        return f"{self.members}x{self.steps}@{self.rate_factor:g}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("workload", choices=WORKLOADS)
    parser.add_argument("trials", type=Trial.parse, nargs="+")
    parser.add_argument("--every", type=int, default=32, help="steps between merges")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2])
    parser.add_argument(
        "--set", nargs="+", default=[], metavar="KEY=VALUE", help="spec keys to change, as TOML"
    )
    arguments = parser.parse_args()
    set_up_trials()
    changes = [f"exchange.every_steps={arguments.every}", *arguments.set]
    outcomes = {
        trial: [train(arguments.workload, trial, seed, changes) for seed in arguments.seeds]
        for trial in arguments.trials
    }
    print(report(outcomes))


def train(name: str, trial: Trial, seed: int, changes: Sequence[str]) -> Outcome:
    workload = replace(WORKLOADS[name], steps=trial.steps)
    row = Row(workload=workload, variant=str(trial), title="", speeds=(1.0,) * trial.members, step_s=1.0)
    spec = row.spec(seed)
    if name.startswith("own"):
        spec = _like_own_loop(spec)
    spec = with_learning_rate(with_overrides(spec, changes), trial.rate_factor * spec.optimizer.learning_rate)
    return run_trial("", f"{trial}, seed {seed}", partial(swarms.train, row, spec)).outcome


def _like_own_loop(spec: RunSpec) -> RunSpec:
    """The simulator runs no programs, so the built-in trainer stands in for one."""
    rate = 3e-4 if spec.lora else 3e-3
    model = CustomSpec(tensors=pack_table([TensorEntry("weight", (1,), "weight")]), parameters=1)
    optimizer = AdamWSpec(
        learning_rate=rate, warmup_steps=0, weight_decay=0.01, beta2=0.999, min_rate_fraction=1
    )
    return msgspec.structs.replace(spec, optimizer=optimizer, outer=custom_run("own", model).outer)


def report(outcomes: Mapping[Trial, Sequence[Outcome]]) -> str:
    losses = {trial: statistics.fmean(each.loss for each in runs) for trial, runs in outcomes.items()}
    alone: dict[float, float] = {}
    for trial, loss in losses.items():
        if trial.members == 1:
            alone[trial.steps] = min(loss, alone.get(trial.steps, loss))
    lines = []
    for trial, runs in outcomes.items():
        line = f"{trial}: {losses[trial]:.3f} ({', '.join(f'{each.loss:.3f}' for each in runs)})"
        if trial.members > 1 and len(alone) > 1:
            time_s = statistics.fmean(each.time_s for each in runs)
            line += f", worth {worth_of(losses[trial], time_s, alone).text(2)}"
        lines.append(line)
    return "\n".join(lines)


if __name__ == "__main__":
    main()

"""Measure how well a swarm fine-tunes a pretrained model, and write the tables to docs/QUALITY.md.

    python -m benchmarks.quality.fine_tuning [--tables NAME ...] [--seeds N] [--steps N] [--set KEY=VALUE ...]
        [--page FILE]

Four nodes train distilgpt2, with LoRA and in full, on a quarter each of the conversations from
``benchmarks.quality.python_questions``. They use Gossamer's trainer, codecs and outer optimizer in lockstep, without
a network, so traffic is computed from the size of the encoded pseudo-gradients and updates. The data-parallel baseline
is charged a ring all-reduce in fp32 per step: 8 d (N - 1) / N bytes for d trained parameters. Results are stored in
docs/quality/fine-tuning.jsonl (``benchmarks.stored_results``), so an interrupted run resumes.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any, Literal, NamedTuple, cast

import msgspec
import torch
import trio
from blake3 import blake3

from benchmarks.quality import python_questions
from benchmarks.quality.error_feedback import encode_with_feedback
from benchmarks.quality.lockstep import with_overrides
from benchmarks.quality.spec import shortened
from benchmarks.quality.untrained_model import TINY, model_folder
from benchmarks.sim.experiments import as_markdown, replace_section
from benchmarks.stored_results import ResultStore, StoredRow, probe_digest
from gossamer.node.model.base import pack_model, spec_based_on
from gossamer.node.model.hub import downloaded
from gossamer.training.data.corpus import DataLocation
from gossamer.training.data.windows import Batch
from gossamer.training.inner.tasks import Task, build_task
from gossamer.training.inner.trainer import Trainer
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.outer.averaging import weighted_average
from gossamer.training.outer.state import OuterState, outer_optimizer_of
from gossamer.training.spec.defaults import fine_tuning_run
from gossamer.training.spec.models import HuggingFaceSpec, LoraSpec
from gossamer.training.spec.run_spec import RunSpec, canonical_bytes, run_id

PAGE = Path("docs/QUALITY.md")
RESULTS_FILE = Path("docs/quality/fine-tuning.jsonl")
MODEL, PARAMETERS = "distilbert/distilgpt2", 81_912_576
NODES = 4
SIZE_OVERRIDES = ("model.context=128", "train.batch=1", "data.held_out_bytes=16384")
"""Keeps each trial down to minutes on a CPU."""
STEPS, PROBE_STEPS = 60, 12

TrainingMode = Literal["swarm", "data-parallel", "alone"]


@dataclass(frozen=True, slots=True)
class Method:
    """A table row: its name, its training mode, and its overrides of the spec."""

    name: str
    mode: TrainingMode
    changes: tuple[str, ...] = ()


DATA_PARALLEL = Method("data-parallel", "data-parallel")
DEFAULT_METHOD = Method("the default", "swarm")
ALONE = Method("one node alone", "alone")
TABLES = {
    "adapters": (
        DATA_PARALLEL,
        DEFAULT_METHOD,
        Method("the default, A frozen", "swarm", ("model.lora.freeze_a=true",)),
        ALONE,
    ),
    "whole-model": (DATA_PARALLEL, DEFAULT_METHOD, ALONE),
}


class TrialResult(NamedTuple):
    """The result of a trial. Losses are held-out, in nats per token."""

    before: float
    loss: float
    bytes_per_node: float
    parameters: int


class FineTuningRow(StoredRow, frozen=True, kw_only=True):
    table: str
    method: str
    seed: int
    before: float
    loss: float
    bytes_per_node: float
    parameters: int


def main() -> None:
    """Run the trials that are not stored yet, and update the page."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--tables", nargs="*", choices=TABLES, default=list(TABLES))
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--steps", type=int, default=STEPS)
    parser.add_argument("--threads", type=int, default=1)
    parser.add_argument("--set", nargs="*", default=[], metavar="KEY=VALUE", help="spec keys to change")
    parser.add_argument("--page", type=Path, default=PAGE)
    parser.add_argument("--kept", type=Path, default=RESULTS_FILE)
    arguments = parser.parse_args()
    torch.set_num_threads(arguments.threads)
    store = ResultStore(arguments.kept, FineTuningRow)
    for seed in range(1, arguments.seeds + 1):
        for table in arguments.tables:
            for method in TABLES[table]:
                spec = spec_of(table, method, seed, arguments.steps, arguments.set)
                if store.get(key_of(spec, method)) is None:
                    store.add(run_trial(table, method, spec))
    for table in arguments.tables:
        rows = {
            method.name: [
                stored_row
                for seed in range(1, arguments.seeds + 1)
                if (
                    stored_row := store.get(
                        key_of(spec_of(table, method, seed, arguments.steps, arguments.set), method)
                    )
                )
            ]
            for method in TABLES[table]
        }
        part = format_section(rows, arguments.steps)
        print(part, flush=True)
        page = arguments.page.read_text(encoding="utf-8")
        text = replace_section(page, f"fine-tuning-{table}", part, by="make fine-tuning")
        arguments.page.write_text(text, encoding="utf-8")


def spec_of(table: str, method: Method, seed: int, steps: int, changes: list[str]) -> RunSpec:
    """Return the default fine-tuning spec, scaled down for this benchmark."""
    model = HuggingFaceSpec(name=MODEL, lora=LoraSpec() if table == "adapters" else msgspec.UNSET)
    spec = fine_tuning_run(
        "fine-tuning", model=model, source="jsonl", parameters=PARAMETERS, accelerated=False
    )
    spec = with_overrides(spec, [*SIZE_OVERRIDES, f"train.steps={steps}", f"seed={seed}"])
    return with_overrides(with_overrides(spec, changes), list(method.changes))


def key_of(spec: RunSpec, method: Method) -> str:
    """Return the storage key: a hash of the trial and of the result of a miniature version of it."""
    small = shortened(spec, PROBE_STEPS, f"model.context={TINY.context}")
    hasher = blake3(method.mode.encode() + canonical_bytes(spec))
    return hasher.update(probe_digest(probe, small, method.mode)).hexdigest()


def probe(spec: RunSpec, mode: TrainingMode) -> TrialResult:
    """Run a trial with a tiny untrained model in place of the pretrained one."""
    return train(spec, mode, model_folder(TINY, spec.seed))


def train(spec: RunSpec, mode: TrainingMode, folder: Path) -> TrialResult:
    """Run a trial with the model in ``folder``."""
    return {"swarm": swarm, "data-parallel": data_parallel, "alone": alone}[mode](spec, folder)


def run_trial(table: str, method: Method, spec: RunSpec) -> FineTuningRow:
    """Run one trial and report it on stderr."""
    start_s = time.perf_counter()
    result = train(spec, method.mode, _downloaded())
    message = f"{table}: {method.name}, seed {spec.seed}: {result.before:.4f} -> {result.loss:.4f}"
    print(f"{message}, took {time.perf_counter() - start_s:.0f} s", file=sys.stderr, flush=True)
    key = key_of(spec, method)
    return FineTuningRow(key=key, table=table, method=method.name, seed=spec.seed, **result._asdict())


# --- nodes in lockstep ------------------------------------------------------------------------------------------------


def make_trainer(spec: RunSpec, task: Task) -> Trainer:
    return Trainer(spec, _questions(), run=run_id(spec), peer="", part=None, device="cpu", task=task)


def build_tasks(spec: RunSpec, folder: Path, count: int) -> list[Task]:
    """Build the tasks of the first ``count`` nodes, each with a quarter of the conversations."""
    pretrained = _packed(folder)
    resolved, run = trio.run(spec_based_on, spec, folder), run_id(spec)
    return [
        build_task(
            resolved,
            _questions(),
            part=(number, NODES),
            seed=run + bytes([number]),
            generator=torch.Generator(),
            device=torch.device("cpu"),
            pretrained=pretrained,
            folder=folder,
        )
        for number in range(1, count + 1)
    ]


class InterleavedTask:
    """A task that interleaves the batches of several tasks.

    With one gradient accumulation step per task, each optimizer step uses one batch from every task.
    """

    def __init__(self, tasks: list[Task]) -> None:
        self._tasks = tasks

    def __getattr__(self, name: str) -> Any:
        return getattr(self._tasks[0], name)

    def batch(self, number: int) -> Batch:
        return self._tasks[number % len(self._tasks)].batch(number // len(self._tasks))


def data_parallel(spec: RunSpec, folder: Path) -> TrialResult:
    """Train one model on the mean of the nodes' gradients at every step."""
    combined = cast(Task, InterleavedTask(build_tasks(spec, folder, NODES)))
    model = make_trainer(with_overrides(spec, [f"train.accumulate={NODES}"]), combined)
    before = model.evaluate()
    model.run_slice(spec.train.steps)
    size = model.layout.total
    return TrialResult(before, model.evaluate(), spec.train.steps * 8 * size * (NODES - 1) / NODES, size)


def alone(spec: RunSpec, folder: Path) -> TrialResult:
    """Train a single node on its quarter of the data."""
    model = make_trainer(spec, build_tasks(spec, folder, 1)[0])
    before = model.evaluate()
    model.run_slice(spec.train.steps)
    return TrialResult(before, model.evaluate(), 0.0, model.layout.total)


def swarm(spec: RunSpec, folder: Path) -> TrialResult:
    """Train the nodes with DiLoCo, merging on the spec's schedule."""
    nodes = [make_trainer(spec, task) for task in build_tasks(spec, folder, NODES)]
    updates, size, before = outer_optimizer_of(spec.outer), nodes[0].layout.total, nodes[0].evaluate()
    assert updates is not None, "the default run has an outer optimizer"
    state, residual = OuterState(nodes[0].read(), torch.zeros(size)), torch.zeros(size)
    sent, merged_tokens = 0, [0] * NODES
    for steps, progress in _rounds(spec):
        for node in nodes:
            node.run_slice(steps)
        encoded = [updates.codec.encode(state.global_weights - node.read()) for node in nodes]
        pseudo_gradients = [updates.codec.decode(data, size) for data in encoded]
        weights = [node.tokens - previous for node, previous in zip(nodes, merged_tokens, strict=True)]
        merged_tokens = [node.tokens for node in nodes]
        average = weighted_average(list(zip(pseudo_gradients, weights, strict=True)))
        merged = encode_with_feedback(updates.codec, average, residual)
        sent += len(encoded[0]) + len(merged.data)
        global_weights, residual = state.global_weights, merged.residual
        state = updates.apply(OuterState(global_weights, state.momentum, progress), merged.values)
        for node, delta in zip(nodes, pseudo_gradients, strict=True):
            node.write(state.global_weights + (node.read() - (global_weights - delta)))
    # Each node sends every peer one partition of its pseudo-gradient, and the sum of the partition that it owns.
    return TrialResult(before, nodes[0].evaluate(state.global_weights), sent * (NODES - 1) / NODES, size)


def _rounds(spec: RunSpec) -> Iterator[tuple[int, float]]:
    """Yield the number of steps before each merge, and the fraction of the run completed at that merge."""
    total, every = spec.train.steps, spec.exchange.every_steps
    for begin in range(0, total, every):
        steps = min(every, total - begin)
        yield steps, (begin + steps) / total


def _downloaded() -> Path:
    folder = downloaded(MODEL, None)
    if folder is None:
        trio.run(spec_based_on, spec_of("whole-model", DEFAULT_METHOD, 1, STEPS, []), None)
        folder = downloaded(MODEL, None)
    assert folder is not None
    return folder


@cache
def _packed(folder: Path) -> Pretrained:
    return trio.run(pack_model, folder, Pretrained.read(folder))


@cache
def _questions() -> DataLocation:
    version = blake3(msgspec.json.encode(python_questions.conversations())).hexdigest(length=8)
    folder = Path(tempfile.gettempdir()) / f"gossamer-questions-{version}"
    folder.mkdir(exist_ok=True)
    file = folder / "python.jsonl"
    if not file.exists():
        temporary = file.with_suffix(".new")
        python_questions.main(temporary)
        temporary.replace(file)
    return DataLocation(file, cache=folder / "tokens")


# --- the page ---------------------------------------------------------------------------------------------------------


def format_section(rows: dict[str, list[FineTuningRow]], steps: int) -> str:
    """Return the caption and the Markdown table, sorted by loss."""
    baseline_loss = statistics.fmean(outcome.loss for outcome in rows[DATA_PARALLEL.name])
    baseline_bytes = rows[DATA_PARALLEL.name][0].bytes_per_node
    before, parameters = rows[DATA_PARALLEL.name][0].before, rows[DATA_PARALLEL.name][0].parameters
    lines: list[list[Any]] = [
        [
            "method",
            "held-out loss",
            "% above data-parallel",
            "MB sent per node",
            "traffic reduction",
            "seeds",
        ]
    ]
    for name, outcomes in sorted(
        rows.items(), key=lambda row: statistics.fmean(outcome.loss for outcome in row[1])
    ):
        losses = [outcome.loss for outcome in outcomes]
        loss, sent = statistics.fmean(losses), outcomes[0].bytes_per_node
        lines.append(
            [
                name,
                f"{loss:.4f} ± {(max(losses) - min(losses)) / 2:.4f}",
                f"{100 * (loss / baseline_loss - 1):+.2f}",
                f"{sent / 1e6:.1f}",
                f"{baseline_bytes / sent:.0f} ×" if sent else "-",
                str(len(outcomes)),
            ]
        )
    about = f"{NODES} nodes, {steps} steps, {parameters:,} trained parameters."
    return f"{about} The loss before training is {before:.4f}.\n\n{as_markdown(lines)}"


if __name__ == "__main__":
    main()

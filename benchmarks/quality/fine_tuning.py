"""How well swarms fine-tune a pretrained model: writes the tables of that name in docs/QUALITY.md.

    python -m benchmarks.quality.fine_tuning [--tables NAME ...] [--seeds N] [--steps N] [--set KEY=VALUE ...]
        [--page FILE]

Four nodes train distilgpt2 on conversations about Python's standard library
(``benchmarks.quality.python_questions``), each on a quarter of them, with adapters and wholly. They are trainers
of the product in lockstep, merged by its codecs and outer step, without a network: what a merge sends is counted
from its encoded updates, as they are shared out among the nodes. Exact data-parallel training has its bytes from a
ring all-reduce in fp32, 8 d (N - 1) / N for d trained parameters at every step. Results are stored in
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
from benchmarks.quality.error_feedback import encode_with
from benchmarks.quality.lockstep import changed
from benchmarks.quality.spec import shortened
from benchmarks.quality.untrained_model import TINY, model_folder
from benchmarks.sim.experiments import as_markdown, replaced
from benchmarks.stored_results import KeptRow, KeptRows, probe_digest
from gossamer.node.model.base import pack_model, spec_based_on
from gossamer.node.model.hub import downloaded
from gossamer.training.data.corpus import DataPlace
from gossamer.training.data.windows import Batch
from gossamer.training.inner.tasks import Task, build_task
from gossamer.training.inner.trainer import Trainer
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.outer.averaging import weighted_average
from gossamer.training.outer.state import OuterState, updates_of
from gossamer.training.spec.defaults import fine_tuning_run
from gossamer.training.spec.models import HuggingFaceSpec, LoraSpec
from gossamer.training.spec.run_spec import RunSpec, canonical_bytes, run_id

PAGE = Path("docs/QUALITY.md")
KEPT = Path("docs/quality/fine-tuning.jsonl")
MODEL, PARAMETERS = "distilbert/distilgpt2", 81_912_576
NODES = 4
SIZE = ("model.context=128", "train.batch=1", "data.held_out_bytes=16384")
"""Of every trial, so that a processor does it in minutes."""
STEPS, PROBE_STEPS = 60, 12

How = Literal["swarm", "data-parallel", "alone"]


@dataclass(frozen=True, slots=True)
class Method:
    """A row: a name, how it is trained, and what it changes in the spec."""

    name: str
    how: How
    changes: tuple[str, ...] = ()


EXACT = Method("data-parallel", "data-parallel")
CHOSEN = Method("the default", "swarm")
ALONE = Method("one node alone", "alone")
TABLES = {
    "adapters": (
        EXACT,
        CHOSEN,
        Method("the default, A frozen", "swarm", ("model.lora.freeze_a=true",)),
        ALONE,
    ),
    "whole-model": (EXACT, CHOSEN, ALONE),
}


class Trained(NamedTuple):
    """What a trial came to; losses are held out, in nats per token."""

    before: float
    loss: float
    bytes_per_node: float
    parameters: int


class Outcome(KeptRow, frozen=True, kw_only=True):
    """A trial that is done."""

    table: str
    method: str
    seed: int
    before: float
    loss: float
    bytes_per_node: float
    parameters: int


def main() -> None:
    """Do what is missing and write the page."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--tables", nargs="*", choices=TABLES, default=list(TABLES))
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--steps", type=int, default=STEPS)
    parser.add_argument("--threads", type=int, default=1)
    parser.add_argument("--set", nargs="*", default=[], metavar="KEY=VALUE", help="spec keys to change")
    parser.add_argument("--page", type=Path, default=PAGE)
    parser.add_argument("--kept", type=Path, default=KEPT)
    arguments = parser.parse_args()
    torch.set_num_threads(arguments.threads)
    kept = KeptRows(arguments.kept, Outcome)
    for seed in range(1, arguments.seeds + 1):
        for table in arguments.tables:
            for method in TABLES[table]:
                spec = spec_of(table, method, seed, arguments.steps, arguments.set)
                if kept.get(key_of(spec, method)) is None:
                    kept.add(done(table, method, spec))
    for table in arguments.tables:
        rows = {
            method.name: [
                found
                for seed in range(1, arguments.seeds + 1)
                if (
                    found := kept.get(
                        key_of(spec_of(table, method, seed, arguments.steps, arguments.set), method)
                    )
                )
            ]
            for method in TABLES[table]
        }
        part = written(rows, arguments.steps)
        print(part, flush=True)
        page = arguments.page.read_text(encoding="utf-8")
        text = replaced(page, f"fine-tuning-{table}", part, by="make fine-tuning")
        arguments.page.write_text(text, encoding="utf-8")


def spec_of(table: str, method: Method, seed: int, steps: int, changes: list[str]) -> RunSpec:
    """The default run of a pretrained model, as small as these trials are."""
    model = HuggingFaceSpec(name=MODEL, lora=LoraSpec() if table == "adapters" else msgspec.UNSET)
    spec = fine_tuning_run(
        "fine-tuning", model=model, source="jsonl", parameters=PARAMETERS, accelerated=False
    )
    spec = changed(spec, [*SIZE, f"train.steps={steps}", f"seed={seed}"])
    return changed(changed(spec, changes), list(method.changes))


def key_of(spec: RunSpec, method: Method) -> str:
    """The key of a stored outcome: the trial, and how a small version of it behaves."""
    small = shortened(spec, PROBE_STEPS, f"model.context={TINY.context}")
    hasher = blake3(method.how.encode() + canonical_bytes(spec))
    return hasher.update(probe_digest(probe, small, method.how)).hexdigest()


def probe(spec: RunSpec, how: How) -> Trained:
    """A trial with a tiny untrained model in place of the pretrained one."""
    return train(spec, how, model_folder(TINY, spec.seed))


def train(spec: RunSpec, how: How, folder: Path) -> Trained:
    """A trial with the model in ``folder``."""
    return {"swarm": swarm, "data-parallel": data_parallel, "alone": alone}[how](spec, folder)


def done(table: str, method: Method, spec: RunSpec) -> Outcome:
    """Do one trial, and say so on stderr."""
    began_s = time.perf_counter()
    came_to = train(spec, method.how, _downloaded())
    told = f"{table}: {method.name}, seed {spec.seed}: {came_to.before:.4f} -> {came_to.loss:.4f}"
    print(f"{told}, took {time.perf_counter() - began_s:.0f} s", file=sys.stderr, flush=True)
    key = key_of(spec, method)
    return Outcome(key=key, table=table, method=method.name, seed=spec.seed, **came_to._asdict())


# --- nodes in lockstep ------------------------------------------------------------------------------------------------


def trained(spec: RunSpec, task: Task) -> Trainer:
    """A trainer of ``task``."""
    return Trainer(spec, _questions(), run=run_id(spec), peer="", part=None, device="cpu", task=task)


def tasks(spec: RunSpec, folder: Path, count: int) -> list[Task]:
    """Those of the first ``count`` nodes, each on its quarter of the conversations."""
    pretrained = _packed(folder)
    based, run = trio.run(spec_based_on, spec, folder), run_id(spec)
    return [
        build_task(
            based,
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


class Together:
    """All nodes' batches for one model: with as many accumulated, a step learns from one of each."""

    def __init__(self, each: list[Task]) -> None:
        self._each = each

    def __getattr__(self, name: str) -> Any:
        return getattr(self._each[0], name)

    def batch(self, number: int) -> Batch:
        """That of one node."""
        return self._each[number % len(self._each)].batch(number // len(self._each))


def data_parallel(spec: RunSpec, folder: Path) -> Trained:
    """One model, the mean of the nodes' gradients at every step."""
    together = cast(Task, Together(tasks(spec, folder, NODES)))
    model = trained(changed(spec, [f"train.accumulate={NODES}"]), together)
    before = model.evaluate()
    model.run_slice(spec.train.steps)
    size = model.layout.total
    return Trained(before, model.evaluate(), spec.train.steps * 8 * size * (NODES - 1) / NODES, size)


def alone(spec: RunSpec, folder: Path) -> Trained:
    """One node for itself."""
    model = trained(spec, tasks(spec, folder, 1)[0])
    before = model.evaluate()
    model.run_slice(spec.train.steps)
    return Trained(before, model.evaluate(), 0.0, model.layout.total)


def swarm(spec: RunSpec, folder: Path) -> Trained:
    """Nodes that train by themselves and merge when the run says so."""
    nodes = [trained(spec, task) for task in tasks(spec, folder, NODES)]
    updates, size, before = updates_of(spec.outer), nodes[0].layout.total, nodes[0].evaluate()
    assert updates is not None, "the default merges by updates"
    state, owed = OuterState(nodes[0].read(), torch.zeros(size)), torch.zeros(size)
    sent, learned = 0, [0] * NODES
    for steps, passed in _rounds(spec):
        for node in nodes:
            node.run_slice(steps)
        sent_by_each = [updates.codec.encode(state.anchor - node.read()) for node in nodes]
        told = [updates.codec.decode(data, size) for data in sent_by_each]
        weights = [node.tokens - before_it for node, before_it in zip(nodes, learned, strict=True)]
        learned = [node.tokens for node in nodes]
        average = weighted_average(list(zip(told, weights, strict=True)))
        merged = encode_with(updates.codec, average, owed)
        sent += len(sent_by_each[0]) + len(merged.data)
        anchor, owed = state.anchor, merged.owed
        state = updates.apply(OuterState(anchor, state.momentum, passed), merged.values)
        for node, delta in zip(nodes, told, strict=True):
            node.write(state.anchor + (node.read() - (anchor - delta)))
    # Each node sends every other its piece of the contribution, and to all the sum of its own piece.
    return Trained(before, nodes[0].evaluate(state.anchor), sent * (NODES - 1) / NODES, size)


def _rounds(spec: RunSpec) -> Iterator[tuple[int, float]]:
    """Steps until each merge, and the share of the run that lies behind it then."""
    total, every = spec.train.steps, spec.exchange.every_steps
    for begin in range(0, total, every):
        steps = min(every, total - begin)
        yield steps, (begin + steps) / total


def _downloaded() -> Path:
    folder = downloaded(MODEL, None)
    if folder is None:
        trio.run(spec_based_on, spec_of("whole-model", CHOSEN, 1, STEPS, []), None)
        folder = downloaded(MODEL, None)
    assert folder is not None
    return folder


@cache
def _packed(folder: Path) -> Pretrained:
    return trio.run(pack_model, folder, Pretrained.read(folder))


@cache
def _questions() -> DataPlace:
    version = blake3(msgspec.json.encode(python_questions.conversations())).hexdigest(length=8)
    folder = Path(tempfile.gettempdir()) / f"gossamer-questions-{version}"
    folder.mkdir(exist_ok=True)
    file = folder / "python.jsonl"
    if not file.exists():
        whole = file.with_suffix(".new")
        python_questions.main(whole)
        whole.replace(file)
    return DataPlace(file, cache=folder / "tokens")


# --- the page ---------------------------------------------------------------------------------------------------------


def written(rows: dict[str, list[Outcome]], steps: int) -> str:
    """The table and a sentence above it."""
    exact = statistics.fmean(outcome.loss for outcome in rows[EXACT.name])
    exact_bytes = rows[EXACT.name][0].bytes_per_node
    before, parameters = rows[EXACT.name][0].before, rows[EXACT.name][0].parameters
    lines: list[list[Any]] = [
        [
            "method",
            "held-out loss",
            "% over data-parallel",
            "MB sent per node",
            "fewer than data-parallel",
            "seeds",
        ]
    ]
    for name, of in sorted(
        rows.items(), key=lambda row: statistics.fmean(outcome.loss for outcome in row[1])
    ):
        losses = [outcome.loss for outcome in of]
        loss, sent = statistics.fmean(losses), of[0].bytes_per_node
        lines.append(
            [
                name,
                f"{loss:.4f} ± {(max(losses) - min(losses)) / 2:.4f}",
                f"{100 * (loss / exact - 1):+.2f}",
                f"{sent / 1e6:.1f}",
                f"{exact_bytes / sent:.0f} ×" if sent else "-",
                str(len(of)),
            ]
        )
    about = f"{NODES} nodes, {steps} steps, {parameters:,} trained parameters; before training"
    return f"{about} the loss is {before:.4f}.\n\n{as_markdown(lines)}"


if __name__ == "__main__":
    main()

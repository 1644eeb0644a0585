"""Whether methods stand in the same order with a larger model, on tokens: writes a table of docs/QUALITY.md.

    python -m benchmarks.quality.larger_model [--seeds N] [--steps N] [--set KEY=VALUE ...] [--page FILE]

Four nodes train a GPT-2 of 10 million parameters, which begins with nothing, on the sources of Python's standard
library, in tokens that are chosen on them. Swarms are the product's nodes in the simulator, over home links;
data-parallel training takes the mean of the same four batches at every step. Results are stored in
docs/quality/larger-model.jsonl (``benchmarks.stored_results``). Exit code 1 where the methods stand in
another order than with the small model.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, cast

import msgspec
from blake3 import blake3

from benchmarks.quality.fine_tuning import Together
from benchmarks.quality.lockstep import changed
from benchmarks.quality.methods import BEFORE, CHOSEN, EXACT, EXACT_MUON, How, Method, set_up_process
from benchmarks.quality.spec import base_spec, shortened
from benchmarks.quality.trials import LATENCY_S, LINE_BITS_PER_S
from benchmarks.quality.untrained_model import TINY, Shape, model_folder
from benchmarks.sim.experiments import as_markdown, replaced
from benchmarks.stored_results import KeptRow, KeptRows, made_by, probe_digest
from gossamer.netsim.run.comparison import Comparison, Place
from gossamer.netsim.run.trained_swarm import Line
from gossamer.training.data.corpus import Corpus, DataPlace
from gossamer.training.inner.tasks import Task
from gossamer.training.inner.trainer import Trainer
from gossamer.training.spec.run_spec import RunSpec, canonical_bytes, run_id
from gossamer.training.spec.sections import AdamWSpec

PAGE = Path("docs/QUALITY.md")
KEPT = Path("docs/quality/larger-model.jsonl")
METHODS = (EXACT_MUON, CHOSEN, EXACT, BEFORE)
"""From best to worst, as the small model has them."""
NODES, STEPS, SEEDS = 4, 150, 3
SHAPE = Shape(vocabulary=8192, context=256, width=288, layers=8, tokenizer_bytes=4 << 20)
PROBE_STEPS, PROBE_BYTES = 12, 512 << 10
STEP_S = 1.0
"""What a processor takes for one. With a GPU merges as frequent would be more than a home line carries."""
WARMUP_STEPS = 30
ADAMW_RATE = 2e-3
BATCH = 4
"""Of one row of tokens, most kinds of token would be met by one node alone between two merges, and thinned out in the
average."""
HELD_OUT_BYTES = 64 << 10
"""Enough to tell methods apart, and measured in seconds."""


class Outcome(KeptRow, frozen=True, kw_only=True):
    """A trial that is done; its loss is held out, in nats per token."""

    method: str
    seed: int
    loss: float
    bytes_per_node: float
    merges: int
    parameters: int


def spec_of(method: Method, seed: int, steps: int, changes: Sequence[str]) -> RunSpec:
    """That of a row: as with the small model, but for the rate of AdamW and a shorter warm-up."""
    sections: dict[str, Any] = {
        "model": {"kind": "huggingface", "context": SHAPE.context},
        "data": {"held_out_bytes": HELD_OUT_BYTES},
        "train": {"batch": BATCH},
    }
    spec = base_spec(steps, seed, sections | method.changes)
    own = [f"optimizer.warmup_steps={WARMUP_STEPS}"]
    if isinstance(spec.optimizer, AdamWSpec):
        own.append(f"optimizer.learning_rate={ADAMW_RATE}")
    return changed(changed(spec, own), changes)


def data_parallel(comparison: Comparison, spec: RunSpec) -> Trainer:
    """One model, the mean of the nodes' gradients at every step."""
    spec = comparison.based(spec)
    each = [comparison.trainer(spec, number) for number in range(NODES)]
    together = cast(Task, Together([node.task for node in each]))
    summed = changed(spec, [f"train.accumulate={NODES}"])
    place = DataPlace(None)
    trainer = Trainer(summed, place, run=run_id(spec), peer="", part=None, device="cpu", task=together)
    trainer.run_slice(spec.train.steps)
    return trainer


def trained(how: How, spec: RunSpec, shape: Shape, text: Path | None = None) -> tuple[float, float, int, int]:
    """Held-out loss, bytes sent by each node, merges and parameters of a trial; ``text`` replaces the library."""
    line = Line(LINE_BITS_PER_S / 8, LATENCY_S)
    place = Place(DataPlace(text), model_folder(shape, spec.seed), NODES, line, seed=spec.seed)
    comparison = Comparison(place, spec, step_s=STEP_S)
    parameters = comparison.trainer(comparison.based(spec), 0).layout.total
    if how == "data-parallel":
        step_bytes = 8 * parameters * (NODES - 1) / NODES
        steps = spec.train.steps
        return data_parallel(comparison, spec).evaluate(), steps * step_bytes, steps, parameters
    course = comparison.swarm(how, spec, lambda steps: None)
    return course.loss, course.bytes_per_node, course.merges, parameters


def probe(how: How, spec: RunSpec) -> tuple[object, ...]:
    """A trial with a tiny model on a sample of the text, which takes minutes to tokenize whole, and the text's hash."""
    corpus = Corpus.load("stdlib", None)
    with tempfile.TemporaryDirectory() as folder:
        sample = Path(folder) / "sample.txt"
        sample.write_text(corpus.train[:PROBE_BYTES].tobytes().decode("ascii", errors="ignore"))
        figures = trained(how, changed(spec, ['data.source="text"']), TINY, sample)
    return *figures, blake3(corpus.train.tobytes()).digest()


def key_of(method: Method, spec: RunSpec) -> str:
    """The key of a stored outcome: the trial, and how a small version of it behaves."""
    small = shortened(spec, PROBE_STEPS, f"model.context={TINY.context}")
    hasher = blake3(canonical_bytes(spec) + msgspec.json.encode([method.how, SHAPE]))
    return hasher.update(probe_digest(probe, method.how, small)).hexdigest()


def done(method: Method, spec: RunSpec, kept: KeptRows[Outcome]) -> Outcome:
    """What a trial came to, now or before."""
    key = key_of(method, spec)
    if (before := kept.get(key)) is not None:
        return before
    began_s = time.perf_counter()
    loss, sent, merges, parameters = trained(method.how, spec, SHAPE)
    outcome = Outcome(
        key=key,
        method=method.name,
        seed=spec.seed,
        loss=loss,
        bytes_per_node=sent,
        merges=merges,
        parameters=parameters,
    )
    took_s = time.perf_counter() - began_s
    print(f"{method.name}, seed {spec.seed}: {loss:.4f}, took {took_s:.0f} s", file=sys.stderr, flush=True)
    return kept.add(outcome)


def written(outcomes: Mapping[str, Sequence[Outcome]], steps: int) -> str:
    """A sentence and a row for each method, best first."""
    head = ["method", "held-out loss", "MB sent per node", "fewer than data-parallel", "merges", "seeds"]
    exact_bytes = outcomes[EXACT.name][0].bytes_per_node
    lines = []
    for name, of in sorted(outcomes.items(), key=lambda row: mean_loss(row[1])):
        losses = [outcome.loss for outcome in of]
        sent = statistics.fmean(outcome.bytes_per_node for outcome in of)
        lines.append(
            [
                name,
                f"{mean_loss(of):.4f} ± {(max(losses) - min(losses)) / 2:.4f}",
                f"{sent / 1e6:,.0f}",
                f"{exact_bytes / sent:.0f} ×",
                str(of[0].merges),
                str(len(of)),
            ]
        )
    parameters = outcomes[EXACT.name][0].parameters
    about = (
        f"{NODES} nodes, {steps} steps of {BATCH * SHAPE.context:,} tokens a node, {parameters:,} parameters."
    )
    sources = made_by(outcome for of in outcomes.values() for outcome in of)
    return f"{about} {sources}\n\n{as_markdown([head, *lines])}"


def mean_loss(outcomes: Sequence[Outcome]) -> float:
    """Over the seeds."""
    return statistics.fmean(outcome.loss for outcome in outcomes)


def main() -> int:
    """Do what is missing and write the page."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seeds", type=int, default=SEEDS)
    parser.add_argument("--steps", type=int, default=STEPS)
    parser.add_argument("--methods", nargs="*", default=[], metavar="NAME", help="instead of all")
    parser.add_argument("--set", nargs="*", default=[], metavar="KEY=VALUE", help="spec keys to change")
    parser.add_argument("--page", type=Path, default=PAGE)
    parser.add_argument("--kept", type=Path, default=KEPT)
    arguments = parser.parse_args()
    set_up_process()
    kept = KeptRows(arguments.kept, Outcome)
    methods = [method for method in METHODS if not arguments.methods or method.name in arguments.methods]
    outcomes: dict[str, list[Outcome]] = {method.name: [] for method in methods}
    for seed in range(1, arguments.seeds + 1):
        for method in methods:
            spec = spec_of(method, seed, arguments.steps, arguments.set)
            outcomes[method.name].append(done(method, spec, kept))
    if EXACT.name not in outcomes:
        return 0
    table = written(outcomes, arguments.steps)
    print(table, flush=True)
    page = arguments.page.read_text(encoding="utf-8")
    arguments.page.write_text(replaced(page, "larger-model", table, by="make quality"), encoding="utf-8")
    return 0 if sorted(outcomes, key=lambda name: mean_loss(outcomes[name])) == [*outcomes] else 1


if __name__ == "__main__":
    sys.exit(main())

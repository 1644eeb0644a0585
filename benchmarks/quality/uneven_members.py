"""What a swarm learns whose members are ten times apart in speed, each with text of another kind.

    python -m benchmarks.quality.uneven_members [--seeds N] [--set KEY=VALUE ...] [--page FILE]

Four nodes of the product train the model of ``benchmarks.quality.methods`` in the simulator, over home links. Each
has texts of a kind that no other has; all are measured on the same amount of each kind. Every member is trained
alone as well, as long. Results are stored in docs/quality/uneven-members.jsonl (``benchmarks.stored_results``).
Exit code 1 where the default is not better on all of it than every member alone, and than the best method with AdamW.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cache
from importlib import import_module
from pathlib import Path

import matplotlib
import msgspec
import numpy as np
import torch
from blake3 import blake3

from benchmarks.quality.lockstep import changed
from benchmarks.quality.methods import BEFORE, CHOSEN, Method, set_up_process
from benchmarks.quality.spec import TINY_GPT, base_spec, shortened
from benchmarks.quality.trials import LATENCY_S, LINE_BITS_PER_S
from benchmarks.sim.experiments import as_markdown, replaced
from benchmarks.stored_results import KeptRow, KeptRows, made_by, probe_digest
from gossamer.netsim.run.trained_swarm import Examined, Line, train_swarm
from gossamer.netsim.world.signer import machine_peer
from gossamer.training.data.corpus import Corpus
from gossamer.training.spec.run_spec import RunSpec, canonical_bytes, run_id

PAGE = Path("docs/QUALITY.md")
KEPT = Path("docs/quality/uneven-members.jsonl")
STEPS, BATCH = 300, 8
STEP_S = {"Python": 0.1, "C++": 0.2, "English": 0.5, "font metrics": 1.0}
"""What each member has, and how long it takes for a step."""
SEEDS = 3
ALONE_S = 150.0
"""Of members that train by themselves: nearly as long as the slowest of the swarms takes."""
KIND_BYTES = 4 << 20
HELD_OUT_BYTES = 32 << 10
"""Of each kind."""
PROBE_STEPS, PROBE_ALONE_S = 20, 8.0


class Outcome(KeptRow, frozen=True, kw_only=True):
    """A trial that is done. ``losses`` are held out, in nats per byte, by kind of text."""

    method: str
    seed: int
    losses: dict[str, float]
    bytes_per_node: float
    time_s: float


@cache
def texts() -> dict[str, Corpus]:
    """Texts of four kinds that lie on every machine that has this project: its Python's and its libraries' own."""
    topics: Mapping[str, str] = import_module("pydoc_data.topics").topics
    return {
        "Python": Corpus.load("stdlib", None),
        "C++": Corpus.of(_files(Path(torch.__file__).parent / "include", "*.h")),
        "English": Corpus.of([text.encode() for text in topics.values()]),
        "font metrics": Corpus.of(_files(Path(matplotlib.get_data_path(), "fonts"), "*.afm")),
    }


def _files(folder: Path, pattern: str) -> list[bytes]:
    found, size = [], 0
    for file in sorted(folder.rglob(pattern), key=lambda file: blake3(file.name.encode()).digest()):
        found.append(file.read_bytes())
        size += len(found[-1])
        if size > KIND_BYTES:
            break
    return found


def trainer(spec: RunSpec, number: int, seed: int) -> Examined:
    """That of one member, which is measured on all kinds."""
    own = [*texts().values()][number]
    held_out = np.concatenate([corpus.held_out[:HELD_OUT_BYTES] for corpus in texts().values()])
    corpus = replace(own, held_out=held_out, held_out_digest=blake3(held_out.tobytes()).digest())
    peer = machine_peer(seed, number)
    return Examined(spec, corpus, run=run_id(spec), peer=peer, part=None, device="cpu")


def by_kind(spec: RunSpec, weights: torch.Tensor) -> dict[str, float]:
    """Held-out losses of flat ``weights``."""
    losses = {}
    for name, corpus in texts().items():
        measured = corpus.evaluated_on(HELD_OUT_BYTES)
        one = Examined(spec, measured, run=run_id(spec), peer="", part=None, device="cpu")
        losses[name] = one.examine(weights)
    return losses


def swarm(spec: RunSpec, seed: int) -> tuple[dict[str, float], float, float]:
    """All members together: losses, bytes sent by each, seconds."""
    course = train_swarm(
        spec,
        [trainer(spec, number, seed) for number in range(len(STEP_S))],
        Line(LINE_BITS_PER_S / 8, LATENCY_S),
        seed=seed,
        step_s=[*STEP_S.values()],
    )
    return by_kind(spec, course.weights), course.bytes_per_node, course.time_s


def alone(spec: RunSpec, kind: str, seed: int, seconds: float) -> tuple[dict[str, float], float, float]:
    """One member for itself, with a schedule of its own."""
    steps = round(seconds / STEP_S[kind])
    spec = changed(spec, [f"train.steps={steps}"])
    member = trainer(spec, [*STEP_S].index(kind), seed)
    member.run_slice(steps)
    return by_kind(spec, member.read()), 0.0, seconds


def methods() -> dict[str, Method]:
    """The rows of the table."""
    members = [replace(CHOSEN, name=f"the member with {kind}, alone", how="alone") for kind in STEP_S]
    return {method.name: method for method in (CHOSEN, BEFORE, *members)}


def spec_of(method: Method, seed: int, changes: Sequence[str] = ()) -> RunSpec:
    """That of a row. With other data than most is no reason to be left out here."""
    spec = base_spec(STEPS, seed, {"train": {"batch": BATCH}} | method.changes)
    return changed(spec, ['outliers="keep"', *changes])


def trained(spec: RunSpec, kind: str | None, alone_s: float) -> tuple[dict[str, float], float, float]:
    """The swarm, or only the member with the text ``kind``: losses, bytes sent by each, seconds."""
    return swarm(spec, spec.seed) if kind is None else alone(spec, kind, spec.seed, alone_s)


def key_of(spec: RunSpec, kind: str | None) -> str:
    """The key of a stored outcome: the trial, and how a small version of it behaves."""
    behaviour = probe_digest(trained, shortened(spec, PROBE_STEPS, *TINY_GPT), kind, PROBE_ALONE_S)
    setting = msgspec.json.encode([kind, STEP_S, ALONE_S])
    return blake3(canonical_bytes(spec) + setting + behaviour).hexdigest()


def done(method: Method, seed: int, changes: Sequence[str], kept: KeptRows[Outcome]) -> Outcome:
    """What a trial came to, now or before."""
    spec = spec_of(method, seed, changes)
    kind = next((kind for kind in STEP_S if f"with {kind}," in method.name), None)
    key = key_of(spec, kind)
    if (before := kept.get(key)) is not None:
        return before
    began_s = time.perf_counter()
    losses, sent, time_s = trained(spec, kind, ALONE_S)
    outcome = Outcome(
        key=key, method=method.name, seed=seed, losses=losses, bytes_per_node=sent, time_s=time_s
    )
    told = f"{method.name}, seed {seed}: {overall(outcome):.4f}, took {time.perf_counter() - began_s:.0f} s"
    print(told, file=sys.stderr, flush=True)
    return kept.add(outcome)


def overall(outcome: Outcome) -> float:
    """The mean over the kinds."""
    return statistics.fmean(outcome.losses.values())


def rows(outcomes: Mapping[str, Sequence[Outcome]]) -> list[list[str]]:
    """A header and a row for each method, best first."""
    head = ["", "held-out loss on all", *STEP_S, "MB sent per node", "s", "seeds"]
    lines = []
    for name, of in outcomes.items():
        losses = [overall(outcome) for outcome in of]
        lines.append(
            [
                name,
                f"{statistics.fmean(losses):.4f} ± {(max(losses) - min(losses)) / 2:.4f}",
                *(f"{statistics.fmean(outcome.losses[kind] for outcome in of):.3f}" for kind in STEP_S),
                f"{statistics.fmean(outcome.bytes_per_node for outcome in of) / 1e6:.1f}",
                f"{statistics.fmean(outcome.time_s for outcome in of):.0f}",
                str(len(of)),
            ]
        )
    return [head, *sorted(lines, key=lambda line: line[1])]


def main() -> int:
    """Do what is missing and write the page."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seeds", type=int, default=SEEDS)
    parser.add_argument("--set", nargs="*", default=[], metavar="KEY=VALUE", help="spec keys to change")
    parser.add_argument("--page", type=Path, default=PAGE)
    parser.add_argument("--kept", type=Path, default=KEPT)
    arguments = parser.parse_args()
    set_up_process()
    kept = KeptRows(arguments.kept, Outcome)
    outcomes: dict[str, list[Outcome]] = {name: [] for name in methods()}
    for seed in range(1, arguments.seeds + 1):
        for name, method in methods().items():
            outcomes[name].append(done(method, seed, arguments.set, kept))
    best = min(outcomes, key=lambda name: statistics.fmean(map(overall, outcomes[name])))
    sources = made_by(outcome for of in outcomes.values() for outcome in of)
    table = f"{sources}\n\n{as_markdown(rows(outcomes))}"
    print(table, flush=True)
    page = arguments.page.read_text(encoding="utf-8")
    arguments.page.write_text(replaced(page, "uneven-members", table, by="make quality"), encoding="utf-8")
    return 0 if best == CHOSEN.name else 1


if __name__ == "__main__":
    sys.exit(main())

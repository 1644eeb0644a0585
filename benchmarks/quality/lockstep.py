"""Compare mixing rules without a network, by running Gossamer's trainers in lockstep in one process.

    python -m benchmarks.quality.lockstep examples/compare.toml [--seeds 1 2 3] [--nodes 4] [--lag 0]
        [--set KEY=VALUE ...]

For each seed, the nodes train on disjoint parts of the text three times: alone, with plain averaging, and with
variance-corrected averaging. The output is the held-out loss in nats per byte; "merged" is the exact average of all
nodes at the end. ``--lag 1`` mixes with snapshots that are one exchange old, as on a slow network. ``--set``
overrides a spec key, such as ``exchange.every_steps=10``.
"""

from __future__ import annotations

import argparse
import random
import time
import tomllib
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec
import torch

from gossamer.training.codecs.registry import WEIGHT_CODECS
from gossamer.training.data.batches.corpus import Corpus
from gossamer.training.inner.trainer import Trainer
from gossamer.training.outer.averaging import weighted_average
from gossamer.training.outer.mixing import check_peer_values, mix
from gossamer.training.spec.run_spec import RunSpec, load_run_spec, run_id
from gossamer.training.spec.schedules import Schedule


def main() -> None:
    """Print one line per seed, then the smallest margins."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("spec", type=Path)
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--nodes", type=int, default=4)
    parser.add_argument("--lag", type=int, default=0, help="exchanges between a snapshot and its use")
    parser.add_argument(
        "--set", nargs="*", default=[], metavar="KEY=VALUE", help="spec keys to change, as TOML"
    )
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    corpus = Corpus.load("stdlib", None)
    print("seed   alone best   alone mean   plain merged   corrected merged   corrected local   ms/step")
    over_alone, over_plain = [], []
    for seed in arguments.seeds:
        spec = with_overrides(load_run_spec(arguments.spec), [*arguments.set, f"seed={seed}"])
        start_s = time.perf_counter()
        alone, _ = swarm(spec, None, corpus, arguments.nodes, arguments.lag)
        step_ms = 1e3 * (time.perf_counter() - start_s) / (arguments.nodes * spec.train.steps)
        _, plain = swarm(spec, "mean", corpus, arguments.nodes, arguments.lag)
        local, corrected = swarm(spec, "variance_corrected", corpus, arguments.nodes, arguments.lag)
        over_alone.append(min(alone) - corrected)
        over_plain.append(plain - corrected)
        print(
            f"{seed:4} {min(alone):12.4f} {mean(alone):12.4f} {plain:14.4f} {corrected:18.4f} "
            f"{mean(local):17.4f} {step_ms:9.1f}",
            flush=True,
        )
    print(
        f"smallest margin of corrected merged over the best node alone: {min(over_alone):.4f} (target 0.01)"
    )
    print(
        f"smallest margin of corrected merged over plain merged:        {min(over_plain):.4f} (target 0.05)"
    )


def swarm(spec: RunSpec, rule: str | None, corpus: Corpus, nodes: int, lag: int) -> tuple[list[float], float]:
    """Train nodes in lockstep, and return the final held-out loss of each node and of their exact average."""
    if rule is not None:
        spec = with_overrides(spec, [f'exchange.rule="{rule}"'])
    trainers = [
        Trainer.build(
            spec, corpus, run=run_id(spec), peer=f"node-{index}", part=(index + 1, nodes), device="cpu"
        )
        for index in range(nodes)
    ]
    rng = random.Random(spec.seed)
    published: list[list[bytes]] = []
    codec = WEIGHT_CODECS[spec.exchange.wire]
    for exchange in range(spec.train.steps // spec.exchange.every_steps):
        for trainer in trainers:
            trainer.run_slice(spec.exchange.every_steps)
        if rule is None:
            continue
        fragment = exchange % spec.exchange.fragments
        published.append([codec.encode(trainer.read(fragment)) for trainer in trainers])
        # Fragments are exchanged in turn, so each unit of lag goes back one full cycle.
        age = 1 + lag * spec.exchange.fragments
        if len(published) >= age:
            exchange_once(trainers, fragment, published[-age], spec, rng)
    merged = weighted_average([(trainer.read(), trainer.tokens) for trainer in trainers])
    return [trainer.evaluate() for trainer in trainers], trainers[0].evaluate(merged)


def exchange_once(
    trainers: list[Trainer], fragment: int, snapshots: list[bytes], spec: RunSpec, rng: random.Random
) -> None:
    """Mix the ``snapshots`` of randomly chosen peers into every node's live weights."""
    phase = Schedule.of(spec).at(trainers[0].step / spec.train.steps)
    for index, trainer in enumerate(trainers):
        own = trainer.read(fragment)
        spans = trainer.layout.fragment_spans(fragment)
        peers = rng.sample([peer for peer in range(len(trainers)) if peer != index], phase.peers)
        pulled = [WEIGHT_CODECS[spec.exchange.wire].decode(snapshots[peer], own.numel()) for peer in peers]
        for values in pulled:
            if refused := check_peer_values(own, values, spans):
                raise SystemExit(f"step {trainer.step}: {refused.text}")
        weights = trainer.read()
        trainer.layout.cut(weights, fragment).add_(mix(spec.exchange.rule, own, pulled, spans).values - own)
        trainer.write(weights)


def with_overrides(spec: RunSpec, assignments: Sequence[str]) -> RunSpec:
    """Return ``spec`` with ``assignments`` applied, each a TOML line such as ``train.steps=10``."""
    fields: dict[str, Any] = msgspec.to_builtins(spec)
    for section, values in tomllib.loads("\n".join(assignments)).items():
        fields[section] = fields[section] | values if isinstance(values, dict) else values
    return msgspec.convert(fields, RunSpec)


def mean(values: list[float]) -> float:
    return sum(values) / len(values)


if __name__ == "__main__":
    main()

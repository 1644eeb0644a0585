"""Compare variance-corrected mixing with plain averaging and with training alone, on real testnets.

    python -m benchmarks.quality.compare examples/compare.toml [--seeds 1 2 3] [--nodes 4] [--steps N]

Each seed runs two testnets that differ only in the mixing rule, plus one baseline per node that trains alone. All
nodes start from different weights and take the same number of steps on the same disjoint parts of the text. Losses
are in nats per byte on the same held-out text. The exit code is 1 if variance correction misses a required margin.
``benchmarks.quality.lockstep`` makes the same comparison much faster, without a network.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

import msgspec

from gossamer.cli.testnet.report import FinalReport
from gossamer.training.spec.run_spec import RunSpec, load_run_spec, spec_as_toml

MARGIN_OVER_ALONE = 0.01
MARGIN_OVER_MEAN = 0.05


@dataclass(frozen=True)
class SeedLosses:
    """The held-out losses of one seed."""

    seed: int
    alone: tuple[float, ...]
    mean: float
    corrected: float

    @property
    def passed(self) -> bool:
        """True if the variance-corrected model beats both baselines by the required margins."""
        return (
            self.corrected <= min(self.alone) - MARGIN_OVER_ALONE
            and self.corrected <= self.mean - MARGIN_OVER_MEAN
        )


def main() -> int:
    parser = argparse.ArgumentParser(
        description="Compare variance-corrected mixing with plain averaging and with training alone."
    )
    parser.add_argument("spec", type=Path)
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--nodes", type=int, default=4)
    parser.add_argument("--steps", type=int, help="override the spec's step count")
    options = parser.parse_args()
    spec = load_run_spec(options.spec)
    if options.steps is not None:
        spec = msgspec.structs.replace(spec, train=msgspec.structs.replace(spec.train, steps=options.steps))
    print(
        f"{spec.name}: {options.nodes} nodes, {spec.train.steps} steps each, held-out loss in nats per byte"
    )
    print(
        f"{'seed':>4} {'alone, each node':>{8 * options.nodes}} {'best alone':>11} {'mean':>8} {'corrected':>10}"
    )
    outcomes = []
    for seed in options.seeds:
        outcome = compare(spec, seed, options.nodes)
        outcomes.append(outcome)
        alone_losses = " ".join(f"{loss:.4f}" for loss in outcome.alone)
        verdict = "pass" if outcome.passed else "MISSED"
        print(
            f"{seed:>4} {alone_losses:>{8 * options.nodes}} {min(outcome.alone):>11.4f} {outcome.mean:>8.4f}"
            f" {outcome.corrected:>10.4f}  {outcome.corrected - min(outcome.alone):+.4f} vs best alone,"
            f" {outcome.corrected - outcome.mean:+.4f} vs mean: {verdict}",
            flush=True,
        )
    print(f"targets: {-MARGIN_OVER_ALONE:+.2f} and {-MARGIN_OVER_MEAN:+.2f}")
    return 0 if all(outcome.passed for outcome in outcomes) else 1


def compare(spec: RunSpec, seed: int, nodes: int) -> SeedLosses:
    """Run both testnets for one seed."""
    corrected = testnet(with_rule(spec, "variance_corrected"), seed, nodes, alone=nodes)
    mean = testnet(with_rule(spec, "mean"), seed, nodes, alone=0)
    alone = tuple(result.loss for result in corrected.alone if result.loss is not None)
    assert len(alone) == nodes, "a node alone did not finish"
    assert corrected.merged_loss is not None
    assert mean.merged_loss is not None
    return SeedLosses(seed, alone, mean.merged_loss, corrected.merged_loss)


def with_rule(spec: RunSpec, rule: str) -> RunSpec:
    return msgspec.structs.replace(spec, exchange=msgspec.structs.replace(spec.exchange, rule=rule))


def testnet(spec: RunSpec, seed: int, nodes: int, *, alone: int) -> FinalReport:
    """Run a testnet to completion. If it fails, raise CalledProcessError; the reason is on stderr."""
    with tempfile.TemporaryDirectory() as folder:
        spec_file = Path(folder, "spec.toml")
        spec_file.write_text(spec_as_toml(spec))
        command = [sys.executable, "-m", "gossamer", "testnet", "up", "--json", "--quiet"]
        command += ["--run", str(spec_file), "--dir", f"{folder}/swarm"]
        command += ["--nodes", str(nodes), "--alone", str(alone), "--seed", str(seed)]
        process = subprocess.run(command, stdout=subprocess.PIPE, check=True)
        return msgspec.json.decode(process.stdout, type=FinalReport)


if __name__ == "__main__":
    sys.exit(main())

"""Measures the repair of loss spikes, with production nodes that train a tiny GPT in the simulator.

    python -m benchmarks.quality.spikes diverging    # a rate that is too high, beside a safe one
    python -m benchmarks.quality.spikes healthy      # runs that must have no rollback

The diverging runs use SGD with much momentum, whose rate rises until late in the run and passes the limit of stability.
The command exits with code 1 if a repaired run ends too far from the safe one, or if a healthy run rolls back.
"""

import argparse
import itertools
import sys
from collections.abc import Sequence
from dataclasses import dataclass

import structlog
import trio
from msgspec.structs import replace

from benchmarks.quality.faulty.texts import texts
from benchmarks.quality.trials import LATENCY_S, LINK_BITS_PER_S, set_up_process, with_overrides
from gossamer.gossip.merge.rules.record import MergeRound
from gossamer.netsim.run.trained_swarm import LinkSpec, train_swarm
from gossamer.netsim.world.signer import machine_peer
from gossamer.netsim.world.world import World
from gossamer.training.inner.trainer import Trainer
from gossamer.training.spec.defaults import default_run, for_strangers
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import AdamWSpec, OptimizerSpec, SgdSpec

MEMBERS = 4
STEP_S = 0.05
POLL_S = 0.1
SIZES = ("model.layers=1", "model.width=16", "model.heads=2", "model.context=16", "data.held_out_bytes=16384")
DIVERGING_STEPS, HEALTHY_STEPS = 2400, 500
WARMUP_SHARE = 0.8
HIGH_RATE = 1.0
EXCESS_MAX = 0.02
HEALTHY_RUNS = 20
SAME_TEXT = ("Python",) * MEMBERS
DIFFERENT_TEXTS = ("Python", "C++", "English", "font metrics")


@dataclass(frozen=True, slots=True)
class Outcome:
    loss: float
    repairs: int
    rollback_steps: list[int]
    """The first member's step at each rollback."""


class Observer:
    """Implements ``netsim.run.trained_swarm.Script``."""

    def __init__(self) -> None:
        self.rollback_steps: dict[int, int] = {}
        self.round = MergeRound.genesis(b"")

    def prepare(self, world: World) -> None:
        world.measures = ["start", "curve"]

    async def run(self, world: World) -> None:
        node = world.machines[0].weights_node
        assert node is not None
        while True:
            await trio.sleep(POLL_S)
            self.round = node.mode.merger.chain.current_round
            if self.round.rollback_height:
                self.rollback_steps.setdefault(self.round.rollback_height, node.step)


def spec_of(optimizer: OptimizerSpec | None, *, steps: int, seed: int, is_public: bool) -> RunSpec:
    changes = [*SIZES, f"train.steps={steps}", "train.batch=16", "exchange.every_steps=16", f"seed={seed}"]
    spec = with_overrides(default_run("spikes"), changes)
    spec = replace(spec, optimizer=optimizer or spec.optimizer)
    return for_strangers(spec, [machine_peer(seed, 0)]) if is_public else spec


def train(spec: RunSpec, kinds: Sequence[str] = SAME_TEXT) -> Outcome:
    trainers = [
        Trainer.build(
            spec, texts()[kind], run=b"%d" % spec.seed, peer=machine_peer(spec.seed, number), device="cpu"
        )
        for number, kind in enumerate(kinds)
    ]
    observer, link = Observer(), LinkSpec(LINK_BITS_PER_S / 8, LATENCY_S)
    result = train_swarm(spec, trainers, link, seed=spec.seed, step_s=STEP_S, script=observer)
    return Outcome(result.loss, observer.round.repairs, list(observer.rollback_steps.values()))


def rising_rate(peak: float, *, seed: int, is_public: bool) -> RunSpec:
    warmup_steps = round(WARMUP_SHARE * DIVERGING_STEPS)
    optimizer = SgdSpec(
        learning_rate=peak, warmup_steps=warmup_steps, momentum=0.93, clip_norm=10.0, min_rate_fraction=0.0
    )
    return spec_of(optimizer, steps=DIVERGING_STEPS, seed=seed, is_public=is_public)


def diverging(seeds: Sequence[int]) -> bool:
    """Compare each run with one at half the rate."""
    has_passed = True
    for seed, is_public in itertools.product(seeds, (False, True)):
        spec = rising_rate(HIGH_RATE, seed=seed, is_public=is_public)
        high, safe = train(spec), train(rising_rate(HIGH_RATE / 2, seed=seed, is_public=is_public))
        excess = high.loss / safe.loss - 1
        has_passed &= bool(high.repairs) and not safe.rollback_steps and excess <= EXCESS_MAX
        print(
            f"seed {seed}, {_company(is_public)}: loss {high.loss:.4f} with repairs at the steps {high.rollback_steps}"
            f" of {DIVERGING_STEPS}; {safe.loss:.4f} at half the rate, with {len(safe.rollback_steps)} rollbacks;"
            f" {excess:+.1%}",
            flush=True,
        )
    return has_passed


def healthy(first_seed: int) -> bool:
    """Alternate between friends and strangers, the same and different texts, and Muon and AdamW."""
    optimizers = (None, AdamWSpec(learning_rate=0.01, warmup_steps=50))
    cases = itertools.cycle(itertools.product(optimizers, (SAME_TEXT, DIFFERENT_TEXTS), (False, True)))
    rollbacks = 0
    for seed, (optimizer, kinds, is_public) in zip(
        range(first_seed, first_seed + HEALTHY_RUNS), cases, strict=False
    ):
        # The first member is the steward, so its text varies too.
        rotated = [kinds[(number + seed // 2) % MEMBERS] for number in range(MEMBERS)]
        outcome = train(spec_of(optimizer, steps=HEALTHY_STEPS, seed=seed, is_public=is_public), rotated)
        rollbacks += len(outcome.rollback_steps)
        print(
            f"seed {seed}, {_company(is_public)}, {'AdamW' if optimizer else 'Muon'}, {len(set(kinds))} kinds of text:"
            f" loss {outcome.loss:.4f}, {len(outcome.rollback_steps)} rollbacks",
            flush=True,
        )
    print(f"{rollbacks} rollbacks in {HEALTHY_RUNS} healthy runs")
    return not rollbacks


def _company(is_public: bool) -> str:
    return "strangers" if is_public else "friends"


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("part", choices=["diverging", "healthy"])
    parser.add_argument(
        "--seeds", type=int, nargs="+", default=[1, 2], help="healthy runs count up from the first"
    )
    arguments = parser.parse_args()
    set_up_process()
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())
    has_passed = diverging(arguments.seeds) if arguments.part == "diverging" else healthy(arguments.seeds[0])
    sys.exit(0 if has_passed else 1)


if __name__ == "__main__":
    main()

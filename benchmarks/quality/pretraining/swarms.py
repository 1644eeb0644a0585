"""Production nodes in the simulator, with the spec that ``gossamer train new`` writes for the tiny model.

The run lasts as long as a 360M model's, and its merges are as large.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache, partial

import msgspec
from blake3 import blake3

from benchmarks.quality.lockstep import with_overrides
from benchmarks.quality.pretraining.baselines import trainer_of
from benchmarks.quality.pretraining.workload import (
    CONTEXT,
    HELD_OUT_BYTES,
    NETWORKX,
    SYMPY,
    TOKENS,
    model_folder,
)
from benchmarks.quality.trials import LATENCY_S, LINK_BITS_PER_S
from benchmarks.quality.worth.store import Outcome, Trials
from benchmarks.stored_results import probe_digest
from gossamer.netsim.run.runner import simulating
from gossamer.netsim.run.trained_swarm import LinkSpec, train_swarm
from gossamer.netsim.world.signer import machine_peer
from gossamer.node.home.config import NodeConfig
from gossamer.node.planning.new_run import plan_run
from gossamer.node.planning.request import RunRequest
from gossamer.training.spec.defaults import for_strangers
from gossamer.training.spec.run_spec import RunSpec, canonical_bytes

REAL_PARAMETERS, REAL_TOKENS_PER_S = 362_000_000, 60_000
"""SmolLM2-360M, at an assumed speed of an RTX 4090."""
ALONE_S = 20 * REAL_PARAMETERS / REAL_TOKENS_PER_S


@dataclass(frozen=True, slots=True)
class Swarm:
    name: str
    slowdowns: tuple[int, ...]
    """For each member, how many times as long its steps take as the single machine's."""
    is_continued: bool = False
    is_public: bool = False

    @property
    def members(self) -> int:
        return len(self.slowdowns)

    @property
    def options(self) -> str:
        return ("--full" if self.is_continued else "--from-scratch") + " --public" * self.is_public

    def spec(self, seed: int, changes: Sequence[str] = ()) -> RunSpec:
        spec = _written_spec(is_continued=self.is_continued)
        spec = for_strangers(spec) if self.is_public else spec
        return with_overrides(spec, [f"seed={seed}", f"data.held_out_bytes={HELD_OUT_BYTES}", *changes])

    def outcome(self, trials: Trials, seed: int, changes: Sequence[str] = ()) -> Outcome:
        spec = self.spec(seed, changes)
        scale = (self.slowdowns, ALONE_S, REAL_PARAMETERS)
        key = blake3(msgspec.msgpack.encode((canonical_bytes(spec), scale, probe_digest(_probe)))).hexdigest()
        return trials.outcome(
            key, ", ".join([self.name, *changes, f"seed {seed}"]), partial(self.train, spec)
        )

    def train(self, spec: RunSpec) -> Outcome:
        """Raises RuntimeError unless it ends with one model."""
        peers = [machine_peer(spec.seed, number) for number in range(self.members)]
        trainers = [trainer_of(spec, is_continued=self.is_continued, peer=peer) for peer in peers]
        link = LinkSpec(LINK_BITS_PER_S / 8, LATENCY_S)
        step_s = ALONE_S * spec.train.batch * CONTEXT / TOKENS
        with simulating(spec.seed):
            result = train_swarm(
                spec,
                trainers,
                link,
                seed=spec.seed,
                step_s=[step_s * each for each in self.slowdowns],
                model_values=REAL_PARAMETERS,
            )
        if not result.together:
            raise RuntimeError(f"{self.name} did not end with one model that all members contributed to")
        return Outcome(loss=result.loss, time_s=result.time_s, merges=result.merges)


@cache
def _written_spec(*, is_continued: bool) -> RunSpec:
    request = RunRequest(
        name="pretraining",
        model=str(model_folder()),
        data=(NETWORKX if is_continued else SYMPY).file(),
        full=is_continued,
        from_scratch=not is_continued,
        share_data=True,
        sized_for="gpu",
    )
    return plan_run(request, NodeConfig(device="cpu"), lambda _: None).spec


def _probe() -> tuple[float, ...]:
    swarm = Swarm("probe", (1, 1, 2), is_public=True)
    return msgspec.structs.astuple(swarm.train(swarm.spec(1, ["train.steps=16"])))

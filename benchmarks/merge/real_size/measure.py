"""Runs one case and returns its figures and faults."""

import logging
import random
from collections.abc import Callable
from dataclasses import dataclass

import structlog
import torch
import trio

from benchmarks.merge.real_size.cases import Case
from benchmarks.merge.real_size.scripts import SCRIPTS
from benchmarks.merge.real_size.swarm import Swarm
from gossamer.netsim.run.runner import simulating
from gossamer.netsim.world.determinism import SimClock
from gossamer.netsim.world.network import LinkModel, open_sim_network
from gossamer.netsim.world.patching import replace_function
from gossamer.node.weights.defense import kept_merges
from gossamer.node.weights.defense.kept_heights import is_interim_height, is_kept_height

LINK = LinkModel(latency_s=0.03)
EARLIER_MERGES = 224
"""Rollback states are kept as if this many merges had come before. A young run keeps more, which helps a joiner."""
EARLIER_MERGES_OF_SPIKE = 254
"""The second rotation is then kept."""


@dataclass(frozen=True, slots=True)
class Outcome:
    figures: dict[str, float]
    faults: list[str]
    problems: list[str]
    warnings: dict[str, int]


def measure(case: Case, *, seed: int = 0, verbose: bool = False) -> Outcome:
    log_config = structlog.get_config()
    earlier = EARLIER_MERGES_OF_SPIKE if case.script == "spike" else EARLIER_MERGES
    try:
        with (
            replace_function(is_kept_height, _after(earlier, is_kept_height), kept_merges),
            replace_function(is_interim_height, _after(earlier, is_interim_height), kept_merges),
            torch.inference_mode(),
            simulating(seed),
        ):
            return trio.run(_run, case, seed, verbose, clock=SimClock())
    finally:
        structlog.configure(**log_config)


def _after(earlier: int, is_due: Callable[[int, int], bool]) -> Callable[[int, int], bool]:
    return lambda height, size: is_due(earlier + height, size)


async def _run(case: Case, seed: int, verbose: bool) -> Outcome:
    async with open_sim_network(random.Random(seed), link=LINK) as network, trio.open_nursery() as nursery:
        swarm = Swarm(case, network, nursery, seed=seed, verbose=verbose)
        structlog.configure(
            processors=[swarm.read_log], wrapper_class=structlog.make_filtering_bound_logger(logging.INFO)
        )
        await SCRIPTS[case.script](swarm)
        for checker in swarm.checkers:
            checker.finished(trio.current_time())
        outcome = _outcome_of(swarm)
        nursery.cancel_scope.cancel()
    return outcome


def _outcome_of(swarm: Swarm) -> Outcome:
    seen = swarm.seen
    figures = swarm.figures | {
        "merges": len(seen.merges),
        "s longest rotation": swarm.longest_rotation_s,
        "s usual rotation": swarm.usual_rotation_s,
        "Mbit/s estimated uplink": seen.uplink_mbit,
    }
    return Outcome(figures, list(swarm.faults), list(seen.problems.values()), dict(seen.warnings))

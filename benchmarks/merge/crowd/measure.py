"""Runs one case and returns its figures."""

import dataclasses
import math
import random
import statistics
import time

import torch
import trio

from benchmarks.merge.crowd.cases import Case
from benchmarks.merge.crowd.figures import Figures, Outcome
from benchmarks.merge.crowd.history import History
from benchmarks.merge.crowd.probes import probed
from benchmarks.merge.crowd.swarm import Crowd
from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.netsim.run.runner import simulating
from gossamer.netsim.world.determinism import SimClock
from gossamer.netsim.world.network import open_sim_network

LIMITS = dataclasses.replace(DEFAULT_LIMITS, merging_members_max=DEFAULT_LIMITS.members_max)
"""The swarm is never full, so that larger ones can be measured too."""


def measure(case: Case, *, cpu_s_max: float = math.inf, verbose: bool = False) -> Figures:
    """Simulate ``case``, shortened if it takes more than ``cpu_s_max`` of CPU time."""
    history, began_s = History(verbose=verbose), time.process_time()
    with history.reading_logs(), probed(history), torch.inference_mode(), simulating(case.seed):
        figures = trio.run(_run, case, history, began_s + cpu_s_max, clock=SimClock())
    return figures | {"cpu_s": time.process_time() - began_s}


async def _run(case: Case, history: History, cpu_deadline_s: float) -> Figures:
    async with (
        open_sim_network(random.Random(case.seed), limits=LIMITS) as network,
        trio.open_nursery() as nursery,
    ):
        crowd = Crowd(case, history, network, nursery)
        await crowd.run(cpu_deadline_s)
        figures = _figures(case, history, crowd)
        crowd.world.observers.clear()
        nursery.cancel_scope.cancel()
    return figures


def _figures(case: Case, history: History, crowd: Crowd) -> Figures:
    outcome = Outcome(history, crowd.world.spec, members=case.members, ended_s=trio.current_time())
    return {
        "case": f"{case.name}-{round(outcome.seconds)}s",
        **outcome.pace(statistics.fmean(seat.uplink_bytes_per_s for seat in crowd.seats)),
        **outcome.steps(),
        **outcome.membership(),
        **outcome.newcomers(),
        **outcome.traffic(),
        "disk_mb": max(machine.disk.used_bytes for machine in crowd.world.up()) / 1e6,
        "events": dict(history.events.most_common(6)),
    }

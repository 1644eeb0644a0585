"""The scripts about a member's own traffic limit, and about the run's traffic budget."""

import math
import statistics
import sys
from itertools import pairwise
from typing import cast

import trio

from benchmarks.merge.real_size.swarm import Swarm, node_of, until
from gossamer.netsim.world.determinism import SimClock
from gossamer.node.daemon.network.budget_keeper import BudgetKeeper
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.traffic_count import DAY_S, DayTraffic
from gossamer.node.weights.mode import WeightsNode
from gossamer.node.weights.pacing.intervals import SwarmPace
from gossamer.node.weights.pacing.schedule import MemberProgress
from gossamer.node.weights.pacing.traffic_pace import TrafficPace

LIMIT_BYTES = 40 * 10**9
WATCHED_S = 300
OFFLINE_S = 900
CONTRIBUTED_SHARE_MIN = 0.8
GAP_MERGES_MAX = 8
NIGHT_SHARE = 8 / (7 * 24)
"""A night's share of a week."""
PROGRESS_EVERY_S = 6 * 3600
TIMER_SLACK_S = 5.0
"""As in the long campaigns, timers share their wake-ups to save CPU time."""


async def limit(swarm: Swarm) -> None:
    """A member may download 40 GB a day. It passes 80% of that, then all, and returns after midnight."""
    await swarm.found(swarm.case.members)
    node, midnight_s = node_of(swarm.last), trio.current_time() + DAY_S / 2
    keeper = BudgetKeeper(
        node.contact,
        config=lambda: NodeConfig(download_bytes_per_day_max=LIMIT_BYTES),
        disk=node.runtime.disk,
        wall_time_s=lambda: DAY_S + trio.current_time() - midnight_s,
    )
    await swarm.nursery.start(keeper.run)
    keeper.count.today = DayTraffic(bytes_received=round(0.825 * LIMIT_BYTES))
    await trio.sleep(60)
    seen = swarm.observe()
    await trio.sleep(WATCHED_S)
    share = statistics.mean(swarm.last in merge.contributors for merge in seen.merges)
    swarm.figures["share of the merges past 80%"] = share
    swarm.figures["GB a day received past 80%"] = seen.received(swarm.last) / 1e9 * DAY_S / WATCHED_S
    swarm.require(share >= CONTRIBUTED_SHARE_MIN, "a download limit kept the member from contributing")
    swarm.require("cannot follow" in node.current_problem(), "its status does not say that it cannot follow")

    swarm.world.fault_free_since_s = None
    keeper.count.today = DayTraffic(bytes_received=LIMIT_BYTES)
    await trio.sleep(OFFLINE_S)
    midnight_s, seen = trio.current_time(), swarm.observe()
    has_merged = await until(lambda: seen.have_merged(swarm.founder, swarm.last), 3600)
    swarm.figures["min until in a merge"] = seen.elapsed_s / 60
    swarm.figures["GB sent"] = seen.sent(swarm.last) / 1e9
    swarm.figures["GB received"] = seen.received(swarm.last) / 1e9
    swarm.require(has_merged, "the member was not in a merge within an hour after midnight")
    times_s = [0.0, *(merge.at_s for merge in seen.merges)]
    gap_s = max((later - earlier for earlier, later in pairwise(times_s)), default=seen.elapsed_s)
    swarm.figures["s longest gap"] = gap_s
    usual_s = swarm.usual_rotation_s / swarm.case.spec.model_shards
    swarm.require(gap_s < GAP_MERGES_MAX * usual_s, "its return held up the others")


async def budget(swarm: Swarm) -> None:
    """A run of hoursN within budgetN, in which members arrive and one is off for a night. See also watchN."""
    case = swarm.case
    span_s = 60.0 * case.watch or 3600.0 * case.hours
    await swarm.found(case.holders)
    cast(SimClock, trio.lowlevel.current_clock()).coalesce_timers(TIMER_SLACK_S, 2 * span_s)
    swarm.nursery.start_soon(_report_progress, swarm)
    for number, machine in enumerate(swarm.machines[case.holders :], start=1):
        await trio.sleep_until(number * span_s / 2 / (case.joiners + 1))
        await swarm.start(machine)
    await trio.sleep_until(span_s / 2)
    await swarm.world.leave(1)
    await trio.sleep(NIGHT_SHARE * span_s)
    await swarm.start(swarm.machines[1])
    await trio.sleep_until(0.7 * span_s)
    merges = swarm.observe().merges
    await swarm.reach("a merge", lambda: bool(merges))
    seen = swarm.observe()
    await trio.sleep(0.2 * span_s)
    merges, count = seen.merges, len(seen.merges)
    await swarm.reach("a merge", lambda: len(merges) > count)
    swarm.figures["s between merges"] = interval_s = seen.elapsed_s / len(merges)
    daily = [seen.gb_per_day(machine) for machine in swarm.machines]
    swarm.figures["GB a day (most)"] = max(daily)
    swarm.figures["GB a day (median)"] = statistics.median(daily)
    swarm.require(merges[-1].contributors == swarm.machines, "the last merge lacked a member")
    moved = _extrapolate(swarm, daily, interval_s) if case.watch else await _finish(swarm)
    swarm.figures["GB in the run (most)"] = max(moved)
    swarm.figures["GB in the run (least)"] = min(moved)
    swarm.require(max(moved) <= case.budget, "a member exceeded the budget")


async def _report_progress(swarm: Swarm) -> None:
    while True:
        await trio.sleep(PROGRESS_EVERY_S)
        most = max(sum(machine.traffic) for machine in swarm.machines) / 1e9
        print(f"hour {trio.current_time() / 3600:.0f}: at most {most:.0f} GB", file=sys.stderr, flush=True)


async def _finish(swarm: Swarm) -> list[float]:
    """Return the GB that each member has moved when the run ends."""
    nodes = list(map(node_of, swarm.machines))
    has_ended = await until(lambda: all(node.phase == "finished" for node in nodes), 3600 * swarm.case.hours)
    swarm.require(has_ended, "the run did not end")
    swarm.figures["hours"] = trio.current_time() / 3600
    return [sum(machine.traffic) / 1e9 for machine in swarm.machines]


def _extrapolate(swarm: Swarm, daily: list[float], interval_s: float) -> list[float]:
    """Add the rest of the run, and what a young run lacks: transfers of the whole state."""
    case = swarm.case
    left_s = 3600 * case.hours - trio.current_time()
    states = (case.joiners + 2) * case.state_bytes  # For the arrivals, the night and the closing merge.
    so_far = [sum(machine.traffic) + states for machine in swarm.machines]
    rates = [gb * 1e9 / DAY_S for gb in daily]
    swarm.figures["GB at an unchanged pace (most)"] = (max(so_far) + left_s * max(rates)) / 1e9
    return [
        (before + _paced_bytes(node_of(machine), rate, interval_s, left_s)) / 1e9
        for machine, before, rate in zip(swarm.machines, so_far, rates, strict=True)
    ]


def _paced_bytes(node: WeightsNode, bytes_per_s: float, interval_s: float, left_s: float) -> float:
    """Let a node's pace space the remaining merges. Whatever else it has transferred goes on at the same rate."""
    pace, swarm = (
        TrafficPace(node.traffic_budget),
        SwarmPace(MemberProgress(0, 1, 1), 0.0, math.inf, frozenset()),
    )
    merge_bytes = 2 * node.mode.merge_bytes(len(node.contact.swarm.alive()))
    other_bytes_per_s = max(0.0, bytes_per_s - merge_bytes / interval_s)
    now_s = total = 0.0
    while now_s < left_s:
        pace.follow(
            swarm,
            merge_bytes=merge_bytes,
            run_s=node.write_budget.run_s,
            steps_per_s=node.steps_per_s,
            transferred=round(total),
            now_s=now_s,
        )
        gap_s = max(interval_s, pace.requested_s)
        now_s += gap_s
        total += merge_bytes + other_bytes_per_s * gap_s
    return total

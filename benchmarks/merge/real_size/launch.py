"""The launch of a public run: a crowd of volunteers arrives within minutes of its announcement."""

import math
import statistics
from dataclasses import dataclass, field

import trio

from benchmarks.merge.real_size.swarm import Swarm, node_of
from gossamer.gossip.merge.messages import MergeRecord
from gossamer.gossip.merge.rules.record import MergeRound
from gossamer.netsim.world.world import SimMachine

ANNOUNCED_S, ARRIVING_S = 60.0, 300.0
SETTLED_S, HOUR_S = 1800.0, 3600.0
TICK_S = 10.0
FIRST_MERGE_S_MAX = 600.0
MERGED_SHARES_MIN = (0.5, 0.85)
"""Of the steps that the volunteers had time for, in the first hour and in the second."""
WEIGHT_SHARE_MIN = 0.8
FOUNDER_BYTES_FACTOR_MAX, FACTOR_MEMBERS_MAX = 2.0, 16
BLAME = ("this node's connection", "gossamer doctor", "its device", "its disk")


@dataclass
class Tally:
    """What the founder's merges hold of the volunteers' steps, in tokens."""

    arrived_s: dict[str, float] = field(default_factory=dict)
    waited_s: dict[str, float] = field(default_factory=dict)
    merged: float = 0.0
    weighted: float = 0.0
    height: int = 0

    def follow(self, swarm: Swarm) -> None:
        chain = node_of(swarm.founder).mode.merger.chain
        for record in [each.record for each in chain.records() if each.record.height > self.height]:
            self._add(swarm, record, chain.round_after(record.parent) or MergeRound.after(record))
            self.height = record.height

    def _add(self, swarm: Swarm, record: MergeRecord, round_: MergeRound) -> None:
        weighting = node_of(swarm.founder).mode.shape.rules.weighting
        credited = weighting.credited(record, round_.members, round_.standings)
        for each, tokens in zip(
            record.contributors, weighting.tokens(record.contributors, round_.members), strict=True
        ):
            if each.peer in self.arrived_s and each.peer in credited and each.weight > 1:
                self.merged += each.weight
                self.weighted += each.weight * credited[each.peer] / tokens
                self.waited_s.setdefault(each.peer, trio.current_time() - self.arrived_s[each.peer])


async def launch(swarm: Swarm) -> None:
    """All volunteers arrive within five minutes. Use it with public; slowdownN applies only to them."""
    case, tally = swarm.case, Tally()
    await swarm.start(swarm.founder)
    swarm.watch()
    for number, machine in enumerate(swarm.machines[1:]):
        swarm.nursery.start_soon(
            _arrive, swarm, machine, ANNOUNCED_S + ARRIVING_S * number / case.members, tally
        )
    end_s = 60.0 * case.watch or 2 * HOUR_S
    await _follow(swarm, tally, SETTLED_S if end_s > SETTLED_S else 0.0)
    settled = {machine: sum(machine.traffic) for machine in swarm.machines}
    for hour in range(math.ceil(end_s / HOUR_S)):
        await _follow(swarm, tally, min(end_s, (hour + 1) * HOUR_S))
        _judge_hour(swarm, tally, hour)
        tally.merged = tally.weighted = 0.0
    _judge_traffic(swarm, settled, end_s - SETTLED_S)


async def _arrive(swarm: Swarm, machine: SimMachine, at_s: float, tally: Tally) -> None:
    await trio.sleep_until(at_s)
    tally.arrived_s[machine.peer] = at_s
    await swarm.start(machine)


async def _follow(swarm: Swarm, tally: Tally, until_s: float) -> None:
    while trio.current_time() < until_s:
        await trio.sleep(TICK_S)
        tally.follow(swarm)
        if round(trio.current_time() / TICK_S) % 6 == 0:
            problems = [text for each in swarm.world.up() for text in node_of(each).problems()]
            for text in problems:
                swarm.seen.note_problem(text)


def _judge_hour(swarm: Swarm, tally: Tally, hour: int) -> None:
    batch, now_s = swarm.case.spec.train.batch, trio.current_time()
    possible = sum(
        batch * (now_s - max(tally.arrived_s[each.peer], hour * HOUR_S)) / each.costs.step_s
        for each in swarm.machines[1:]
    )
    share, weight = tally.merged / possible, tally.weighted / (tally.merged or 1)
    swarm.figures[f"% merged in hour {hour + 1}"] = 100 * share
    swarm.figures[f"% weight in hour {hour + 1}"] = 100 * weight
    swarm.require(share >= MERGED_SHARES_MIN[min(hour, 1)], f"too few steps were merged in hour {hour + 1}")
    if hour:
        swarm.require(weight >= WEIGHT_SHARE_MIN, "the volunteers had too little weight")
        return
    waits_s = [tally.waited_s.get(peer, math.inf) for peer in tally.arrived_s]
    swarm.figures["min until in a merge (median)"] = min(statistics.median(waits_s), now_s) / 60
    swarm.figures["min until in a merge (most)"] = min(max(waits_s), now_s) / 60
    swarm.require(statistics.median(waits_s) <= FIRST_MERGE_S_MAX, "the median volunteer waited too long")


def _judge_traffic(swarm: Swarm, settled: dict[SimMachine, int], duration_s: float) -> None:
    blamed = [text for text in swarm.seen.problems.values() if any(words in text for words in BLAME)]
    swarm.require(not blamed, "a warning blamed a member's sound line or device")
    if duration_s <= 0:
        return
    rates = [(sum(each.traffic) - settled[each]) / duration_s for each in swarm.machines]
    swarm.figures["times the median's bytes at the founder"] = factor = rates[0] / statistics.median(rates)
    if swarm.case.members <= FACTOR_MEMBERS_MAX:
        swarm.require(factor <= FOUNDER_BYTES_FACTOR_MAX, "the founder carried the run")
    shares = [_budget_share(each, rate) for each, rate in zip(swarm.machines, rates, strict=True)]
    swarm.figures["% of the traffic budget (most)"] = 100 * max(shares)
    swarm.require(max(shares) <= 1, "a member would exceed the run's traffic budget")


def _budget_share(machine: SimMachine, bytes_per_s: float) -> float:
    """Return the share of the budget that a member uses if it keeps this rate for the rest of the run."""
    node = node_of(machine)
    budget, left_s = node.traffic_budget, node.mode.pace.swarm().progress.eta_s(1.0)
    assert budget is not None
    assert left_s is not None
    downloads = budget.downloads(node.spec.train.steps)
    return (downloads + sum(machine.traffic) + bytes_per_s * left_s) / budget.bytes_max

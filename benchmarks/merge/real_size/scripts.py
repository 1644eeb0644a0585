"""What happens in each kind of case, and what must hold."""

import itertools
import math
import statistics
from collections.abc import Awaitable, Callable

import trio

from benchmarks.merge.real_size.cases import MILLIONS, STATE_BYTES_PER_VALUE, UP_MBIT, Case
from benchmarks.merge.real_size.change import change
from benchmarks.merge.real_size.costs import costs
from benchmarks.merge.real_size.crash import crash
from benchmarks.merge.real_size.launch import launch
from benchmarks.merge.real_size.orphaned import orphaned
from benchmarks.merge.real_size.spike import spike
from benchmarks.merge.real_size.swarm import SETUP_TIMEOUT_S, Swarm, node_of, until
from benchmarks.merge.real_size.traffic import budget, limit
from benchmarks.merge.stand_in import MBIT
from gossamer.netsim.world.network import Route
from gossamer.netsim.world.world import SimMachine

JOIN_S_MAX = {2: 15 * 60, 4: 6 * 60}
"""The time for one member to join at the default size and bandwidth, by the number of members."""
RECEIVED_BYTES_PER_VALUE_MAX = 1.5 * STATE_BYTES_PER_VALUE
"""A member may download about one and a half states before it is in a merge."""
SLOWDOWN_MAX = 4
"""While a member catches up, the others' rotations may take this many times as long."""
STOP_S_MAX = 150
HANDOVER_S_MAX = 60
BUSY_HANDOVER_S_MAX = 150
"""The limit if the successor also has to serve a member that is catching up."""
CROWD_MERGES = 8
CROWD_MISSES_MAX = 1
"""How many contributions may be left for a later merge. Short intervals must not come from leaving members out."""
CROWD_GAP_S_MAX = 18
"""The median time between the merges of a full swarm, at the default size and bandwidth."""
STATES_SENT_MAX = 1.4
"""A repair may upload a branch once, a few partitions twice, and the next contribution."""
UPLINK_ERROR_MAX = 0.25
INTERRUPTED_SHARE = 0.75
"""A download is interrupted so late that starting it again would exceed the limit on received bytes."""
NIGHT_MERGES = 30
"""More than the number of rotations whose updates members retain."""
TRAINER_START_S = 30
PROBLEM_S_MIN = 210
"""However frequent merges are, a node measures its link for up to three minutes before it calls it slow."""


async def steady(swarm: Swarm) -> None:
    """Nothing happens. Four merges in a row must include everyone."""
    case = swarm.case
    await swarm.found(case.members)
    seen = swarm.observe()
    await until(lambda: len(seen.merges) >= 4, 6 * case.rotation_s)
    counts = [len(merge.contributors) for merge in seen.merges]
    swarm.figures["GB a day"] = seen.gb_per_day(swarm.founder)
    swarm.require(counts == [case.members] * 4, f"the merges had {counts} contributors")
    swarm.require(not seen.warnings, "a node logged a warning")


async def crowd(swarm: Swarm) -> None:
    """Many members train. Use partitions128, so that each of them can own a part of every merge."""
    case = swarm.case
    await swarm.found(case.members)
    seen = swarm.observe()
    await until(lambda: len(seen.merges) > CROWD_MERGES, 6 * case.rotation_s)
    gaps_s = [later.at_s - earlier.at_s for earlier, later in itertools.pairwise(seen.merges)] or [math.inf]
    swarm.figures["s between merges (median)"] = median_s = statistics.median(gaps_s)
    swarm.figures["s between merges (least)"] = min(gaps_s)
    swarm.figures["s between merges (most)"] = max(gaps_s)
    counts = [len(merge.contributors) for merge in seen.merges]
    swarm.require(
        case.members * len(counts) - sum(counts) <= CROWD_MISSES_MAX, f"the merges had {counts} contributors"
    )
    swarm.require(median_s <= CROWD_GAP_S_MAX, f"merges are more than {CROWD_GAP_S_MAX} s apart")


async def join(swarm: Swarm) -> None:
    """A member joins late. With awayN, its line fails during the download."""
    await _arrive(swarm)
    if swarm.case.away:
        swarm.nursery.start_soon(_interrupt_download, swarm, swarm.disconnect)
    await _expect_catch_up(swarm)


async def killed(swarm: Swarm) -> None:
    """A member joins late, is killed during the download, and starts again after awayN."""
    await _arrive(swarm)
    swarm.nursery.start_soon(_interrupt_download, swarm, swarm.reboot)
    await _expect_catch_up(swarm)


async def night(swarm: Swarm) -> None:
    """A member stops, and returns after the others have deleted the updates that it missed."""
    await swarm.found(swarm.case.members)
    with swarm.bypassing_links():
        await swarm.world.leave(swarm.last.number)
        await swarm.merge(NIGHT_MERGES)
    await swarm.mid_merge()
    await swarm.start(swarm.last)
    await _expect_catch_up(swarm)
    swarm.require(not swarm.seen.warnings, "a node logged a warning")


async def slow(swarm: Swarm) -> None:
    """A member joins on a downlink that is too slow for the updates. Its status must say so."""
    case = swarm.case
    half_an_update_bytes = case.values / 16
    swarm.set_downlink(swarm.last, half_an_update_bytes / case.rotation_s / MBIT)
    await _arrive(swarm)
    await _expect_problem(swarm, "slow")


async def relayed(swarm: Swarm) -> None:
    """A member joins through a public relay. Its status must name the relay as a problem."""
    for other in swarm.machines[:-1]:
        swarm.world.network.set_route(other.peer, swarm.last.peer, Route.PUBLIC_RELAY)
    await _arrive(swarm)
    await _expect_problem(swarm, "relay")


async def reboot(swarm: Swarm) -> None:
    """A member is killed, and starts again after awayN."""
    await _run_until_mid_merge(swarm)
    await swarm.reboot()
    await _expect_in_merge(swarm, swarm.case.away + 3 * swarm.case.rotation_s)


async def outage(swarm: Swarm) -> None:
    """A member's line fails for awayN. It must train on, and return without a fork."""
    await _run_until_mid_merge(swarm)
    mode = node_of(swarm.last).mode
    step = mode.trainer.step
    await swarm.disconnect()
    tokens = mode.trainer.tokens
    swarm.figures["steps while offline"] = mode.trainer.step - step
    await _expect_in_merge(swarm, swarm.case.away + 3 * swarm.case.rotation_s)
    await _expect_merged(swarm, tokens)
    has_forked = any(each.record.combines for each in mode.merger.chain.records())
    swarm.require(not has_forked, "the run forked")


async def fork(swarm: Swarm) -> None:
    """A member's line fails, and it merges alone. The repair must upload its branch about once."""
    case = swarm.case
    await _run_until_mid_merge(swarm)
    mode = node_of(swarm.last).mode
    with swarm.cut_off():
        await mode.merge_now(SETUP_TIMEOUT_S)
    tokens = mode.trainer.tokens
    await _expect_in_merge(swarm, 3 * case.upload_s(STATE_BYTES_PER_VALUE) + 3 * case.rotation_s)
    swarm.figures["states sent"] = swarm.seen.sent(swarm.last) / case.state_bytes
    swarm.require(swarm.figures["states sent"] <= STATES_SENT_MAX, "the branch was uploaded several times")
    await _expect_merged(swarm, tokens)


async def abandoned(swarm: Swarm) -> None:
    """All others are gone for good. After awayN, the last member must merge all its steps as it stops."""
    await _run_until_mid_merge(swarm)
    mode = node_of(swarm.last).mode
    with swarm.cut_off():
        await trio.sleep(swarm.case.away)
        seen = swarm.observe()
        await swarm.world.leave(swarm.last.number)
    swarm.figures["s to stop"] = seen.elapsed_s
    swarm.require(seen.elapsed_s <= STOP_S_MAX, "the stop took too long")
    swarm.require(mode.merge_host.progress.merged == mode.trainer.tokens, "steps were left unmerged")


async def pause(swarm: Swarm) -> None:
    """A member pauses for awayN."""
    await _run_until_mid_merge(swarm)
    seen = swarm.observe()
    away_s = swarm.case.away or swarm.case.rotation_s
    swarm.world.pause(swarm.last.number, away_s, restart_s=TRAINER_START_S)
    await trio.sleep(away_s)
    swarm.figures["GB a day while paused"] = seen.gb_per_day(swarm.last)
    await _expect_in_merge(swarm, 3 * swarm.case.rotation_s)


async def stop(swarm: Swarm) -> None:
    """A member stops cleanly. Its last steps must be merged without holding up the others."""
    case = swarm.case
    await _run_until_mid_merge(swarm)
    seen = swarm.observe()
    progress = node_of(swarm.last).mode.merge_host.progress
    await swarm.world.leave(swarm.last.number)
    swarm.figures["s to stop"] = seen.elapsed_s
    if _has_default_sizes(case):
        swarm.require(seen.elapsed_s <= STOP_S_MAX, f"stopping took over {STOP_S_MAX} s")
    unmerged = progress.unmerged // case.spec.train.batch
    swarm.require(not unmerged, f"{unmerged} steps were left unmerged")
    merges = len(seen.merges)
    await until(lambda: len(seen.merges) > merges, 6 * case.rotation_s)
    _expect_rotations_below(swarm, 1.5 * case.rotation_s)
    swarm.require(not seen.warnings, "a node logged a warning")


async def handover(swarm: Swarm) -> None:
    """The founder stops before the others have a vote. Use it with public."""
    founder, *volunteers = swarm.machines
    await swarm.found(1)
    await swarm.admit(volunteers)
    await trio.sleep(swarm.case.rotation_s)
    await swarm.mid_merge()
    await _expect_handover(swarm, [founder], volunteers[0], HANDOVER_S_MAX)


async def shifts(swarm: Swarm) -> None:
    """Both voters stop when one volunteer has just caught up, and another is downloading. Use it with public."""
    *voters, successor, last = swarm.machines
    await swarm.found(len(voters))
    await swarm.admit([successor])
    await swarm.start(last)
    await trio.sleep(60)
    await _expect_handover(swarm, voters, successor, BUSY_HANDOVER_S_MAX)
    await _expect_in_merge(swarm, 2 * swarm.case.upload_s(STATE_BYTES_PER_VALUE) + 3 * swarm.case.rotation_s)


async def _expect_handover(
    swarm: Swarm, leaving: list[SimMachine], successor: SimMachine, limit_s: float
) -> None:
    """The ``successor`` must soon build on the last merge of the members that are ``leaving``."""
    swarm.founder = successor
    seen = swarm.observe()
    chain, last_chain = node_of(successor).mode.merger.chain, node_of(leaving[-1]).mode.merger.chain
    for machine in leaving:
        await swarm.world.leave(machine.number)
    swarm.figures["s to stop"] = seen.elapsed_s
    seen, last = swarm.observe(), last_chain.current_round
    has_merged = await until(lambda: chain.current_round.height > last.height, SETUP_TIMEOUT_S)
    swarm.figures["s until the next merge"] = seen.elapsed_s
    swarm.require(has_merged and seen.elapsed_s <= limit_s, "the others did not merge in time")
    swarm.require(chain.holds(last.parent), "the others went on without the last merge")


async def finish(swarm: Swarm) -> None:
    """All members, or the steward, ask to finish. They must end with one model."""
    await _run_until_mid_merge(swarm)
    seen = swarm.observe()
    nodes = list(map(node_of, swarm.machines))
    for node in nodes[:1] if swarm.case.public else nodes:
        node.mode.request_finish(cancel=False)
    has_ended = await until(
        lambda: all(node.phase == "finished" for node in nodes), 4 * swarm.case.rotation_s
    )
    swarm.figures["s to finish"] = seen.elapsed_s
    swarm.require(has_ended, "the run did not finish in time")
    models = {last.weights_hash if (last := node.mode.merges.last) else None for node in nodes}
    swarm.require(len(models) == 1, f"the members ended with {len(models)} models")


SCRIPTS = {
    script.__name__: script
    for script in (
        steady,
        crowd,
        costs,
        join,
        killed,
        night,
        slow,
        relayed,
        reboot,
        crash,
        outage,
        fork,
        abandoned,
        pause,
        stop,
        handover,
        shifts,
        finish,
        limit,
        budget,
        spike,
        launch,
        orphaned,
        change,
    )
}


def _has_default_sizes(case: Case) -> bool:
    return (case.size, case.up, case.joiners) == (MILLIONS, UP_MBIT, 1)


async def _run_until_mid_merge(swarm: Swarm) -> None:
    await swarm.found(swarm.case.members)
    await swarm.mid_merge()


async def _arrive(swarm: Swarm) -> None:
    await swarm.found(swarm.case.holders)
    await swarm.mid_merge()
    for machine in swarm.machines[swarm.case.holders :]:
        await swarm.start(machine)


async def _interrupt_download(swarm: Swarm, interrupt: Callable[[], Awaitable[None]]) -> None:
    due_bytes = INTERRUPTED_SHARE * swarm.case.state_bytes
    await swarm.reach("the interruption", lambda: swarm.last.traffic[1] > due_bytes)
    swarm.figures["min until interrupted"] = swarm.seen.elapsed_s / 60
    await interrupt()


async def _expect_catch_up(swarm: Swarm) -> None:
    case = swarm.case
    limit_s = 2 * case.download_s + 3 * case.rotation_s
    if _has_default_sizes(case):
        limit_s = min(limit_s, JOIN_S_MAX.get(case.members, math.inf))
    await _expect_in_merge(swarm, limit_s + case.away)
    _expect_rotations_below(swarm, SLOWDOWN_MAX * swarm.usual_rotation_s)
    error = abs(swarm.seen.uplink_mbit / case.up - 1)
    swarm.require(error <= UPLINK_ERROR_MAX, f"the founder's estimate of its uplink was off by {error:.0%}")


async def _expect_in_merge(swarm: Swarm, limit_s: float) -> None:
    """Each late member must be in a merge with the founder in time. The figures are those of the worst one."""
    case = swarm.case
    seen = swarm.observe()
    waiting = swarm.machines[case.holders :]
    received: dict[int, int] = {}

    def are_all_in() -> bool:
        received.update({machine.number: seen.received(machine) for machine in waiting})
        waiting[:] = [machine for machine in waiting if not seen.have_merged(swarm.founder, machine)]
        return not waiting

    await until(are_all_in, 60 * case.wait or limit_s)
    swarm.figures["min without a merge" if waiting else "min until in a merge"] = seen.elapsed_s / 60
    swarm.figures["min allowed"] = limit_s / 60
    swarm.figures["GB received"] = max(received.values()) / 1e9
    swarm.figures["GB sent"] = seen.sent(swarm.last) / 1e9
    swarm.require(not waiting and seen.elapsed_s <= limit_s, "a member was not in a merge in time")
    bytes_max = RECEIVED_BYTES_PER_VALUE_MAX * case.values
    swarm.require(max(received.values()) <= bytes_max, f"a member received over {bytes_max / 1e9:.1f} GB")


async def _expect_merged(swarm: Swarm, tokens: int) -> None:
    """The last member's first ``tokens`` must reach the model, and no member may lose any."""
    progress = node_of(swarm.last).mode.merge_host.progress
    is_merged = await until(lambda: progress.merged >= tokens, 3 * swarm.case.rotation_s)
    swarm.figures["min until its steps are merged"] = swarm.seen.elapsed_s / 60
    lost = sum(node_of(each).mode.merge_host.progress.discarded.total() for each in swarm.machines)
    swarm.figures["tokens lost"] = lost
    swarm.require(is_merged and not lost, "steps were lost")


async def _expect_problem(swarm: Swarm, word: str) -> None:
    seen = swarm.observe()
    limit_s = 60 * swarm.case.wait or max(PROBLEM_S_MIN, 6 * swarm.case.rotation_s)
    is_shown = await until(lambda: any(word in text for text in seen.problems.values()), limit_s)
    swarm.figures["min until a problem" if is_shown else "min without a problem"] = seen.elapsed_s / 60
    swarm.figures["GB received"] = seen.received(swarm.last) / 1e9
    swarm.require(is_shown, f"the status shows no problem with the word {word!r}")
    _expect_rotations_below(swarm, SLOWDOWN_MAX * swarm.usual_rotation_s)


def _expect_rotations_below(swarm: Swarm, limit_s: float) -> None:
    swarm.require(swarm.longest_rotation_s < limit_s, f"a rotation of the others took over {limit_s:.0f} s")

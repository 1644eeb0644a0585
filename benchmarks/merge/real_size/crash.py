"""A member crashes in a merge that includes it, and the ``conservation`` checker counts its steps."""

import contextlib

import trio

from benchmarks.merge.real_size.swarm import SETUP_TIMEOUT_S, Swarm, node_of, until
from gossamer.gossip.merge.messages import MergeRecord
from gossamer.netsim.checkers.conservation import Conservation
from gossamer.netsim.world.marks import Steps

RESTART_S = 10
OFFLINE_S = 80
"""Long enough to train on, and too short to merge alone."""
LATE_MERGES = 33
"""More than the number of rotations whose updates members retain."""
RETURN_S_MAX = 900


async def crash(swarm: Swarm) -> None:
    """A member is killed in a merge that includes it, and trains offline. No later step may be lost or repeated."""
    case, last = swarm.case, swarm.last
    with swarm.bypassing_links():
        await swarm.found(case.members)
        await _take_checkpoint(swarm)
    with contextlib.ExitStack() as offline:
        record = await _cut_off_in_merge(swarm, offline)
        before = _steps_taken(swarm)
        await _restart(swarm, is_trainer=case.trainer)
        await trio.sleep(OFFLINE_S)
        if case.twice:
            await _crash_after_checkpoint(swarm)
        if case.late:
            with swarm.bypassing_links():
                await swarm.merge(LATE_MERGES)
    is_included = any(each.peer == last.peer for each in record.contributors)
    is_committed = any(each.record == record for each in node_of(swarm.founder).mode.merger.chain.records())
    swarm.require(is_included and is_committed, "the interrupted merge did not include the member")
    with swarm.bypassing_links():
        await _expect_merged_once(swarm, _steps_taken(swarm) & ~before)


def _conservation(swarm: Swarm) -> Conservation:
    return next(each for each in swarm.checkers if isinstance(each, Conservation))


def _steps_taken(swarm: Swarm) -> Steps:
    assert swarm.marks is not None
    return swarm.marks.taken_by(swarm.last.number)


async def _take_checkpoint(swarm: Swarm) -> None:
    mode = node_of(swarm.last).mode
    await mode.merges.wait_reported(mode.merger.head_height + 1)
    await mode.checkpointer.take()
    if swarm.case.old:
        await mode.merges.wait_reported(mode.merger.head_height + mode.shape.rotation + 1)


async def _cut_off_in_merge(swarm: Swarm, offline: contextlib.ExitStack) -> MergeRecord:
    """Cut the last member's line as soon as the founder has accepted the next record, and return that."""
    merger, accepted, is_cut = node_of(swarm.last).mode.merger, list[MergeRecord](), trio.Event()

    def cut(_: None, record: MergeRecord) -> None:
        if not accepted and record.parent == merger.head:
            accepted.append(record)
            offline.enter_context(swarm.cut_off())
            is_cut.set()

    _conservation(swarm).hook(node_of(swarm.founder).mode.merge_host.persist_results).after(cut)
    with trio.fail_after(SETUP_TIMEOUT_S):
        await is_cut.wait()
    return accepted[0]


async def _restart(swarm: Swarm, *, is_trainer: bool) -> None:
    if is_trainer:
        swarm.world.kill_trainer(swarm.last.number, RESTART_S)
        await trio.sleep(RESTART_S)
    else:
        swarm.world.kill(swarm.last.number)
        await trio.sleep(RESTART_S)
        await swarm.start(swarm.last)


async def _crash_after_checkpoint(swarm: Swarm) -> None:
    node = node_of(swarm.last)
    node.hold_training()
    await trio.sleep(2 * swarm.case.step_s)
    await node.mode.checkpointer.take()
    await _restart(swarm, is_trainer=False)
    await trio.sleep(OFFLINE_S / 2)


async def _expect_merged_once(swarm: Swarm, later: Steps) -> None:
    """Wait until the member has adopted merges with the ``later`` steps, so that the checker has seen all of them."""
    conservation, host = _conservation(swarm), node_of(swarm.last).mode.merge_host
    swarm.add_bypass(node_of(swarm.last))

    def is_merged() -> bool:
        inputs = (
            conservation.merged.latest(host.head, (host.local, at)) for at in range(host.shape.partitions)
        )
        has_all = all(each is not None and (each.steps | conservation.lost)[later].all() for each in inputs)
        return has_all and host.head == node_of(swarm.founder).mode.merge_host.head

    swarm.require(await until(is_merged, RETURN_S_MAX), "its steps were not merged in time")
    lost, repeated = (later & conservation.lost).sum(), conservation.repeated.sum()
    swarm.figures |= {
        "steps after the restart": int(later.sum()),
        "of them lost": int(lost),
        "steps repeated": int(repeated),
    }
    swarm.require(later.any() and not lost and not repeated, "steps were lost or repeated")

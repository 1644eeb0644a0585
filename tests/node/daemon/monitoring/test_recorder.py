"""The recorder adds contributions to the status, and keeps them across restarts."""

import pytest
import trio
from msgspec.structs import replace

from gossamer.node.daemon.monitoring.recorder import SAVE_S, HistoryRecorder, new_scalars
from gossamer.node.daemon.monitoring.tensorboard import Scalar
from gossamer.node.history import run_history
from gossamer.node.history.run_history import PATH, RunHistory, read_history
from gossamer.node.home.disk import LocalDisk
from gossamer.node.status import DataReading
from gossamer.training.spec.run_spec import RunSpec
from tests.cli.fake_node import custom_status, status_of
from tests.gossip.merge.rules.records import PEERS
from tests.node.daemon.dashboard.canned import CURVE, member
from tests.node.daemon.monitoring.event_files import scalars_in
from tests.node.history.chains import branch, new_chain

A, B, C = PEERS[:3]
STATUS = status_of(0, peer=A, display_name="Ada", tokens=900, peers=[member(B, name="Bo", tokens=700)])


@pytest.fixture
async def chain():
    chain = new_chain()
    await chain.add_branch(branch([], 2, {A: 20, B: 50, C: 30}))
    return chain


async def recorder_in(folder, chain):
    history = await read_history(LocalDisk(folder))
    return HistoryRecorder(
        history, spec=lambda: RunSpec(name="demo"), chain=chain, folder=folder, wall_time_s=float
    )


async def test_member_that_left_is_remembered_after_a_restart(tmp_path, chain):
    recorder = await recorder_in(tmp_path, chain)
    status = recorder.annotate(STATUS)
    assert (status.peers[0].merges_contributed, status.peers[0].merge_share) == (2, 0.5)
    await recorder.finish(status)

    restarted = await recorder_in(tmp_path, chain)
    contributions = restarted.annotate(replace(STATUS, peers=[])).contributions
    assert [(m.peer, m.name, m.tokens, m.merges, m.share) for m in contributions.members] == [
        (B, "Bo", 700, 2, 0.5),
        (C, "", 20, 2, 0.3),
        (A, "Ada", 900, 2, 0.2),
    ]
    assert restarted.history.curves[B].step == [49]


async def test_custom_run_records_its_loss_and_the_figures_that_prometheus_has(tmp_path, chain):
    recorder = await recorder_in(tmp_path, chain)
    status = recorder.annotate(custom_status(loss=-2.5e-6))
    await recorder.finish(status)
    assert recorder.history.curves[status.peer].loss == [-2.5e-6]
    written = {tag: value for tag, _, value in scalars_in(tmp_path / "tensorboard")}
    assert (written["loss/training"], written["speed/steps_per_second"]) == pytest.approx((-2.5e-6, 0.25))
    assert (written["node/merges_total"], written["node/sent_bytes_total"]) == (
        status.merges,
        status.bytes_sent,
    )


async def test_figures_are_written_once_at_the_runs_step_also_across_restarts(tmp_path, chain):
    for run_step, loss, points in [(60, 3.0, 1), (70, 3.0, 1), (80, 2.0, 2), (80, 1.5, 2)]:
        curve = replace(CURVE, points=CURVE.points[:points])
        recorder = await recorder_in(tmp_path, chain)
        await recorder.finish(recorder.annotate(replace(STATUS, run_step=run_step, loss=loss, curve=curve)))
    scalars = scalars_in(tmp_path / "tensorboard")
    assert [each[1:] for each in scalars if each[0] == "loss/training"] == [(60, 3.0), (80, 2.0), (80, 1.5)]
    assert [step for tag, step, _ in scalars if tag == "loss/held_out"] == [0, 80]


@pytest.mark.parametrize(("step", "is_written"), [(4999, False), (5005, False), (5006, True)])
def test_gap_between_two_points_grows_with_the_step(step, is_written):
    last = {"loss/training": Scalar("loss/training", 5000, 9.0)}
    scalars = new_scalars(replace(STATUS, step=step), last, final=False)
    assert any(each.tag in last for each in scalars) is is_written


async def test_large_swarm_lists_the_largest_shares_and_this_node(tmp_path, chain, monkeypatch):
    monkeypatch.setattr(run_history, "MEMBERS_LISTED_MAX", 2)
    monkeypatch.setattr(run_history, "MEMBERS_MAX", 3)
    recorder = await recorder_in(tmp_path, chain)
    strangers = [member(f"stranger-{number}", tokens=1) for number in range(10)]
    contributions = recorder.annotate(replace(STATUS, peers=strangers + STATUS.peers)).contributions
    assert [each.peer for each in contributions.members] == [B, A]
    assert {A, B} <= recorder.history.members.keys()
    assert len(recorder.history.members) <= 3


async def test_nothing_is_recorded_while_the_node_loads(tmp_path, chain):
    recorder = await recorder_in(tmp_path, chain)
    assert recorder.annotate(replace(STATUS, phase="starting")).contributions is None
    assert recorder.history == RunHistory()


async def test_damaged_file_is_recounted_from_the_chain(tmp_path, chain):
    recorder = await recorder_in(tmp_path, chain)
    status = recorder.annotate(STATUS)
    await recorder.finish(status)
    (tmp_path / PATH).write_bytes((tmp_path / PATH).read_bytes().replace(b'"merges":2', b'"merges":7'))
    assert (await recorder_in(tmp_path, chain)).annotate(STATUS).contributions == status.contributions


async def test_history_is_saved_on_a_timer_and_events_as_they_come(tmp_path, chain, mock_clock):
    recorder = await recorder_in(tmp_path, chain)
    saved = []

    def snapshot():
        saved.append((tmp_path / PATH).exists())
        if len(saved) == 4:
            scope.cancel()
        return recorder.annotate(replace(STATUS, curve=CURVE))

    async def advance():
        while True:
            # The recorder has a deadline only while it sleeps.
            if trio.lowlevel.current_statistics().seconds_to_next_deadline < SAVE_S:
                mock_clock.jump(0.6 * SAVE_S)
            await trio.lowlevel.checkpoint()

    async with trio.open_nursery() as nursery:
        scope = nursery.cancel_scope
        nursery.start_soon(advance)
        await recorder.run(snapshot)
    assert saved == [False, False, False, True]
    losses = [value for tag, _, value in scalars_in(tmp_path / "tensorboard") if tag.startswith("loss/")]
    assert losses == [2.75, *(point.loss for point in CURVE.points)]


async def test_write_errors_are_logged_once(tmp_path, chain, log_entries):
    recorder = await recorder_in(tmp_path, chain)
    (tmp_path / "tensorboard").touch()
    (tmp_path / PATH).mkdir()
    for _ in range(2):
        await recorder.finish(recorder.annotate(STATUS))
    assert [entry["text"].partition(":")[0] for entry in log_entries] == [
        "cannot write the TensorBoard file",
        "cannot write the run's history",
    ]


async def test_what_former_members_have_read_counts_after_a_restart_unless_the_data_has_changed(
    tmp_path, chain
):
    for tokens, reported, shown in [(900, 0.8, 0.8), (900, 0.3, 0.8), (700, 0.1, 0.1)]:
        recorder = await recorder_in(tmp_path, chain)
        reading = DataReading(sequences=9, tokens=tokens, epochs=reported, members=1, step_share=1.0)
        status = recorder.annotate(replace(STATUS, reading=reading))
        await recorder.finish(status)
        assert status.reading.epochs == recorder.history.epochs == shown


async def test_the_progress_does_not_fall_after_a_restart(tmp_path, chain):
    recorder = await recorder_in(tmp_path, chain)
    await recorder.finish(recorder.annotate(replace(STATUS, run_step=67)))
    restarted = await recorder_in(tmp_path, chain)
    assert [restarted.annotate(replace(STATUS, run_step=step)).run_step for step in (40, 70)] == [67, 70]
    restarted.annotate(replace(STATUS, phase="finished", run_step=100))
    assert restarted.annotate(replace(STATUS, run_step=80)).run_step == 80, "the run was reopened"


async def test_advice_names_the_members(tmp_path, chain):
    recorder = await recorder_in(tmp_path, chain)
    recorder.annotate(STATUS)
    status = recorder.annotate(replace(STATUS, peers=[], problems=[f"it is waiting for {B[-8:]}, unknown1"]))
    assert status.problems == [f"it is waiting for Bo ({B[-8:]}), unknown1"]

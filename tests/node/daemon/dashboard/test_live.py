"""The dashboard's event stream and its cost to the node, in virtual time."""

import dataclasses

import msgspec
import trio

from gossamer.netsim.world.determinism import SimClock
from gossamer.node.daemon.dashboard.live import (
    FAULT_PAUSE_S,
    IDLE_POLL_S_MAX,
    MERGE_MARKS_MAX,
    MESSAGES_BEHIND_MAX,
    WINDOWS_MAX,
    Dashboard,
    DashboardEvent,
)
from gossamer.node.daemon.dashboard.samples import PAUSE_S_MIN, SHARE, GeneratedSample
from gossamer.node.daemon.dashboard.scene import MonitoredNode
from gossamer.node.history.loss_curves import LossCurve
from tests.cli.fake_node import PEERS
from tests.node.daemon.dashboard.canned import LearningSource, ScriptedSource, member, watched


def read(event: bytes) -> DashboardEvent:
    return msgspec.json.decode(event.removeprefix(b"data: "), type=DashboardEvent)


async def test_new_window_gets_full_history_then_updates(autojump_clock: SimClock) -> None:
    dashboard = Dashboard(LearningSource())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(dashboard.run)
        await trio.sleep(100.5)
        window = dashboard.open_window()
        assert window is not None
        first, second = read(await window.receive()), read(await window.receive())
        nursery.cancel_scope.cancel()
    assert first.everything
    assert first.curves[PEERS[0]].step == list(range(1, 102))
    assert not second.everything
    assert second.curves[PEERS[0]].step == [102]


async def test_polling_slows_down_without_open_windows(autojump_clock: SimClock) -> None:
    subject = LearningSource()
    dashboard = Dashboard(subject)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(dashboard.run)
        await trio.sleep(86_400)
        looks = subject.polls
        await trio.sleep(1000)
        assert subject.polls - looks == 1000 / IDLE_POLL_S_MAX
        window = dashboard.open_window()
        assert window is not None
        await window.receive()
        with trio.fail_after(0.1):
            assert not read(await window.receive()).everything, "opening a window triggers a poll"
        nursery.cancel_scope.cancel()


async def events_of(*polls: list[MonitoredNode]) -> list[DashboardEvent]:
    """Return the event that an open window receives for each of ``polls``."""
    subject, events = ScriptedSource([]), []
    dashboard = Dashboard(subject)
    window = dashboard.open_window()
    assert window is not None
    await window.receive()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(dashboard.run)
        for subject.nodes in polls:
            events.append(read(await window.receive()))
        nursery.cancel_scope.cancel()
    return events


async def test_the_marks_of_merges_outlast_one_that_is_missed(autojump_clock: SimClock) -> None:
    heights = {10: 1, 11: 1, 20: 2, 40: 4, 50: 5}
    events = await events_of(*([watched(step=step, merges=height)] for step, height in heights.items()))
    assert [event.merge_steps for event in events] == [[10], [10], [10, 20], [10, 20, 40], [10, 20, 40, 50]]


async def test_too_many_merges_are_not_marked(autojump_clock: SimClock) -> None:
    events = await events_of(*([watched(step=n, merges=n)] for n in range(1, MERGE_MARKS_MAX + 2)))
    assert [len(event.merge_steps) for event in events[-2:]] == [MERGE_MARKS_MAX, 0]


async def test_each_member_has_a_curve_from_its_freshest_report(autojump_clock: SimClock) -> None:
    a, b, c = PEERS
    first = watched(0, step=10, peers=[member(b, step=5), member(c, step=7)])
    second = watched(1, step=11, peers=[member(a, step=4), member(c, step=6)])
    (event,) = await events_of([first, second])
    assert {peer: curve.step for peer, curve in event.curves.items()} == {a: [10], b: [11], c: [7]}


async def test_curve_that_was_cut_back_is_sent_again(autojump_clock: SimClock) -> None:
    events = await events_of(*([watched(step=step, peers=[])] for step in (10, 20, 15)))
    sent = [(event.everything, event.curves[PEERS[0]].step) for event in events]
    assert sent == [(False, [10]), (False, [20]), (True, [10, 15])]


async def test_curves_from_before_a_restart_are_shown(autojump_clock: SimClock) -> None:
    stored = {"gone": LossCurve([1, 2], [3.0, 2.0])}
    (event,) = await events_of([dataclasses.replace(watched(), curves=stored)])
    assert event.curves["gone"].step == [1, 2]


async def test_sampling_error_does_not_stop_the_dashboard(autojump_clock: SimClock) -> None:
    class Faulty(ScriptedSource):
        async def generate_sample(self, count: int) -> GeneratedSample | None:
            self.requests.append(count)
            raise MemoryError("out of device memory")

    subject = Faulty()
    dashboard = Dashboard(subject)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(dashboard.run)
        await trio.sleep(0.5)
        window = dashboard.open_window()
        assert window is not None
        with trio.move_on_after(2.5 * FAULT_PAUSE_S):
            async for _ in window:
                pass
        assert len(subject.requests) == 3
        assert subject.polls > 100
        nursery.cancel_scope.cancel()


async def test_slow_window_is_disconnected(autojump_clock: SimClock) -> None:
    dashboard = Dashboard(ScriptedSource())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(dashboard.run)
        await trio.sleep(0.5)
        windows = [dashboard.open_window() for _ in range(WINDOWS_MAX + 1)]
        assert windows.pop() is None, "the limit is reached"
        await trio.sleep(2 * MESSAGES_BEHIND_MAX)
        assert windows[0] is not None
        assert len([event async for event in windows[0]]) == MESSAGES_BEHIND_MAX
        assert dashboard.open_window() is not None, "its slot is free again"
        nursery.cancel_scope.cancel()


async def test_samples_are_generated_only_for_open_windows_and_within_budget(
    autojump_clock: SimClock,
) -> None:
    subject = ScriptedSource(text=GeneratedSample("", "def f():", cpu_s=1.0))
    assert subject.text is not None
    dashboard = Dashboard(subject)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(dashboard.run)
        await trio.sleep(1000)
        assert subject.requests == []
        window = dashboard.open_window()
        assert window is not None
        text = None
        with trio.move_on_after(1000):
            async for event in window:
                text = read(event).text
        assert text is not None
        assert text.text == "def f():"
        assert 1000 * SHARE <= len(subject.requests) * subject.text.cpu_s < 1000 * SHARE + 1
        window.close()
        await trio.sleep(1000)
        asked = len(subject.requests)
        await trio.sleep(1000)
        assert len(subject.requests) == asked, "no window is open"

        subject.text = None
        assert dashboard.open_window() is not None
        await trio.sleep(PAUSE_S_MIN)
        assert len(subject.requests) > asked
        nursery.cancel_scope.cancel()

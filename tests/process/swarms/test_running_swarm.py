"""One swarm of three real nodes, whose members are killed, stopped and upgraded while it is being watched."""

import re
from collections.abc import Callable, Sequence

import pytest
import trio

from gossamer.cli.testnet.node_process import free_ports
from gossamer.node.daemon.monitoring.http_server import CLIENTS_MAX
from gossamer.node.status import NodeStatus
from tests.node.daemon.dashboard.chromium import installed
from tests.process.swarm import (
    SPEC,
    gossamer,
    handed_over,
    merged_together,
    next_merge,
    node_processes,
    until,
)
from tests.process.swarms import page
from tests.process.swarms.watching import hold_open, top_of
from tests.scraping import scrape

pytestmark = pytest.mark.system

PATIENT = SPEC + "merge.period_s = 300\n"
"""A crashed member counts toward the quorum for 15 minutes, far longer than a test waits."""
PAUSE_S_MAX = SHOWN_S_MAX = 10.0


@pytest.fixture(scope="module")
def metrics_port():
    return free_ports(1)[0]


@pytest.fixture(scope="module")
def processes(tmp_path_factory, metrics_port):
    with node_processes(tmp_path_factory.mktemp("swarm"), nodes=3, spec=PATIENT) as nodes:
        nodes[1].settings["metrics_listen"] = f"127.0.0.1:{metrics_port}"
        yield nodes


@pytest.fixture
async def swarm(processes):
    """The three nodes, once those that are down have been started and all have merged."""
    for node in processes:
        if not node.up:
            node.start([other.address for other in processes if other.up])
    await next_merge(processes)
    await until(processes, lambda statuses: all(peer.state == "alive" for s in statuses for peer in s.peers))
    return processes


class Pauses:
    """Tracks the longest time for which one of ``peers`` took no local step."""

    def __init__(self, peers: Sequence[str]) -> None:
        self.longest_s = 0.0
        self._moved = dict.fromkeys(peers, (-1, 0.0))

    def watching(self, condition: Callable[[list[NodeStatus]], bool]) -> Callable[[list[NodeStatus]], bool]:
        """Wrap ``condition`` so that it also records the step of each status."""

        def observe(statuses: list[NodeStatus]) -> bool:
            for status in statuses:
                self._note(status.peer, status.step)
            return condition(statuses)

        return observe

    def _note(self, peer: str, step: int) -> None:
        if peer in self._moved:
            before, moved_s = self._moved[peer]
            if step == before:
                self.longest_s = max(self.longest_s, trio.current_time() - moved_s)
            else:
                self._moved[peer] = step, trio.current_time()


async def test_killed_founder_causes_no_pause_and_rejoins(swarm):
    founder, *rest = swarm
    before, *others = await until(swarm, lambda statuses: statuses[0].checkpoint_step > 0)
    founder.kill()
    pauses = Pauses([status.peer for status in others])
    without = await until(rest, pauses.watching(lambda s: merged_together(s, before.last_merge.height + 1)))

    founder.start([rest[0].address])
    (back,) = await until([founder], lambda statuses: statuses[0].phase != "starting")
    assert back.peer == before.peer
    assert back.step >= before.checkpoint_step
    last = await until(swarm, pauses.watching(lambda s: merged_together(s, without[0].last_merge.height + 1)))
    assert pauses.longest_s < PAUSE_S_MAX
    assert not any(status.refusals.get("hash") for status in last)


async def test_third_member_keeps_merging_while_one_stops_and_one_hands_over(swarm):
    stopping, stayer, upgraded = swarm

    async def stop():
        stopped = await trio.to_thread.run_sync(gossamer, "stop", "--home", stopping.home.data_folder)
        assert stopped.returncode == 0, stopped.stderr

    peers = [node.status.peer for node in swarm]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(stop)
        assert (await handed_over(upgraded.home, lambda: upgraded.up))["settled"]
    await next_merge([stayer])

    for node in (stopping, upgraded):
        node.start([stayer.address])
    assert [status.peer for status in await next_merge(swarm)] == peers
    for node in (stopping, upgraded):
        steps = re.findall(r"(node down|resumed) .*step=(\d+)", node.log_file.read_text())[-2:]
        assert steps == [("node down", steps[0][1]), ("resumed", steps[0][1])]


async def test_metrics_and_top_show_a_killed_peer_despite_slow_clients(swarm, metrics_port):
    _, watched, dead = swarm
    before, metrics = watched.status, await scrape(metrics_port)
    assert metrics["gossamer_members alive"] == metrics["gossamer_connections"] == 2
    assert metrics["gossamer_step"] >= before.step
    assert metrics["gossamer_received_bytes_total"] >= before.bytes_received > 0
    assert metrics["gossamer_merge_height"] >= before.last_merge.height
    assert metrics["process_open_fds"] < metrics["process_max_fds"]

    async with top_of(watched) as moments, trio.open_nursery() as nursery:
        assert (await anext(moments)).members["alive"] == 2
        for _ in range(2 * CLIENTS_MAX):
            nursery.start_soon(hold_open, metrics_port, 0.2)
        dead.kill()
        with trio.fail_after(SHOWN_S_MAX):
            async for moment in moments:
                if moment.members["alive"] == 1:
                    break
            while (metrics := await scrape(metrics_port))["gossamer_members alive"] == 2:
                await trio.sleep(0.2)
        (victim,) = [peer for peer in moment.status.peers if peer.state != "alive"]
        assert (victim.state, victim.connected) == ("suspect", False)
        assert metrics["gossamer_members suspect"] == 1
        await until([watched], lambda s: s[0].step > moment.status.step, seconds=PAUSE_S_MAX)
        nursery.cancel_scope.cancel()


@pytest.fixture
def chromium():
    """Skip the test before any node is started if Chromium is missing."""
    installed()


async def test_dashboard_shows_a_merge_and_a_killed_peer(chromium, swarm):
    await trio.to_thread.run_sync(page.watch, swarm[1], swarm[2])

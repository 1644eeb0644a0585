"""Real nodes yield a machine whose battery and GPU driver are stand-ins. With ``-s``, the test prints the delays."""

import json
import os
import subprocess
import sys
from collections import defaultdict
from itertools import dropwhile
from pathlib import Path

import psutil
import pytest
import trio

from gossamer.common.limits import Limits
from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.node.home.disk import LocalDisk
from tests.preloaded.shortcuts import shorten
from tests.process.observations import trainers_of
from tests.process.single_node import SingleNode
from tests.process.swarm import SPEC, gossamer, merged_together, report_same_merge, until

pytestmark = pytest.mark.system

POLL_S, STEADY_S, QUIET_S = 0.5, 0.9, 2.0


@pytest.fixture
def home_pc(tmp_path, monkeypatch):
    (tmp_path / "gpu").mkdir()
    (tmp_path / "run.toml").write_text(SPEC.replace("every_steps = 10", "every_steps = 20"))
    waits = {
        "node.daemon.process.machine_watch.POLL_S": POLL_S,
        "node.progress.yielding.STEADY_S": STEADY_S,
        "node.progress.yielding.QUIET_S_MIN": QUIET_S,
    }
    shorten(monkeypatch, waits)
    monkeypatch.setenv("HOME_PC", str(tmp_path))
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[1] / "home_pc"), prepend=os.pathsep)
    return tmp_path


@pytest.fixture
def game():
    with subprocess.Popen(
        [sys.executable, "-c", "import sys; sys.stdin.read()"], stdin=subprocess.PIPE
    ) as process:
        yield psutil.Process(process.pid)


def node_on(home_pc, name):
    node = SingleNode(home_pc, name)
    node.home.config_file.write_text('upnp = false\ndevice = "cpu"\nlisten = ["/ip4/127.0.0.1/tcp/0"]\n')
    return node


async def command(node, *arguments):
    return (await trio.to_thread.run_sync(gossamer, *arguments, "--home", node.home.data_folder)).stdout


def are_paused(statuses):
    return all(status.pause and status.pause.stage == "paused" for status in statuses)


async def timed(event, nodes, condition):
    began_s = trio.current_time()
    statuses = await until(nodes, condition)
    print(f"{event} after {trio.current_time() - began_s:.1f} s, at steps {[each.step for each in statuses]}")
    return statuses


async def pauses_and_resumes(nodes, cause, end_it):
    """Return the text of ``gossamer status`` during the pause."""
    paused = await timed(f"{cause}: paused", nodes, are_paused)
    assert [(each.pause.yields_to, each.checkpoint_step) for each in paused] == [
        (cause, each.step) for each in paused
    ]
    assert not any(trainers_of(node.process.pid) for node in nodes)
    text = " ".join((await command(nodes[0], "status")).split())
    end_it()

    def have_resumed(statuses):
        assert all(now.step >= before.step for now, before in zip(statuses, paused, strict=True))
        return all(now.step > before.step for now, before in zip(statuses, paused, strict=True))

    await timed(f"{cause}: resumed", nodes, have_resumed)
    return text


async def test_two_nodes_yield_to_the_battery_and_a_game_but_not_to_each_other(home_pc, game):
    nodes = first, second = node_on(home_pc, "first"), node_on(home_pc, "second")
    options = "--run", str(home_pc / "run.toml"), "--no-private"
    with first.running(*options, "--wait-for", "2"):
        (status,) = await until([first], lambda statuses: statuses[0].addresses)
        with second.running(
            *options, "--bootstrap", f"{status.addresses[0].split('/p2p/')[0]}/p2p/{first.peer}"
        ):
            await until(nodes, merged_together)
            await trio.sleep(STEADY_S + 2 * POLL_S)
            assert [each.pause for each in await until(nodes, lambda _: True)] == [None, None]

            (home_pc / "unplugged").touch()
            text = await pauses_and_resumes(nodes, "battery", (home_pc / "unplugged").unlink)
            assert all(
                part in text for part in ("on battery power", "gossamer resume", "pause_on_battery = false")
            )

            (use := home_pc / "gpu" / str(game.pid)).write_text("50")
            text = await pauses_and_resumes(nodes, "gpu", lambda: use.write_text("3"))
            assert all(part in text for part in (f"{game.name()} is using the GPU", "pause_for_gpu = false"))

            for node in nodes:
                await command(node, "pause")
            merge = json.loads(await command(first, "merge", "now", "--json"))
            statuses = await until(nodes, lambda statuses: report_same_merge(statuses, merge["height"]))
    trained, merged = {each.peer: each.tokens for each in statuses}, await merged_tokens(first)
    print(f"tokens trained: {list(trained.values())}, merged: {[merged[peer] for peer in trained]}")
    assert merged == trained


async def merged_tokens(node):
    run, weights = node.home.remembered_run(), defaultdict(list)
    chain = MergeChain(LocalDisk(node.home.run_folder(run)), run=run, limits=Limits())
    await chain.read()
    for committed in chain.records():
        for entry in committed.record.contributors:
            weights[entry.peer].append(entry.weight)
    # A contribution without any steps borrows one token from the next one that has some.
    return {peer: sum(dropwhile(lambda weight: weight == 1, each[::-1])) for peer, each in weights.items()}


async def test_a_node_starts_paused_on_battery_and_trains_at_low_priority_if_told_to(home_pc):
    node = node_on(home_pc, "node")
    (home_pc / "unplugged").touch()
    with node.running("--run", str(home_pc / "run.toml")):
        await until([node], are_paused)
        status = json.loads(await command(node, "status", "--json"))
        assert (status["step"], status["pause"]["yields_to"]) == (0, "battery")
        assert "resumed" in await command(node, "resume")
        await until([node], lambda statuses: statuses[0].step > 0)
        (trainer,) = trainers_of(node.process.pid)
        own = psutil.Process().nice()
        assert psutil.Process(node.process.pid).nice() == own
        assert trainer.nice() == (
            psutil.BELOW_NORMAL_PRIORITY_CLASS if sys.platform == "win32" else max(own, 10)
        )

"""Log rotation and upgrades of a long-running node."""

import contextlib
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import trio

from gossamer.cli.exit_codes import ExitCode
from gossamer.cli.testnet.node_process import free_ports
from gossamer.common.errors import GossamerError
from gossamer.node.daemon.control.socket import ask
from gossamer.node.home.folder import Home
from gossamer.node.status import NodeStatus
from tests.process.swarm import SPEC, WAIT_S_MAX, gossamer, report_same_merge, small_swarm, until

pytestmark = [pytest.mark.system, pytest.mark.slow]

MANUAL = Path(__file__).parents[2] / "docs" / "OPERATING.md"


@contextlib.contextmanager
def running(home: Home, *arguments: str | Path, **settings: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run ``gossamer run`` in ``home`` as a service manager would, and kill it when the block ends."""
    environment = {key: value for key, value in os.environ.items() if not key.startswith("GOSSAMER_")}
    process = subprocess.Popen(
        [sys.executable, "-P", "-m", "gossamer", "run", "--home", home.data_folder, *arguments],
        env=environment | {"OMP_NUM_THREADS": "1", "GOSSAMER_THREADS": "1"} | settings,
        stderr=subprocess.DEVNULL,
    )
    try:
        yield process
    finally:
        process.kill()
        process.wait()


async def status_when(home: Home, condition: Callable[[NodeStatus], object]) -> NodeStatus:
    """Return the node's status once it responds and ``condition`` holds."""
    with trio.fail_after(WAIT_S_MAX):
        while True:
            with contextlib.suppress(GossamerError):
                status = await ask(home.control_socket, "status", result_type=NodeStatus)
                if condition(status):
                    return status
            await trio.sleep(0.1)


async def handed_over(home: Home, collect: Callable[[], object]) -> dict[str, object]:
    """Return the output of ``gossamer stop --hand-over``. ``collect`` reaps the node, as a service manager does."""

    async def keep_collecting() -> None:
        while True:
            collect()
            await trio.sleep(0.1)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(keep_collecting)
        result = await trio.to_thread.run_sync(
            lambda: gossamer("stop", "--hand-over", "--json", "--home", home.data_folder)
        )
        nursery.cancel_scope.cancel()
    assert result.returncode == ExitCode.OK, result.stderr
    return json.loads(result.stdout)


def home_with_key(folder: Path, key: Path | None = None) -> Home:
    """Create a home, optionally with a copy of ``key`` as its identity."""
    assert gossamer("init", "--home", folder).returncode == ExitCode.OK
    home = Home.at(folder)
    if key is not None:
        shutil.copy(key, home.identity_file)
    return home


def events(*files: Path) -> list[str]:
    """Return the logged events. Every line must be valid JSON."""
    return [json.loads(line)["event"] for file in files for line in file.read_text().splitlines()]


def after_rotation(home: Home) -> None:
    """Run the logrotate script from the manual."""
    snippet = MANUAL.read_text().partition("postrotate\n")[2].partition("endscript")[0]
    script = snippet.replace("/home/ada/.local/state/gossamer", str(home.state_folder))
    assert str(home.lock_file) in script
    subprocess.run(["sh", "-ec", script], check=True, timeout=30)


async def test_log_rotation_loses_no_line(tmp_path: Path) -> None:
    home = home_with_key(tmp_path / "home")
    spec, logs = tmp_path / "run.toml", tmp_path / "logs"
    spec.write_text(SPEC.format(steps=100_000, merges=1))
    logs.mkdir()
    file, old = logs / "node.log", logs / "node.log.1"
    (port,) = free_ports(1)
    listen = f"/ip4/127.0.0.1/tcp/{port}"
    with running(home, "--run", spec, "--listen", listen, GOSSAMER_LOG_FILE=str(file)) as process:
        await status_when(home, lambda status: status.step > 0)
        file.rename(old)
        assert gossamer("merge", "now", "--home", home.data_folder).returncode == ExitCode.OK
        assert not file.exists()  # The node still writes to the moved file.
        after_rotation(home)
        with trio.fail_after(WAIT_S_MAX):
            while not file.exists():
                await trio.sleep(0.05)
        assert gossamer("merge", "now", "--home", home.data_folder).returncode == ExitCode.OK
        logs.rename(tmp_path / "away")
        after_rotation(home)  # Reopening fails, because the folder is gone.
        assert gossamer("merge", "now", "--home", home.data_folder).returncode == ExitCode.OK
        process.terminate()
        assert process.wait(WAIT_S_MAX) == ExitCode.OK
    after_rotation(home)  # With no node running, the script must not signal a reused pid.
    before, after = events(tmp_path / "away" / "node.log.1"), events(tmp_path / "away" / "node.log")
    assert (before.count("node up"), before.count("merged")) == (1, 1)
    assert (after[-1], after.count("merged")) == ("node down", 2)


async def test_hand_over_gives_bit_identical_weights(tmp_path: Path) -> None:
    spec, steps = tmp_path / "run.toml", 400
    spec.write_text(SPEC.format(steps=steps, merges=1))
    weights = []
    uninterrupted = home_with_key(tmp_path / "whole")
    interrupted = home_with_key(tmp_path / "parted", uninterrupted.identity_file)
    (port,) = free_ports(1)
    listen = ("--listen", f"/ip4/127.0.0.1/tcp/{port}")

    with running(interrupted, "--run", spec, *listen) as process:
        await status_when(interrupted, lambda status: status.step > 30)
        assert await handed_over(interrupted, process.poll) == {"pid": process.pid, "settled": True}
        assert process.returncode == ExitCode.HANDED_OVER
    with running(interrupted, *listen):  # Without --run, it resumes the home's last run.
        resumed = await status_when(interrupted, lambda status: status.phase != "starting")
        assert 30 < resumed.step < steps
        ended = await status_when(
            interrupted, lambda status: status.phase == "finished" and status.last_merge
        )
        weights.append(ended.last_merge.weights_hash)
    with running(uninterrupted, "--run", spec, *listen):
        ended = await status_when(
            uninterrupted, lambda status: status.phase == "finished" and status.last_merge
        )
        weights.append(ended.last_merge.weights_hash)
    assert weights[0] == weights[1]


async def test_node_keeps_its_membership_after_a_hand_over(tmp_path: Path) -> None:
    async with small_swarm(tmp_path, nodes=2, steps=16_000, merges=64) as (first, second):
        nodes = [first, second]
        before = (await until(nodes, lambda s: report_same_merge(s, 1)))[1]
        assert (await handed_over(second.home, lambda: second.up))["settled"]
        second.start([first.address])
        (back,) = await until([second], lambda s: s[0].phase == "training")
        assert (back.peer, back.step >= before.step) == (before.peer, True)
        height = (await until(nodes, lambda s: True))[0].last_merge.height
        both = await until(nodes, lambda s: report_same_merge(s, height + 1))
        assert before.peer in both[0].last_merge.contributors
        assert all(not status.refusals for status in both)

"""Log rotation and upgrades of a long-running node."""

import json
import subprocess
from pathlib import Path

import pytest
import trio

from gossamer.cli.exit_codes import ExitCode
from gossamer.cli.testnet.node_process import free_ports
from gossamer.node.home.folder import Home
from tests.process.daemon.lifecycle import home_with_key, running, status_when
from tests.process.swarm import (
    EXCHANGING,
    WAIT_S_MAX,
    gossamer,
    handed_over,
    with_steps,
)

pytestmark = pytest.mark.system

MANUAL = Path(__file__).parents[3] / "docs" / "OPERATING.md"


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
    spec.write_text(EXCHANGING)  # Under the adaptive schedule, not every merge is logged.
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
    spec, steps = tmp_path / "run.toml", 150
    spec.write_text(with_steps(steps, EXCHANGING))
    uninterrupted = home_with_key(tmp_path / "whole")
    interrupted = home_with_key(tmp_path / "parted", uninterrupted.identity_file)
    listen = ("--listen", "/ip4/127.0.0.1/tcp/0")

    async def result(home: Home) -> str:
        ended = await status_when(home, lambda status: status.phase == "finished" and status.last_merge)
        return ended.last_merge.weights_hash

    with running(uninterrupted, "--run", spec, *listen):
        with running(interrupted, "--run", spec, *listen) as process:
            await status_when(interrupted, lambda status: status.step > 10)
            assert await handed_over(interrupted, process.poll) == {"pid": process.pid, "settled": True}
            assert process.wait(WAIT_S_MAX) == ExitCode.HANDED_OVER
        with running(interrupted, *listen):  # Without --run, it resumes the home's last run.
            resumed = await status_when(interrupted, lambda status: status.phase != "starting")
            assert 10 < resumed.step < steps
            assert await result(interrupted) == await result(uninterrupted)

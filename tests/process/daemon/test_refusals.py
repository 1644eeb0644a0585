"""A real daemon reports an invalid home, key, port, spec or checkpoint without a traceback."""

import re
import socket
import subprocess
from pathlib import Path

import pytest

from gossamer.cli.exit_codes import ExitCode
from gossamer.node.home.creation import prepare_home
from gossamer.node.home.folder import Home
from tests.process.swarm import SPEC, gossamer, small_swarm, until

pytestmark = pytest.mark.system


@pytest.fixture
def home(tmp_path: Path) -> Home:
    prepare_home(home := Home.at(tmp_path / "home"))
    return home


@pytest.fixture
def spec_file(tmp_path: Path) -> Path:
    path = tmp_path / "run.toml"
    path.write_text(SPEC)
    return path


def refused(ran: subprocess.CompletedProcess[str], code: ExitCode, *words: str) -> None:
    """Assert that the command exited with ``code`` and printed ``words`` but no traceback."""
    assert ran.returncode == code, ran.stderr
    for word in words:
        assert word in ran.stderr
    assert "Traceback" not in ran.stderr


def test_world_readable_key_is_rejected(home: Home, spec_file: Path) -> None:
    home.identity_file.chmod(0o644)
    refused(gossamer("run", "--home", home.data_folder, "--run", spec_file), ExitCode.CONFIG, "chmod 600")


def test_port_in_use_is_reported(home: Home, spec_file: Path) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        address = f"/ip4/127.0.0.1/tcp/{taken.getsockname()[1]}"
        ran = gossamer("run", "--home", home.data_folder, "--run", spec_file, "--listen", address)
    refused(ran, ExitCode.TAKEN, address.rsplit("/", 1)[1])


def test_metrics_port_in_use_is_reported(home: Home, spec_file: Path) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        plan = ["--run", spec_file, "--listen", "/ip4/127.0.0.1/tcp/0", "--metrics-listen", address]
        ran = gossamer("run", "--home", home.data_folder, *plan)
    refused(ran, ExitCode.TAKEN, address.rpartition(":")[2], "metrics")


def test_misspelt_spec_key_is_rejected(home: Home, spec_file: Path) -> None:
    spec_file.write_text(spec_file.read_text().replace("width", "widht"))
    refused(
        gossamer("run", "--home", home.data_folder, "--run", spec_file), ExitCode.CONFIG, "widht", "width"
    )


def test_empty_data_folder_is_rejected(home: Home, spec_file: Path, tmp_path: Path) -> None:
    spec_file.write_text(spec_file.read_text() + 'data.source = "text"\n')
    (tmp_path / "empty").mkdir()
    ran = gossamer("run", "--home", home.data_folder, "--run", spec_file, "--data", tmp_path / "empty")
    refused(ran, ExitCode.CONFIG, "no text")


def test_run_without_a_spec_suggests_join(home: Home) -> None:
    ran = gossamer("run", "--home", home.data_folder, "--listen", "/ip4/127.0.0.1/tcp/0")
    assert ran.returncode in (ExitCode.FAILED, ExitCode.USAGE)
    assert "gossamer join" in ran.stderr


async def test_second_daemon_is_rejected_and_damaged_checkpoint_is_skipped(tmp_path: Path) -> None:
    async with small_swarm(tmp_path, nodes=1) as [node]:
        home = node.home
        first = (await until([node], lambda s: s[0].checkpoint_step > 0))[0]
        second = (await until([node], lambda s: s[0].checkpoint_step > first.checkpoint_step))[0]

        ran = gossamer("run", "--home", home.data_folder, "--run", tmp_path / "run.toml")
        refused(ran, ExitCode.TAKEN, "already running", "gossamer stop")

        node.kill()
        newest = max((home.run_folder(bytes.fromhex(second.run_id)) / "checkpoints").glob("*.safetensors"))
        newest.write_bytes(newest.read_bytes()[:-100])
        node.start([])
        back = (await until([node], lambda s: s[0].step > 0))[0]
        assert back.peer == first.peer
        # The node skips the damaged checkpoint and resumes from the previous one, not from step 0.
        log = node.log_file.read_text()
        assert first.checkpoint_step <= int(re.findall(r"resumed .*step=(\d+)", log)[-1]) <= back.step
        assert "damaged" in log

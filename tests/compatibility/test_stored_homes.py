"""Homes that commit f45b162 left behind open as their owner left them, and what they are asked is answered as before.

Each was written by two nodes of that commit on ``examples.npz``, and stopped in the middle of its run. ``answers.json``
is what their commands printed with ``--json``.
"""

from __future__ import annotations

import contextlib
import json
import shutil
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from gossamer.cli.main import main
from gossamer.node.home.folder import Home
from tests.process.single_node import running
from tests.process.swarm import WAIT_S_MAX

pytestmark = pytest.mark.process

HERE = Path(__file__).parent
EXAMPLES = HERE / "homes" / "examples.npz"
ANSWERS: dict[str, Any] = json.loads((HERE / "answers.json").read_text())

OFFLINE = (["config", "show"], ["config", "paths"], ["config", "limits"], ["keys", "show"], ["version"])
ONLINE = (["status"], ["peers"], ["eval"], ["invite"], ["export"])


class Left(NamedTuple):
    """How a home was left."""

    kind: str
    peer: str
    run: str
    step: int
    online: tuple[list[str], ...]


LEFT = (
    Left(
        kind="gossip",
        peer="12D3KooWQZjxdNNUEHPPmxdpLjAnoqiNdVvsNwWSFz1T4xmwPGfd",
        run="5ebfc20d88503e2f55c5f43a35087c05d608462e0e921e104a2bacdf7166084f",
        step=30463,
        online=ONLINE,
    ),
    Left(
        kind="one_byte",
        peer="12D3KooWQKMzKWpK2SUBKPUngCUT1pRFqUe32UNLDFtc44wmDe6P",
        run="8f26683dbe3aa4fe0ef45b6602516c065e8e79f1ecf853cc76ca7524a07553a5",
        step=5962,
        online=(*ONLINE, ["log", "show"], ["log", "verify"], ["advertise"]),
    ),
)
MERGE = (14, "d7061e65a53b64be883fdddce4c0770d34f395c1947c3b22e9fe04eb463b5f62")
"""Height of the last one in the gossip home, and the hash of its weights."""


@pytest.fixture
def ask(capfd: pytest.CaptureFixture[str], tmp_path: Path) -> Any:
    """What ``gossamer`` with some arguments prints as JSON for the home in ``tmp_path``."""

    def asked(*arguments: str) -> Any:
        capfd.readouterr()
        code = main([*arguments, "--json", "--home", str(tmp_path / "home")])
        said = capfd.readouterr()
        assert code == 0, said.err
        return json.loads(said.out)

    return asked


@contextlib.contextmanager
def opened(left: Left, folder: Path) -> Iterator[subprocess.Popen[bytes]]:
    """A node of this version in a copy of the home."""
    shutil.unpack_archive(HERE / "homes" / f"{left.kind}.zip", folder / "home")
    for path in (folder / "home").rglob("*"):
        path.chmod(0o700 if path.is_dir() else 0o600)
    command = [
        "-m",
        "gossamer",
        "run",
        "--home",
        str(folder / "home"),
        "--data",
        str(EXAMPLES),
        "--part",
        "1/2",
    ]
    with running([*command, "--listen", "/ip4/127.0.0.1/tcp/0", "--threads", "1"], folder / "log") as process:
        yield process


def once_begun(process: subprocess.Popen[bytes], folder: Path, ask: Any) -> Any:
    """Its status as soon as it has looked at what was left."""
    socket, end_s = Home.at(folder / "home").control_socket, time.perf_counter() + WAIT_S_MAX
    while process.poll() is None and time.perf_counter() < end_s:
        if (
            socket.exists()
            and (status := ask("status"))["step"]
            and (status["last_merge"] or status["records"])
        ):
            return status
        time.sleep(0.1)
    raise AssertionError((folder / "log").read_text()[-1000:])


def shape(value: Any) -> Any:
    """The keys in ``value``, at every depth; those that are peers' names are data."""
    if isinstance(value, dict):
        return {"PEER" if key.startswith("12D3KooW") else key: shape(inner) for key, inner in value.items()}
    return [shape(value[0])] if isinstance(value, list) and value and isinstance(value[0], dict) else None


def lacking(before: Any, now: Any, path: str = "") -> Iterator[str]:
    """Keys of ``before`` that ``now`` has not; what is not there at the moment may be null or an empty list."""
    if isinstance(before, dict) and now is not None:
        for key, inner in before.items():
            if key not in now:
                yield f"{path}.{key}"
            else:
                yield from lacking(inner, now[key], f"{path}.{key}")
    elif isinstance(before, list) and now:
        yield from lacking(before[0], now[0], f"{path}[]")


@pytest.mark.parametrize("left", LEFT, ids=[left.kind for left in LEFT])
def test_a_stored_home_goes_on_where_it_was_left(left: Left, tmp_path: Path, ask: Any) -> None:
    with opened(left, tmp_path) as process:
        status = once_begun(process, tmp_path, ask)
        assert (status["peer"], status["run_id"]) == (left.peer, left.run)
        assert status["step"] >= left.step
        if left.kind == "gossip":
            assert status["private"]
            assert (status["last_merge"]["height"], status["last_merge"]["weights_hash"]) == MERGE
        else:
            check = ask("log", "verify")
            assert (check["counts_alike"], check["comes_back"], check["damaged"]) == (True, True, [])
        for command in (*OFFLINE, *left.online):
            before = ANSWERS[f"{left.kind}: {'-'.join(command)}"]
            more = ["--out", str(tmp_path / "out.safetensors")] if command == ["export"] else []
            assert list(lacking(shape(before), shape(ask(*command, *more)))) == [], command
        assert ask("eval")["held_out_digest"] == ANSWERS["gossip: eval"]["held_out_digest"]
        assert ask("stop") == ANSWERS["gossip: stop"]
        assert process.wait(60) == 0

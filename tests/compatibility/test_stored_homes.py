"""Homes written by commit f45b162 still resume, and commands still print the same JSON keys for them.

Each home comes from a two-node run of that commit on ``examples.npz`` that was stopped midway.
``answers.json`` holds the ``--json`` output of that commit's commands.
"""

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
from tests.compatibility.answers import missing_keys, shape
from tests.process.single_node import running
from tests.process.swarm import WAIT_S_MAX

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("hurried")]

HERE = Path(__file__).parent
EXAMPLES = HERE / "homes" / "examples.npz"
ANSWERS: dict[str, Any] = json.loads((HERE / "answers.json").read_text())

OFFLINE = (["config", "show"], ["config", "paths"], ["config", "limits"], ["keys", "show"], ["version"])
ONLINE = (["status"], ["peers"], ["eval"], ["invite"], ["export"])


class StoredHome(NamedTuple):
    """The expected state of a stored home."""

    kind: str
    peer: str
    run: str
    step: int
    online: tuple[list[str], ...]


STORED_HOMES = (
    StoredHome(
        kind="one_byte",
        peer="12D3KooWQKMzKWpK2SUBKPUngCUT1pRFqUe32UNLDFtc44wmDe6P",
        run="8f26683dbe3aa4fe0ef45b6602516c065e8e79f1ecf853cc76ca7524a07553a5",
        step=5962,
        online=(*ONLINE, ["log", "show"], ["log", "verify"], ["advertise"]),
    ),
)


@contextlib.contextmanager
def opened(stored: StoredHome, folder: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run the current version in a copy of the stored home."""
    shutil.unpack_archive(HERE / "homes" / f"{stored.kind}.zip", folder / "home")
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


def wait_until_resumed(process: subprocess.Popen[bytes], folder: Path, ask: Any) -> Any:
    """Return the node's status once it has loaded the stored state."""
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


@pytest.mark.parametrize("stored", STORED_HOMES, ids=[stored.kind for stored in STORED_HOMES])
def test_stored_home_resumes(stored: StoredHome, tmp_path: Path, ask: Any) -> None:
    with opened(stored, tmp_path) as process:
        status = wait_until_resumed(process, tmp_path, ask)
        assert (status["peer"], status["run_id"]) == (stored.peer, stored.run)
        assert status["step"] >= stored.step
        check = ask("log", "verify")
        assert (check["counts_alike"], check["comes_back"], check["damaged"]) == (True, True, [])
        for command in (*OFFLINE, *stored.online):
            before = ANSWERS[f"{stored.kind}: {'-'.join(command)}"]
            more = ["--out", str(tmp_path / "out.safetensors")] if command == ["export"] else []
            assert list(missing_keys(shape(before), shape(ask(*command, *more)))) == [], command
        assert ask("eval")["held_out_digest"] == ANSWERS["gossip: eval"]["held_out_digest"]
        assert ask("stop") == ANSWERS["gossip: stop"]
        assert process.wait(60) == 0


def test_a_closed_home_exports_its_last_merge(tmp_path, capsys):
    shutil.unpack_archive(HERE / "homes" / "gossip.zip", tmp_path / "home")
    out = str(tmp_path / "out.safetensors")
    assert (
        main(["export", "--home", str(tmp_path / "home"), "--which", "merged", "--out", out, "--json"]) == 0
    )
    exported = json.loads(capsys.readouterr().out)
    assert exported["weights_hash"] == "d7061e65a53b64be883fdddce4c0770d34f395c1947c3b22e9fe04eb463b5f62"

"""Unpacks the homes that earlier releases wrote, and runs their nodes."""

import hashlib
import json
import re
import shutil
import socket
import time
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from gossamer.node.daemon.context import wall_time_s
from gossamer.node.home.folder import Home
from gossamer.node.runs.past_runs import past_runs, unreadable_runs
from gossamer.node.runs.run_options import OPTIONS_FILE
from gossamer.training.data.files.notes import read_note, write_note
from tests.process.single_node import running
from tests.process.swarm import WAIT_S_MAX

HOMES = Path(__file__).with_name("homes")
LOG = Path("log")
DEADLINE_S = 30 * 86_400
"""Stored deadlines have passed, so they are moved this far into the future."""
ANY_PORT = ("--listen", "/ip4/127.0.0.1/tcp/0")


@pytest.fixture
def unpack(tmp_path, monkeypatch):
    """A function that makes a stored home the ``home`` in the current directory, with its data beside it.

    Any ``others`` are made ready too, and keep their names.
    """

    def run(release, name, *others):
        shutil.unpack_archive(HOMES / f"{release}.zip", tmp_path)
        restore((tmp_path / name).rename(tmp_path / "home"))
        for other in others:
            restore(tmp_path / other)

    def restore(home):
        key = Ed25519PrivateKey.from_private_bytes(bytes.fromhex((home / "identity.seed").read_text()))
        (home / "identity.key").write_bytes(
            key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        )
        with (home / "config.toml").open("a") as settings:
            settings.write('listen = ["/ip4/127.0.0.1/tcp/0"]\nlan = false\nupnp = false\ndevice = "cpu"\n')
        for file in home.glob("**/dht_nodes.json"):
            file.unlink()  # It names ports that are not this test's.
        for pattern in ("runs/*/options.json", "runs/*/base-path", "specs/*.json", "**/origin"):
            for file in home.glob(pattern):
                file.write_text(file.read_text().replace("/stored/", f"{tmp_path.as_posix()}/"))
        for note in home.glob("specs/*.origin"):
            write_note(note, read_note(note, bytes).replace(b"/stored", bytes(tmp_path)))
        for request in home.glob("runs/*/finish.json"):
            request.write_text(json.dumps({"at_s": wall_time_s() + DEADLINE_S}))
        for peers in home.glob("runs/*/peers.json"):
            peers.write_text(re.sub(r"/tcp/\d+", f"/tcp/{absent_peer.getsockname()[1]}", peers.read_text()))
        for path in (home, *home.rglob("*")):
            path.chmod(0o700 if path.is_dir() else 0o600)

    monkeypatch.chdir(tmp_path)
    with socket.socket() as absent_peer:
        absent_peer.bind(("127.0.0.1", 0))
        yield run


def status_when(ask, process, condition, home="home"):
    end_s = time.perf_counter() + WAIT_S_MAX
    while not (Home.at(Path(home)).control_socket.exists() and condition(status := ask("status", home=home))):
        assert process.poll() is None, LOG.read_text()[-1000:]
        assert time.perf_counter() < end_s, LOG.read_text()[-1000:]
        time.sleep(0.3)
    return status


def node(*options, home="home"):
    return running(["-m", "gossamer", "run", "--home", home, "--threads", "1", *options], LOG)


def off_hours():
    """Return options that keep a node from training until it is resumed."""
    hour = time.localtime().tm_hour
    return "--hours", f"{(hour + 11) % 24:02}:00-{(hour + 13) % 24:02}:00"


def head(status):
    return status["last_merge"] and status["last_merge"]["weights_hash"]


def has_result(status):
    return status["phase"] == "finished" and status["result"] and status["result"]["loss_after"]


def contents(run, home="home"):
    """Return the hash of each file of the run whose id begins with ``run``."""
    (folder,) = Path(home, "runs").glob(f"{run[:16]}*")
    files = filter(Path.is_file, folder.rglob("*"))
    return {file.relative_to(folder): hashlib.sha256(file.read_bytes()).hexdigest() for file in files}


def has_company(status):
    return any(peer["state"] == "alive" and peer["connected"] for peer in status["peers"])


def digest_of(tensors):
    """Hash the names and the values of an export, whatever its metadata."""
    parts = [name.encode() + tensors[name].numpy().tobytes() for name in sorted(tensors)]
    return hashlib.sha256(b"".join(parts)).hexdigest()[:16]


def stored_runs(home):
    assert not unreadable_runs(home)
    runs = {run.id: contents(run.id.hex()) for run in past_runs(home)}
    return {
        run: {file: each for file, each in files.items() if file.suffix not in (".partial", ".part")}
        for run, files in runs.items()
    }


def without_options(runs):
    """The start that follows the migration stores its options at once."""
    return {run: files | {Path(OPTIONS_FILE): None} for run, files in runs.items()}

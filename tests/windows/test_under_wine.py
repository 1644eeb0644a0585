"""Whole commands and programs under Wine."""

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import trio

from gossamer.cli.exit_codes import ExitCode
from gossamer.common.buffers import MAPPED_FILE_BYTES_MIN
from gossamer.common.errors import GossamerError
from gossamer.node.daemon.control.endpoints import LoopbackEndpoint
from gossamer.node.daemon.control.socket import ask
from gossamer.node.home.folder import Home
from gossamer.training.publish.receipt import RECEIPT
from gossamer.training.spec.run_spec import RECIPE
from tests.process.swarm import ENDLESS, gossamer, with_steps
from tests.sources import ROOT
from tests.windows.wine import LOOPBACK_ONLY, PACED, Process, Wine, wait_for

pytestmark = pytest.mark.timeout(3600)

PLATFORM_TESTS = (
    "tests/windows/native",
    "tests/common/system/test_files.py",
    "tests/common/system/test_shell.py",
    "tests/node/daemon/control/test_endpoints.py",
    "tests/training/test_kernel_loading.py",
    "tests/p2p/libp2p/tcp/test_dialled_socket.py",
)

LORA = f"""
name = "mixed"
recipe = {RECIPE}
model.kind = "huggingface"
model.name = "EleutherAI/pythia-14m"
model.revision = "cf967c0a9a04383db6f7b1108d86b2962634b4ac"
model.context = 32
model.lora.rank = 128
data.source = "jsonl"
data.held_out_bytes = 4096
train.steps = {ENDLESS}
train.batch = 1
exchange.every_steps = 8
"""
"""The rank makes a checkpoint large enough to be mapped."""


def test_platform_tests(wine: Wine) -> None:
    files = [ROOT / name for name in PLATFORM_TESTS]
    done = wine.start(
        "-m", "pytest", "-q", "-p", "no:cacheprovider", "-c", ROOT / "pyproject.toml", *files
    ).wait()
    print(done.out.splitlines()[-1])
    assert "skipped" not in done.out


def status_in(home: Path) -> dict[str, Any]:
    """Return the status of a Linux or a Windows node, or nothing. Starting a command for each poll would be slow."""
    with pytest.MonkeyPatch.context() as patch:
        if (path := home / "control.json").exists():
            patch.setattr("gossamer.node.daemon.control.socket.endpoint_at", LoopbackEndpoint)
            # Wine turns the administrators' access into permissions for the group.
            patch.setattr("gossamer.node.daemon.control.endpoints.other_readers", lambda _: "")
        else:
            path = Home.at(home).control_socket
        try:
            return trio.run(ask, path, "status")
        except GossamerError:
            return {}


@pytest.fixture
def linux(tmp_path: Path) -> Iterator[Process]:
    """A Linux node in the home ``linux``, which starts the run LORA and waits for a second member."""
    lines = (json.dumps({"text": f"The café has {n} tables → {4 * n} chairs."}) for n in range(400))
    (tmp_path / "data.jsonl").write_text("\n".join(lines))
    (tmp_path / "run.toml").write_text(LORA)
    options = [
        "--home",
        "linux",
        "--run",
        "run.toml",
        "--data",
        "data.jsonl",
        "--part",
        "1/2",
        "--wait-for",
        "2",
    ]
    settings = {"PYTHONPATH": f"{PACED}:{ROOT}", "PACED_STEP_S": "1"}
    with (tmp_path / "linux.err").open("wb") as log:
        node = subprocess.Popen(
            [sys.executable, "-m", "gossamer", "run", *options],
            cwd=tmp_path,
            env=os.environ | LOOPBACK_ONLY | settings,
            stderr=log,
        )
    yield Process(node, tmp_path / "linux")
    node.kill()
    node.wait()


def test_mixed_swarm(wine: Wine, linux: Process, tmp_path: Path) -> None:
    ours, theirs = tmp_path / "my home é", tmp_path / "linux"
    home = ("--home", ours.name)
    wine.environment["PACED_STEP_S"] = "1"

    def merged_together(above: int) -> int:
        """Return the height of the last merge, if both nodes have it and have contributed to it."""
        merges = [status_in(each).get("last_merge") or {} for each in (ours, theirs)]
        agree = len({(merge.get("record"), merge.get("weights_hash")) for merge in merges}) == 1
        is_new = agree and len(merges[0].get("contributors", ())) == 2 and merges[0]["height"] > above
        return merges[0]["height"] if is_new else 0

    def checkpoints() -> set[Path]:
        return set(ours.glob("runs/*/checkpoints/*.safetensors"))

    wait_for(lambda: status_in(theirs).get("phase") == "waiting", linux)
    invite = json.loads(gossamer("invite", "--json", "--home", theirs).stdout)["invite"]
    node = wine.start("-m", "gossamer", "join", invite, *home, "--data", "data.jsonl", "--part", "2/2")
    wait_for(lambda: merged_together(0), node, linux)
    saved_step = wait_for(lambda: status_in(ours).get("checkpoint_step"), node)
    assert wine.ask("status", *home)["run_id"] == status_in(theirs)["run_id"]

    wine.kill(status_in(ours)["pid"])
    node.wait(None)
    before = checkpoints()
    assert min(file.stat().st_size for file in before) > MAPPED_FILE_BYTES_MIN
    node = wine.start("-m", "gossamer", "run", *home)
    assert wait_for(lambda: status_in(ours).get("checkpoint_step"), node) >= saved_step
    height = status_in(theirs)["last_merge"]["height"]
    wait_for(lambda: merged_together(height), node, linux)

    top = wine.in_terminal("-m", "gossamer", "top", *home)
    top.expect("mixed")
    top.type("q")
    assert top.wait() == 0

    wine.gossamer("finish", "--now", *home)
    wait_for(lambda: {status_in(each).get("phase") for each in (ours, theirs)} == {"finished"}, node, linux)
    assert gossamer("export", "--home", theirs, "--out", tmp_path / "from-linux").returncode == 0
    for _ in range(2):  # The second export replaces the first.
        wine.gossamer("export", *home, "--out", "from-windows")
    assert_same_export(tmp_path / "from-linux", tmp_path / "from-windows")
    assert wine.ask("eval", *home)["loss"] > 0
    assert wine.ask("sample", *home, "The café")["text"]
    wine.gossamer("stop", *home)
    node.wait()
    assert not before & checkpoints(), "the checkpoint that was mapped on resuming has been deleted"
    assert not list(ours.rglob("gossamer-weights-*"))
    assert '"level": "error"' not in node.err


def assert_same_export(first: Path, second: Path) -> None:
    """The model card and its chart describe the node's own view of the run, so they may differ."""
    assert sorted(os.listdir(first)) == sorted(os.listdir(second))
    compared = [file.name for file in first.iterdir() if file.suffix not in (".md", ".png", ".svg")]
    compared.remove(RECEIPT)  # It has the card's hash.
    assert "adapter_model.safetensors" in compared
    assert [name for name in compared if (first / name).read_bytes() != (second / name).read_bytes()] == []
    assert b"\r" not in (second / "README.md").read_bytes()
    print("identical:", *sorted(compared))


def test_testnet(wine: Wine, tmp_path: Path) -> None:
    (tmp_path / "run.toml").write_text(with_steps(60))
    report = wine.ask("testnet", "up", "--run", "run.toml", "--nodes", "2")
    assert report["weights_hash"]
    assert (tmp_path / "swarm" / "merged.safetensors").exists()
    assert wine.gossamer("testnet", "logs").out.count("==> ") == 2
    assert not list(tmp_path.glob("swarm/*/control.json")), "the nodes have stopped cleanly"
    wine.gossamer("testnet", "down", "--purge")
    assert not (tmp_path / "swarm" / "node-1").exists()


def test_own_loop(wine: Wine) -> None:
    wine.environment["GOSSAMER_HOME"] = "home"
    done = wine.start(ROOT / "examples" / "own_loop.py").wait()
    assert float(re.findall(r"held-out accuracy: (\S+)", done.out)[-1]) > 0.9
    wine.gossamer("status", code=ExitCode.NO_DAEMON)


def test_closed_window_and_service(wine: Wine, tmp_path: Path) -> None:
    home = tmp_path / "home"
    wine.environment["GOSSAMER_HOME"] = "home"
    (tmp_path / "run.toml").write_text(with_steps(ENDLESS))
    node = wine.start("-m", "gossamer", "run", "--run", "run.toml")
    step = wait_for(lambda: status_in(home).get("step"), node)
    wine.close_window(status_in(home)["pid"])
    node.wait()
    assert wine.ask("runs")["runs"][0]["step"] >= step

    name = ("--name", f"test-{os.getpid()}")
    wine.gossamer("service", "install", "--now", "--bootstrap-only", *name)
    try:
        wait_for(lambda: status_in(home))
        assert wine.ask("service", "status", *name)["pid"] == status_in(home)["pid"]
    finally:
        wine.gossamer("service", "uninstall", *name)
    wait_for(lambda: not status_in(home))
    assert "not installed" in wine.gossamer("service", "status", *name, code=ExitCode.NO_DAEMON).out


def test_keyboard(wine: Wine) -> None:
    program = """
from gossamer.cli.inputs.pasted import read_pasted
from gossamer.common.system.terminal import line_editor
print("paste:", flush=True)
pasted = read_pasted(lambda text: "end" in text)
typed = line_editor()("chat:")
print(f"read:{sum(map(len, pasted.split()))}:{typed[::-1]}")
"""
    terminal = wine.in_terminal("-c", program)
    terminal.expect("paste:")
    terminal.type("secret\x1b[A\rend\rmore\r")
    terminal.expect("chat:")
    terminal.type("abx\x7fc\r")
    terminal.expect("read:13:cba")
    assert "secret" not in terminal.screen


def test_commands_without_a_node(wine: Wine, tmp_path: Path) -> None:
    wine.environment["GOSSAMER_HOME"] = "home"
    wine.gossamer("init")
    assert wine.ask("keys", "renew")["former"]["peer"] != wine.ask("keys", "show")["peer"]
    assert wine.ask("config", "paths")["control"].endswith("control.json")
    (tmp_path / "texts" / "inner").mkdir(parents=True)
    (tmp_path / "texts" / "inner" / "a.txt").write_text("The café → tables.\n" * 4000)
    wine.gossamer("train", "new", "run.toml", "--data", "texts")
    assert "café → tables" in wine.gossamer("data", "show", "--run", "run.toml", "--data", "texts").out

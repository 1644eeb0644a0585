"""``gossamer testnet`` end to end, including the commands that control a running testnet."""

import contextlib
import os
import signal
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from safetensors.torch import load_file

from gossamer.cli.exit_codes import ExitCode
from gossamer.cli.testnet.folder import supervisor_home
from gossamer.cli.testnet.live_view import NodeRow
from gossamer.cli.testnet.report import FinalReport
from gossamer.node.home.folder import AlreadyRunning, Home
from gossamer.training.data.batches.corpus import Corpus
from gossamer.training.inner.trainer import Trainer
from gossamer.training.outer.averaging import weights_hash
from gossamer.training.spec.run_spec import load_run_spec, run_id
from tests.process.swarm import WAIT_S_MAX, gossamer, with_steps
from tests.training.exports import load_exported
from tests.training.one_byte.adapters import write_texts
from tests.training.tiny_models import save_model

pytestmark = pytest.mark.system

STEPS = 60
POLL_S = 1.0


class Status(msgspec.Struct):
    """The output of ``gossamer testnet status --json``."""

    nodes: list[NodeRow]
    report: FinalReport | None


def ask(*arguments: str | Path, prints: Any) -> Any:
    """Run a ``gossamer testnet`` command that must succeed, and decode its one line of JSON."""
    ran = gossamer("testnet", *arguments, "--json", "--quiet")
    assert (ran.returncode, ran.stderr) == (ExitCode.OK, "")
    (line,) = ran.stdout.splitlines()
    return msgspec.json.decode(line, type=prints)


def when(folder: Path, condition: Callable[[list[NodeRow]], bool]) -> list[NodeRow]:
    """Return the nodes of a running testnet once ``condition`` holds."""
    rows: list[NodeRow] = []
    end_s = time.perf_counter() + WAIT_S_MAX
    while time.perf_counter() < end_s:
        rows = ask("status", "--dir", folder, prints=Status).nodes
        if condition(rows):
            return rows
        time.sleep(POLL_S)
    raise AssertionError(f"not within {WAIT_S_MAX} s: {rows}")


def is_up(home: Home) -> bool:
    """Return whether a process holds this home's lock, which the kernel releases however the process ends."""
    try:
        with home.lock():
            return False
    except AlreadyRunning:
        return True


@pytest.fixture
def spec_file(tmp_path: Path) -> Path:
    path = tmp_path / "run.toml"
    path.write_text(with_steps(STEPS))
    return path


def test_two_nodes_and_one_alone_end_with_one_model(tmp_path: Path, spec_file: Path) -> None:
    folder = tmp_path / "swarm"
    report = ask(
        "up", "--run", spec_file, "--nodes", "2", "--alone", "1", "--dir", folder, prints=FinalReport
    )

    spec = load_run_spec(spec_file)
    assert report.run_id == run_id(spec).hex()
    assert report.weights_agree
    assert {(node.weights_hash, node.record) for node in report.nodes} == {
        (report.weights_hash, report.record)
    }
    assert len({node.peer for node in report.nodes}) == 2
    for node in report.nodes:
        assert (node.state, node.contributed, node.restarts) == ("finished", True, 0)
        assert min(node.bytes_sent, node.bytes_received) > 0
        assert 0 < node.loss_merged < 5
        assert 0 < node.loss_before < 5
    assert max(node.steps for node in report.nodes) >= STEPS
    (alone,) = report.alone
    assert (alone.part, alone.steps) == ("", STEPS)
    assert report.difference == pytest.approx(report.merged_loss - alone.loss)
    assert report.margin > 0
    assert len(report.sample) > 100

    # The exported model loads with safetensors alone.
    tensors = load_file(report.exported)
    assert sum(tensor.numel() for tensor in tensors.values()) == spec.model.parameters
    assert report.exported_bytes == os.path.getsize(report.exported)
    # It is the merged model, and its held-out loss matches the report.
    corpus = Corpus.load("stdlib", None)
    trainer = Trainer.build(spec, corpus, run=run_id(spec), peer="judge", device="cpu")
    exported = load_exported(Path(report.exported).read_bytes(), trainer.layout)
    assert exported.spec == spec
    assert weights_hash(exported.values).hex() == report.weights_hash
    assert trainer.task.held_out_digest.hex() == report.held_out_digest
    assert trainer.evaluate(exported.values) == pytest.approx(report.merged_loss, abs=1e-6)

    # The report is still available after the testnet has stopped.
    after = ask("status", "--dir", folder, prints=Status)
    assert after == Status(nodes=[], report=report)


@pytest.mark.parametrize(
    ("options", "weights"),
    [
        ("--share-data", "adapter_model.safetensors"),
        ("--from-scratch", "model.safetensors"),
        ("--one-byte", "adapter_model.safetensors"),
    ],
)
def test_a_job_is_rehearsed_up_to_its_export(tmp_path: Path, options: str, weights: str) -> None:
    save_model(tmp_path / "base", "llama")
    data = write_texts(tmp_path / "data.jsonl")
    job = ["--model", tmp_path / "base", "--data", data, "--steps", "20", options]
    ran = gossamer("testnet", "up", "-n", "2", "--dir", tmp_path / "swarm", *job, "--json")
    assert ran.returncode == ExitCode.OK, ran.stderr
    report = msgspec.json.decode(ran.stdout, type=FinalReport)
    assert report.weights_agree
    assert report.merged_loss < report.start_loss
    assert load_file(Path(report.exported) / weights)
    assert options in report.real_run
    assert ran.stderr.rstrip().endswith(report.real_run)


def test_own_program_survives_a_killed_member(tmp_path: Path) -> None:
    program = [sys.executable, Path(__file__).parents[3] / "examples" / "own_loop.py"]
    ran = gossamer("testnet", "up", "-n", "3", "--kill-demo", "--dir", tmp_path, "--json", "--", *program)
    assert ran.returncode == ExitCode.OK, ran.stderr
    report = msgspec.json.decode(ran.stdout, type=FinalReport)
    assert [(node.state, node.restarts) for node in report.nodes] == [
        ("finished", count) for count in (0, 0, 1)
    ]
    assert {node.weights_hash for node in report.nodes} == {report.weights_hash}
    assert report.logged["node-1"]["loss"] < 1
    assert "0.weight" in load_file(report.exported)
    assert not any(is_up(Home.at(tmp_path / node.name)) for node in report.nodes)


@contextlib.contextmanager
def background(folder: Path, spec_file: Path) -> Iterator[int]:
    """Start a detached two-node testnet that outlasts the test, and yield its supervisor's pid."""
    plan = ["--run", spec_file, "--nodes", "2", "--steps", "100000", "--dir", folder]
    pid = ask("up", "--detach", *plan, prints=dict)["pid"]
    try:
        yield pid
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


def all_train(rows: list[NodeRow]) -> bool:
    """Return whether every node is training and has merged."""
    return all(row.state == "training" and row.status.last_merge for row in rows)


def homes(rows: list[NodeRow]) -> list[Home]:
    return [Home.at(Path(row.home)) for row in rows]


def test_detached_testnet_obeys_commands_and_resumes_after_its_supervisor_dies(
    tmp_path: Path, spec_file: Path
) -> None:
    folder = tmp_path / "swarm"
    with background(folder, spec_file):
        before = when(folder, all_train)
        assert [row.name for row in before] == ["node-1", "node-2"]
        second = gossamer("testnet", "up", "--detach", "--run", spec_file, "--dir", folder)
        assert second.returncode == ExitCode.TAKEN

        killed = ask("kill", "1", "--dir", folder, prints=NodeRow)
        assert (killed.name, killed.state, killed.pid) == ("node-1", "killed", None)
        assert [is_up(home) for home in homes(before)] == [False, True]
        again = ask("start", "1", "--dir", folder, prints=NodeRow)
        assert again.pid != before[0].pid
        after = when(folder, all_train)
        assert [row.restarts for row in after] == [1, 0]
        assert [row.status.peer for row in after] == [row.status.peer for row in before]
    # The supervisor was killed and could not stop its nodes.
    for _ in range(50):
        if not any(is_up(home) for home in homes(before)):
            break
        time.sleep(POLL_S)
    else:
        raise AssertionError("nodes without a supervisor")
    with background(folder, spec_file):
        again = when(folder, all_train)
        assert [row.status.peer for row in again] == [row.status.peer for row in before]
        assert ask("down", "--dir", folder, prints=dict) == {"down": True, "purged": False}
        assert not any(is_up(home) for home in (supervisor_home(folder), *homes(before)))
    ran = gossamer("testnet", "status", "--dir", folder)
    assert ran.returncode == ExitCode.NO_DAEMON
    assert "no testnet is running" in ran.stderr
    assert ask("down", "--purge", "--dir", folder, prints=dict)["purged"]
    assert not list(folder.glob("node-*"))

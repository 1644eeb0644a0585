"""The ranks of a torchrun job are one member."""

import contextlib
import json
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from gossamer.common.processes import module_environment
from gossamer.node.home.folder import Home
from tests.preloaded.client import descendants

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("hurried")]

PROGRAM = "tests.loop.ranks_program"
TORCHRUN = [
    *("torch.distributed.run", "--nproc-per-node=2", "--local-addr=127.0.0.1"),
    *("--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "-m", PROGRAM),
]
WAIT_S = 240


def run_programs(folder, scenario, *commands):
    """Run the commands at once, and return what each process has recorded."""
    environment = {key: value for key, value in module_environment().items() if "GOSSAMER_" not in key}
    environment |= {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo0" if sys.platform == "darwin" else "lo"}
    with (folder / "output").open("wb") as output:
        processes = [
            subprocess.Popen(
                [sys.executable, "-m", *command, scenario, str(folder)],
                cwd=Path(__file__).parents[2],
                env=environment,
                stdout=output,
                stderr=subprocess.STDOUT,
            )
            for command in commands
        ]
    try:
        for process in processes:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(WAIT_S)
            assert process.returncode == 0, (folder / "output").read_text()
    finally:
        kill_all(processes, folder)
    return {
        path.stem: list(map(json.loads, path.read_text().splitlines())) for path in folder.glob("*.jsonl")
    }


def kill_all(processes, folder):
    for process in processes:
        if process.poll() is None:
            for each in [*descendants(process.pid), process]:
                with contextlib.suppress(psutil.NoSuchProcess):
                    each.kill()
    for name in ("job", "plain"):
        if (folder / name).exists() and (pid := Home.at(folder / name).lock_holder()):
            psutil.Process(int(pid)).kill()


def facts(records, event):
    return [record for record in records if record["event"] == event]


@pytest.mark.parametrize("kind", ["ddp", "fsdp"])
def test_two_ranks_are_one_member_and_stay_bit_equal(tmp_path, kind):
    records = run_programs(tmp_path, kind, TORCHRUN, [PROGRAM])
    first, second, plain = records["rank0"], records["rank1"], records["plain"]

    assert first[0]["state"] == second[0]["state"]
    assert len({first[0]["seed"], second[0]["seed"], plain[0]["seed"]}) == 3
    for event in ("step", "merged", "left"):
        assert facts(first, event) == facts(second, event)
    # Each rank's forward pass changes its own BatchNorm statistics. Only a merge changes them within a step.
    merged = [
        (leader["after"], follower["after"])
        for leader, follower in zip(facts(first, "buffers"), facts(second, "buffers"), strict=True)
        if follower["before"] != follower["after"]
    ]
    assert merged
    assert all(leader == follower for leader, follower in merged)
    assert len(facts(first, "merged")[0]["peers"]) == len(facts(plain, "merged")[0]["peers"]) == 1
    assert facts(first, "left") == facts(plain, "left")
    assert first[-1]["state"] != first[0]["state"]


def test_a_failure_of_one_rank_reaches_the_other(tmp_path):
    records = run_programs(tmp_path, "fail", TORCHRUN)
    first, second = (
        {record["event"]: record["error"] for record in records[name] if "error" in record}
        for name in ("rank0", "rank1")
    )

    assert first["rank0 raises"] == second["rank1 raises"] == "its own"
    for event in ("rank1 raises", "rank1 has a foreign optimizer"):
        assert first[event] == "rank 0 has lost contact with another rank"
    for event in ("rank0 raises", "rank0 dies"):
        assert second[event] == "rank 1 has lost contact with another rank"
    assert "1.weight has the shape (9, 5) here" in first["another model"]
    assert "3.bias was replaced" in first["rank0 replaces a parameter"]
    for event in ("another model", "rank0 replaces a parameter"):
        assert second[event] == first[event]
    assert [record["step"] for record in facts(records["rank1"], "entered")] == [0, 3]

"""A two-person run from start to export, observed through JSON output."""

import json
import shlex
import signal

import pytest
import trio

from tests.process.single_node import SingleNode
from tests.process.swarm import WAIT_S_MAX, gossamer

pytestmark = pytest.mark.system

SPEC = """
name = "friends"
init = "shared"
model = { layers = 1, width = 16, heads = 2, context = 16 }
data.held_out_bytes = 4096
train = { steps = 40, batch = 2 }
schedule.preset = "every"
exchange.every_steps = 20
"""
LOCAL = ("--listen", "/ip4/127.0.0.1/tcp/0")


async def logged(node, event):
    """Wait for the first log line about ``event``. All lines are JSON except the first ones of ``join``."""
    with trio.fail_after(WAIT_S_MAX):
        while True:
            lines = (node.home.logs_folder / "node.log").read_text().split("\n")[:-1]
            parsed = [json.loads(line) for line in lines if not line.startswith(("identity ", "run "))]
            if matches := [line for line in parsed if line["event"] == event]:
                return matches[0]
            assert node.up, node.log_tail()
            await trio.sleep(0.1)


@pytest.mark.timeout(300)
async def test_run_waits_for_a_friend_and_logs_next_steps(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "run.toml").write_text(SPEC)
    ada, bo = SingleNode(tmp_path, "ada"), SingleNode(tmp_path, "bo")
    home = ("--home", ada.home.data_folder)
    with ada.running("--run", "run.toml", "--wait-for", "2", "--display-name", "Ada", *LOCAL):
        assert (await logged(ada, "next steps"))["invite"].endswith(f"invite --home {ada.home.data_folder}")
        assert json.loads(gossamer("status", "--json", *home).stdout)["phase"] in ("starting", "waiting")
        invite = json.loads(gossamer("invite", "--json", *home).stdout)["invite"]
        with bo.running(invite, "--no-linger", *LOCAL, verb="join"):
            ends = [await logged(ada, "run finished")]
            assert await trio.to_thread.run_sync(bo.process.wait, WAIT_S_MAX) == 0
            ends.append(await logged(bo, "run finished"))
        for end in ends:
            assert end["loss_after"] < end["loss_before"]
            assert f"Ada ({ada.peer[-8:]})" in end["members"]
            assert end["member_count"] == 2
        exported = gossamer(*shlex.split(ends[0]["export"])[1:])
        assert "warning" not in exported.stderr
        assert (tmp_path / "friends.safetensors").exists()
        ada.process.send_signal(signal.SIGINT)
        assert await trio.to_thread.run_sync(ada.process.wait, WAIT_S_MAX) == 0
    assert (await logged(ada, "stopped"))["finished"]

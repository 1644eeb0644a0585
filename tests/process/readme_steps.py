"""Members and sample chats for the README's commands, and readers of those commands' output."""

import json
from pathlib import Path

import pytest
import trio

from gossamer.cli.main import main
from tests.process.single_node import SingleNode
from tests.process.swarm import WAIT_S_MAX, gossamer


def member(name, *, apart=False):
    node = SingleNode(Path.cwd(), name, apart=apart)
    node.home.config_file.write_text("lan = false\nupnp = false\n")
    return node


async def logged(node, event):
    """Wait for the first log line about ``event``. Its lines are JSON, unlike the command's own output."""
    with trio.fail_after(WAIT_S_MAX):
        while True:
            lines = (node.home.logs_folder / "node.log").read_text().split("\n")[:-1]
            parsed = [json.loads(line) for line in lines if line.startswith("{")]
            if matches := [line for line in parsed if line["event"] == event]:
                return matches[0]
            assert node.up, node.log_tail()
            await trio.sleep(0.1)


def output(*arguments, by=None):
    """``by`` is the member that types the command, without ``--home``."""
    done = gossamer(*arguments, "--json", variables=by.variables if by else ())
    assert done.returncode == 0, done.stderr
    assert "warning" not in done.stderr
    return json.loads(done.stdout)


def plan_streamed(*arguments, by=None):
    """Run ``train new`` as if every data set on the hub were too large to download."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("gossamer.training.data.shards.documents.READ_WHOLE_BYTES_MAX", 1000)
        if by:
            patch.delenv("GOSSAMER_HOME", raising=False)
            for name, value in by.variables.items():
                patch.setenv(name, value)
        assert main(["train", "new", *arguments]) == 0


def write_chats(file, numbers):
    turns = (
        [{"role": "user", "content": f"file {n}"}, {"role": "assistant", "content": f"line {n}"}]
        for n in numbers
    )
    Path(file).write_text("".join(json.dumps({"messages": each}) + "\n" for each in turns))

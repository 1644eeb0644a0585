"""Up to the first merge, ``run --model`` and ``join`` each fit on a terminal of 80 by 24.

Only events leave rows on the screen, and waiting redraws the last one, so the count does not depend on speed.
"""

import contextlib
import json
import os
import pty
import re
import subprocess
import termios

import pytest
import trio

from gossamer.cli.main import main
from gossamer.common.processes import module_command, module_environment
from tests.process.swarm import WAIT_S_MAX
from tests.training.tiny_models import CHATML, edit_json, save_model

ROWS, COLUMNS = 24, 80
COMMAND_ROWS, STATUS_ROWS = 2, 1


class Screen:
    def __init__(self, stack, home, *arguments, **options):
        self._output = b""
        self._ours, theirs = pty.openpty()
        stack.callback(os.close, self._ours)
        termios.tcsetwinsize(theirs, (ROWS, COLUMNS))
        os.set_blocking(self._ours, False)
        settings = {"GOSSAMER_HOME": home, "GOSSAMER_UPNP": "false", "TERM": "xterm", "COLUMNS": str(COLUMNS)}
        environment = module_environment() | settings
        command = [
            *module_command("gossamer"),
            *arguments,
            "--listen",
            "/ip4/127.0.0.1/tcp/0",
            "--threads",
            "1",
        ]
        # Suggested commands have their whole path unless they are on PATH.
        environment["PATH"] = os.pathsep.join([os.path.dirname(command[0]), environment["PATH"]])
        self._process = stack.enter_context(
            subprocess.Popen(command, env=environment, stdin=theirs, stdout=theirs, stderr=theirs, **options)
        )
        stack.callback(self._process.kill)
        os.close(theirs)

    def lines(self):
        """Return the finished lines, without colors and without the status lines that they replaced."""
        with contextlib.suppress(OSError):
            self._output += os.read(self._ours, 1 << 16)
        text = re.sub(r"\x1b\[[0-9;]*[mK]", "", self._output.decode(errors="replace"))
        assert self._process.poll() is None, text
        return [line.rpartition("\r")[2] for line in text.split("\r\n")[:-1]]

    def up_to(self, beginning):
        lines = self.lines()
        return next((lines[: at + 1] for at, line in enumerate(lines) if line.startswith(beginning)), None)


async def shown_up_to(beginning, *screens):
    with trio.fail_after(WAIT_S_MAX):
        while not all(shown := [screen.up_to(beginning) for screen in screens]):
            await trio.sleep(0.1)
    return shown


@pytest.mark.system
@pytest.mark.timeout(900)
async def test_run_and_join_fit_on_one_screen(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save_model(tmp_path / "model", "llama", chat=CHATML)
    edit_json(tmp_path / "model" / "config.json", max_position_embeddings=1024)
    assert main(["data", "sample", "chats.jsonl"]) == 0
    with contextlib.ExitStack() as stack:
        job = "--model=model", "--data=chats.jsonl", "--wait-for=2", "--steps=100000"
        # This node and its trainer are not forked, so the screen has whatever their imports print.
        ada = Screen(stack, "ada", "run", *job, preexec_fn=lambda: os.login_tty(0))
        ((*_, label, invite),) = await shown_up_to("gossamer:join", ada)
        assert label.startswith("invite ")
        assert "gossamer join - --data PATH" in label
        bo = Screen(stack, "bo", "join", invite, "--data=chats.jsonl")
        screens = await shown_up_to("merge ", ada, bo)

    for lines in screens:
        text = "\n".join(lines)
        assert COMMAND_ROWS + sum(-(-len(line) // COLUMNS) for line in lines) + STATUS_ROWS <= ROWS, text
        assert len(set(lines)) == len(lines), text
        labels = {line[:9].strip() for line in lines}
        assert {"model", "length", "data", "invite"} <= labels, text
        assert not labels & {"warn", "warning", "error"}, text
    assert {"needs", "uplink", "limit"} <= {line[:9].strip() for line in screens[1]}
    assert "--display-name" in screens[1][0]
    assert "kind of device, speed and version" in screens[1][1]
    log = (tmp_path / "ada" / "logs" / "node.log").read_text()
    assert "waiting for members" in [json.loads(line)["event"] for line in log.splitlines()]
    assert "gossamer:join" not in log

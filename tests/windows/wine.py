"""Runs the Windows Python that scripts/wine/install.py has installed."""

import contextlib
import itertools
import json
import os
import pty
import select
import subprocess
import termios
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from tests.sources import ROOT

WAIT_S_MAX = 900.0
"""The first import of torch and transformers under Wine takes minutes on a busy machine."""
LOOPBACK_ONLY = {"GOSSAMER_LISTEN": "/ip4/127.0.0.1/tcp/0", "GOSSAMER_LAN": "false", "GOSSAMER_UPNP": "false"}
PACED = ROOT / "tests" / "process" / "paced"

CLOSE_WINDOW = """
import sys, win32api, win32con, win32process
routine = win32api.GetProcAddress(win32api.GetModuleHandle("kernelbase"), "CtrlRoutine")
process = win32api.OpenProcess(win32con.PROCESS_ALL_ACCESS, False, int(sys.argv[1]))
win32process.CreateRemoteThread(process, None, 0, routine, win32con.CTRL_CLOSE_EVENT, 0)
"""
"""Delivers the event of a closed window to one of the test's processes, in a new thread, as Windows' console does."""


class Process:
    """A Windows program. Its output goes to files, because Wine's services would keep a pipe open."""

    def __init__(self, popen: subprocess.Popen[bytes], stem: Path) -> None:
        self.popen, self._stem = popen, stem

    @property
    def out(self) -> str:
        return self._stem.with_suffix(".out").read_text("utf-8", "replace")

    @property
    def err(self) -> str:
        return self._stem.with_suffix(".err").read_text("utf-8", "replace")

    def wait(self, code: int | None = 0) -> Process:
        ended = self.popen.wait(WAIT_S_MAX)
        assert code in (ended, None), f"exit code {ended}\n{self.out[-6000:]}\n{self.err[-6000:]}"
        return self


class Terminal:
    """A Windows program in a pseudo-terminal, which Wine presents as a console."""

    def __init__(self, popen: subprocess.Popen[bytes], descriptor: int) -> None:
        self.popen, self._descriptor, self.screen = popen, descriptor, ""

    def type(self, text: str) -> None:
        os.write(self._descriptor, text.encode())

    def expect(self, text: str) -> None:
        deadline_s = time.perf_counter() + WAIT_S_MAX
        while text not in self.screen:
            has_ended = self.popen.poll() is not None
            if select.select([self._descriptor], [], [], 1.0)[0]:
                self.screen += os.read(self._descriptor, 1 << 16).decode(errors="replace")
            else:
                assert not has_ended, self.screen
            assert time.perf_counter() < deadline_s, self.screen

    def wait(self) -> int:
        for _ in range(round(WAIT_S_MAX / 0.1)):
            if self.popen.poll() is not None:
                break
            if select.select([self._descriptor], [], [], 0.1)[0]:
                self.screen += os.read(self._descriptor, 1 << 16).decode(errors="replace")
        return self.popen.wait(1)


class Wine(contextlib.ExitStack):
    """Starts programs in ``cwd``, and kills those that are left when the block ends. They cannot reach the hub."""

    def __init__(self, folder: Path, cwd: Path) -> None:
        super().__init__()
        self._python, self._cwd, self._numbers = folder.resolve() / "bin" / "python", cwd, itertools.count()
        inherited = {
            key: value
            for key, value in os.environ.items()
            if not key.startswith(("GOSSAMER_", "PYTEST_", "NPY_"))
        }
        self.environment = inherited | LOOPBACK_ONLY
        self.environment |= {
            "PYTHONPATH": f"{PACED};{ROOT}",
            "HF_HOME": str(cwd / "hub"),
            "HF_HUB_OFFLINE": "1",
        }

    def _popen(self, arguments: tuple[str | Path, ...], **options: Any) -> subprocess.Popen[bytes]:
        popen = subprocess.Popen([self._python, *arguments], cwd=self._cwd, env=self.environment, **options)
        self.callback(popen.wait)
        self.callback(popen.kill)
        return popen

    def start(self, *arguments: str | Path) -> Process:
        stem = self._cwd / f"process-{next(self._numbers)}"
        with stem.with_suffix(".out").open("wb") as out, stem.with_suffix(".err").open("wb") as err:
            return Process(self._popen(arguments, stdin=subprocess.DEVNULL, stdout=out, stderr=err), stem)

    def in_terminal(self, *arguments: str | Path) -> Terminal:
        ours, theirs = pty.openpty()
        self.callback(os.close, ours)
        self.callback(os.close, theirs)
        termios.tcsetwinsize(theirs, (40, 120))
        return Terminal(
            self._popen(arguments, stdin=theirs, stdout=theirs, stderr=theirs, start_new_session=True), ours
        )

    def gossamer(self, *arguments: str | Path, code: int | None = 0) -> Process:
        return self.start("-m", "gossamer", *arguments).wait(code)

    def ask(self, *arguments: str | Path) -> Any:
        return json.loads(self.gossamer(*arguments, "--json").out.splitlines()[-1])

    def kill(self, pid: int) -> None:
        self.start("-c", f"import os; os.kill({pid}, 9)").wait()

    def close_window(self, pid: int) -> None:
        self.start("-c", CLOSE_WINDOW, str(pid)).wait()


def wait_for(condition: Callable[[], Any], *watched: Process) -> Any:
    """Return the first true result of ``condition``. Fails if one of the ``watched`` programs exits."""
    for _ in _seconds():
        if result := condition():
            return result
        for process in watched:
            assert process.popen.poll() is None, process.err[-6000:]
    raise AssertionError("\n".join(["not in time", *(process.err[-6000:] for process in watched)]))


def _seconds() -> Iterator[None]:
    for _ in range(round(WAIT_S_MAX)):
        yield
        time.sleep(1)

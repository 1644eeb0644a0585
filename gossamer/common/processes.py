"""Runs a module of this installation of Gossamer in a new interpreter."""

import contextlib
import os
import subprocess
import sys
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path

import msgspec

from gossamer.common.errors import GossamerError
from gossamer.common.system.processes import describe_exit_code


class NoAnswer(GossamerError):
    """A module that was asked a question crashed, took too long or printed something else."""


def module_command(module: str) -> list[str]:
    """Return the command. It ignores the working directory, where a user's ``random.py`` would hide a library."""
    return [sys.executable, "-P", "-m", module]


def module_environment() -> dict[str, str]:
    """Return this process's environment, amended so that a source checkout is found too."""
    environment, root = dict(os.environ), Path(__file__).parents[2]
    if root.name not in ("site-packages", "dist-packages"):
        environment["PYTHONPATH"] = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(root)]))
    return environment


@dataclass(frozen=True)
class ModuleQuery[T]:
    """A question for a module that runs in a process of its own, and prints its answer as a last line of JSON."""

    module: str
    answer_type: type[T]
    arguments: tuple[str, ...] = ()
    stdin: bytes = b""

    def ask(self, timeout_s: float) -> T:
        """Raises NoAnswer."""
        try:
            process = subprocess.run(  # noqa: S603
                self._command(),
                input=self.stdin,
                env=module_environment(),
                capture_output=True,
                timeout=timeout_s,
            )
        except subprocess.TimeoutExpired as error:
            raise NoAnswer(f"did not finish within {timeout_s:g} s") from error
        return self._answer(process)

    async def ask_async(self, run_process: Callable[..., Awaitable[subprocess.CompletedProcess[bytes]]]) -> T:
        """Raises NoAnswer. ``run_process`` is trio's, which this module cannot import because training uses it."""
        process = await run_process(
            self._command(),
            stdin=self.stdin,
            env=module_environment(),
            capture_stdout=True,
            capture_stderr=True,
            check=False,
        )
        return self._answer(process)

    def _command(self) -> list[str]:
        return [*module_command(self.module), *self.arguments]

    def _answer(self, process: subprocess.CompletedProcess[bytes]) -> T:
        if code := process.returncode:
            how = f"signal {-code}" if code < 0 else describe_exit_code(code)
            raise NoAnswer(f"crashed the test process ({how}): {_last_line(process.stderr)}")
        try:
            return msgspec.json.decode(_last_line(process.stdout), type=self.answer_type)
        except msgspec.DecodeError as error:
            raise NoAnswer(f"gave an unreadable answer: {error}") from error


def _last_line(output: bytes) -> str:
    return output.decode(errors="replace").strip().rpartition("\n")[2]


def final_error(log_file: Path) -> GossamerError | None:
    """Return the error, if any, that a command with ``--json`` printed as the last line of ``log_file``."""
    with contextlib.suppress(OSError, LookupError, TypeError, UnicodeError, msgspec.DecodeError):
        error = msgspec.json.decode(log_file.read_bytes().splitlines()[-1])["error"]
        return GossamerError(error["what"], why=error["why"], fix=error["fix"])
    return None

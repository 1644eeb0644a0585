"""Starts the planner's process, which imports its libraries while this process imports its own."""

import contextlib
import importlib
import subprocess
from collections.abc import Callable
from typing import TYPE_CHECKING

from gossamer.common.imports import large_imports
from gossamer.common.processes import module_command, module_environment
from gossamer.common.system.processes import SHIELDED
from gossamer.node.home.config import NodeConfig
from gossamer.node.planning.request import RunRequest
from gossamer.node.trainer import main as trainer_main

if TYPE_CHECKING:
    from gossamer.node.planning.plan import RunPlan

MODULE = "gossamer.node.planning.main"


class Planner:
    """Plans one run. With ``then_trains``, its process may become the trainer, which needs the same libraries."""

    def __init__(self, *, then_trains: bool = False) -> None:
        self._then_trains = then_trains
        self._command = module_command(MODULE) + [trainer_main.__name__] * then_trains
        self._process: subprocess.Popen[bytes] | None = None

    def plan(self, request: RunRequest, config: NodeConfig, doing: Callable[[str], None]) -> RunPlan:
        """Return what ``plan_run`` does, and pass on its log and its errors."""
        self._process = subprocess.Popen(  # noqa: S603
            self._command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=module_environment(), **SHIELDED
        )
        with large_imports():
            from gossamer.node.planning.process import ask_for_plan

            if self._then_trains:  # The node needs it next, and this process would only wait.
                importlib.import_module("gossamer.node.daemon.node_daemon")

        return ask_for_plan(self._process, request, config, doing)

    def hand_over(self) -> subprocess.Popen[bytes] | None:
        """Return the process if it has become a trainer. The caller must end it."""
        if self._process is None or self._process.poll() is not None:
            return None
        process, self._process = self._process, None
        return process

    def close(self) -> None:
        if self._process is not None:
            with contextlib.suppress(OSError), self._process:  # Closing a broken pipe fails.
                self._process.kill()
            self._process = None

"""Follows config.toml while a daemon runs.

The settings in ``LIVE_SETTINGS`` apply at once, and a change of any other is reported as awaiting a restart. As at a
restart, a setting that has changed overrides an option of the command line.
"""

import contextlib
import os
from collections.abc import Callable

import structlog
import trio
from msgspec.structs import replace

from gossamer.common.errors import GossamerError
from gossamer.node.daemon.node_start import NodeStart
from gossamer.node.home.config import LIVE_SETTINGS, NodeConfig
from gossamer.node.home.config_file import LoadedConfig, load_config
from gossamer.node.status import NodeStatus

POLL_S = 2.0

log = structlog.get_logger()


class LiveSettings:
    def __init__(self, start: NodeStart) -> None:
        self.config = start.config
        """The settings in force."""
        self.check: Callable[[NodeConfig], None] = lambda config: None
        """Raises GossamerError for settings that the run does not support."""
        self._start = start
        self._file = start.home.config_file
        self._at_start = start.configured or load_config(self._file, os.environ)
        self._content: bytes | None = None
        self._followers: list[Callable[[NodeConfig], None]] = []
        self._awaiting_restart: list[str] = []
        self._problem = ""

    def follow(self, apply: Callable[[NodeConfig], None]) -> None:
        """Call ``apply`` with the settings in force, now and after every change."""
        self._followers.append(apply)
        apply(self.config)

    async def run(self) -> None:
        while True:
            await trio.sleep(POLL_S)
            self.refresh()

    def refresh(self) -> None:
        """Apply the file if it has changed. If it is invalid, the settings in force remain."""
        content = b""
        with contextlib.suppress(OSError):  # Loading it reports the error.
            content = self._file.read_bytes()
        if content == self._content and not self._problem:
            return
        self._content = content
        try:
            self._apply(load_config(self._file, os.environ))
            self._problem = ""
        except GossamerError as error:
            problem = f"the changes to config.toml are not applied: {error.what}. Correct the file"
            if problem != self._problem:
                log.warning("problem", text=problem)
            self._problem = problem

    def annotate(self, status: NodeStatus) -> NodeStatus:
        self.refresh()
        problems = [*status.problems, self._problem] if self._problem else status.problems
        return replace(
            status,
            awaiting_restart=self._awaiting_restart,
            problem=status.problem or self._problem,
            problems=problems,
        )

    def _apply(self, loaded: LoadedConfig) -> None:
        wanted = {key: self._wanted(loaded, key) for key in loaded.origins}
        changed = {key: value for key, value in wanted.items() if value != getattr(self.config, key)}
        live = {key: value for key, value in changed.items() if key in LIVE_SETTINGS}
        if live:
            config = replace(self.config, **live)
            self.check(config)
            self.config = config
            log.info("settings applied", settings=", ".join(live), brief=True)
            for apply in self._followers:
                apply(config)
        waiting = [key for key in changed if key not in live]
        if waiting and waiting != self._awaiting_restart:
            log.info("these settings await a restart", settings=", ".join(waiting), brief=True)
        self._awaiting_restart = waiting

    def _wanted(self, loaded: LoadedConfig, key: str) -> object:
        """Return the value that a restart would use."""
        started, before = getattr(self._start.config, key), getattr(self._at_start.config, key)
        value = getattr(loaded.config, key)
        if loaded.origins[key] == "default":
            options = self._start.to_remember
            is_option = started != before or (options is not None and key in options.settings)
            return started if is_option else value
        return started if value == before and self._at_start.origins[key] != "default" else value

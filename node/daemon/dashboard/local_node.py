"""The dashboard's data source for the node in this process, available from startup on."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from msgspec.structs import replace

from gossamer.node.daemon.control.socket import GetStatus
from gossamer.node.daemon.dashboard.samples import GeneratedSample, prompt_of, sample_request, shown_text
from gossamer.node.daemon.dashboard.scene import MonitoredNode
from gossamer.node.daemon.startup import Startup
from gossamer.node.status import WAIT_ADVICE, phase_text


class LocalNodeSource:
    """A DashboardSource that calls the control socket's handlers directly."""

    def __init__(self, startup: Startup, adapt_commands: Callable[[str], str]) -> None:
        self._startup = startup
        self._adapt_commands = adapt_commands

    async def poll(self) -> Sequence[MonitoredNode]:
        status: Any = await self._startup.handlers["status"](GetStatus())
        status = replace(status, problems=[self._adapt_commands(problem) for problem in status.problems])
        advice = ""
        if status.waiting is not None:
            ready = f"{len(status.waiting.ready)} of {status.waiting.wanted} members are ready"
            advice = f"{ready}; {self._adapt_commands(WAIT_ADVICE)}"
        history = self._startup.history
        name, curves = status.display_name or status.name, None if history is None else history.curves
        return [MonitoredNode(name, phase_text(status), status, advice=advice, curves=curves)]

    async def generate_sample(self, count: int) -> GeneratedSample | None:
        spec = self._startup.spec
        if spec is None or (prompt := prompt_of(spec)) is None:
            return None
        answer: Any = await self._startup.handlers["sample"](sample_request(spec, count))
        return GeneratedSample("", shown_text(prompt, answer), answer["cpu_s"])

"""The dashboard's data source for the node in this process, available from startup on."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from msgspec.structs import replace

from gossamer.common.errors import GossamerError
from gossamer.gossip.disk import Disk
from gossamer.node.daemon.control.socket import GetStatus, MakeInvite, Pause, Resume
from gossamer.node.daemon.dashboard.samples import (
    GeneratedSample,
    chat_actions,
    prompt_of,
    sample_request,
    shown_text,
)
from gossamer.node.daemon.dashboard.scene import MonitoredNode
from gossamer.node.daemon.dashboard.server import Actions
from gossamer.node.daemon.dashboard.side_by_side import SideBySide
from gossamer.node.daemon.monitoring.progress_log import export_command
from gossamer.node.daemon.startup import Startup
from gossamer.node.params import Params
from gossamer.node.result.examples import read_examples
from gossamer.node.status import WAIT_ADVICE, NodeStatus, pause_advice, phase_text

REQUESTS: dict[str, tuple[str, Params]] = {
    "pause": ("pause", Pause()),
    "pause-for-an-hour": ("pause", Pause(for_s=3600)),
    "resume": ("resume", Resume()),
    "invite": ("invite", MakeInvite(expires_s=7 * 86400)),
}
"""The control socket's method and parameters for each of the page's buttons."""


def actions_offered(status: NodeStatus) -> list[str]:
    if status.is_keeper:
        return ["invite"]
    if status.pause is not None and status.pause.stage != "resuming":
        return ["resume", "invite"]
    lacks_adapters = status.records is not None and status.records.per_step is None
    has_trainer = not (status.doing or status.is_custom or lacks_adapters)
    can_pause = has_trainer and status.phase not in ("rendezvous", "stopping", "finished")
    return ["pause", "pause-for-an-hour", "invite"] if can_pause else ["invite"]


class LocalNodeSource:
    """A DashboardSource that calls the control socket's handlers directly. ``disk`` is the run's folder."""

    def __init__(self, startup: Startup, disk: Disk, adapt_commands: Callable[[str], str]) -> None:
        self._startup = startup
        self._adapt_commands = adapt_commands
        self._disk = disk
        self._side_by_side = SideBySide(lambda request: startup.handlers["chat"](request), adapt_commands)

    @property
    def actions(self) -> Actions:
        return {
            **{name: partial(self._request, *request) for name, request in REQUESTS.items()},
            "chat": self._side_by_side.ask,
            "chat-examples": lambda _: read_examples(self._disk),
        }

    async def _request(self, method: str, params: Params, _body: bytes) -> object:
        try:
            return await self._startup.handlers[method](params)
        except GossamerError as error:
            raise GossamerError(error.what, why=error.why, fix=self._adapt_commands(error.fix)) from error

    async def poll(self) -> Sequence[MonitoredNode]:
        status: Any = await self._startup.handlers["status"](GetStatus())
        status = replace(status, problems=[self._adapt_commands(problem) for problem in status.problems])
        advice = ""
        if status.waiting is not None:
            ready = f"{len(status.waiting.ready)} of {status.waiting.wanted} members are ready"
            advice = f"{ready}; {self._adapt_commands(WAIT_ADVICE)}"
        if status.pause is not None and status.pause.yields_to:
            advice = self._adapt_commands(pause_advice(status.pause))
        history = self._startup.history
        name, curves = status.display_name or status.name, None if history is None else history.curves
        actions, export, spec = actions_offered(status), "", self._startup.spec
        if spec is not None and not status.is_keeper and status.phase not in ("starting", "rendezvous"):
            actions += chat_actions(spec)
            export = self._adapt_commands(
                export_command(spec, has_merge=bool(status.last_merge or status.records))
            )
        return [
            MonitoredNode(
                name, phase_text(status), status, advice=advice, curves=curves, actions=actions, export=export
            )
        ]

    async def generate_sample(self, count: int) -> GeneratedSample | None:
        spec = self._startup.spec
        if spec is None or (prompt := prompt_of(spec)) is None:
            return None
        answer: Any = await self._startup.handlers["sample"](sample_request(spec, count))
        return GeneratedSample("", shown_text(prompt, answer), answer["cpu_s"])

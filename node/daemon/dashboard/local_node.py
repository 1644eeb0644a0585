"""The dashboard's data source for the node in this process, available from startup on."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from msgspec.structs import replace

from gossamer.gossip.disk import Disk
from gossamer.node.curve.history import CURVE_FILE, Curve
from gossamer.node.daemon.control.socket import Finish, GetStatus, MakeInvite, Pause, Resume, Start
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
from gossamer.node.daemon.monitoring.activity import ACTIVITY
from gossamer.node.daemon.monitoring.progress_log import export_command
from gossamer.node.daemon.startup import Startup
from gossamer.node.history.earlier_plans import EarlierPlans
from gossamer.node.history.run_history import RunHistory, read_history
from gossamer.node.params import Params
from gossamer.node.result.examples import read_examples
from gossamer.node.status import NodeStatus, phase_text
from gossamer.training.spec.run_spec import RunSpec

REQUESTS: dict[str, tuple[str, Params]] = {
    "pause": ("pause", Pause()),
    "pause-for-an-hour": ("pause", Pause(for_s=3600)),
    "resume": ("resume", Resume()),
    "start": ("start", Start()),
    "finish": ("finish", Finish()),
    "finish-now": ("finish", Finish(in_s=0.0)),
    "invite": ("invite", MakeInvite(expires_s=7 * 86400)),
}
"""The control socket's method and parameters for each of the page's buttons."""


def actions_offered(status: NodeStatus) -> list[str]:
    if status.phase == "stopping":
        return []
    is_open = not (
        status.doing or status.measuring or status.is_custom or status.phase in ("rendezvous", "finished")
    )
    may_finish = is_open and not status.waiting and (status.is_steward or status.stewards is None)
    can_decay = (status.pace or status.records) is not None and not status.is_all_paused
    finish = ["finish" if can_decay else "finish-now"] * (may_finish and not status.is_keeper)
    actions = ["start"] * bool(status.waiting) + finish + ["invite"]
    if status.is_keeper:
        return actions
    if status.pause is not None and status.pause.stage != "resuming":
        return ["resume", *actions]
    lacks_adapters = status.records is not None and status.records.per_step is None
    return ["pause", "pause-for-an-hour", *actions] if is_open and not lacks_adapters else actions


class LocalNodeSource:
    """A DashboardSource that calls the control socket's handlers directly. ``disk`` is the run's folder."""

    def __init__(self, startup: Startup, disk: Disk, adapt_commands: Callable[[str], str]) -> None:
        self._startup = startup
        self._disk = disk
        self._stored: tuple[RunHistory, Curve] | None = None
        self._side_by_side = SideBySide(partial(self._request, "chat"), self._status, adapt_commands)

    @property
    def actions(self) -> Actions:
        return {
            **{name: partial(self._request, *request) for name, request in REQUESTS.items()},
            **self._side_by_side.actions,
            "chat-examples": lambda _: read_examples(self._disk),
        }

    async def _request(self, method: str, params: Params, _body: bytes = b"") -> Any:
        return await self._startup.handlers[method](params)

    async def _status(self) -> NodeStatus:
        status: NodeStatus = await self._request("status", GetStatus())
        return status

    async def _as_stored(self, status: NodeStatus, spec: RunSpec) -> tuple[NodeStatus, RunHistory]:
        """Show a node that is starting with the figures that it had when it stopped."""
        if self._stored is None:
            self._stored = (
                await read_history(self._disk),
                await CURVE_FILE.load(self._disk) or Curve(),
            )
        history, curve = self._stored
        history.plans = EarlierPlans.of(spec)
        stored = replace(
            status,
            step=history.own_steps,
            run_step=None if spec.is_custom else history.progress,
            steps_total=0 if spec.is_custom else spec.train.steps,
            unit="record" if spec.privacy else spec.model.unit,
            curve=curve.summary(),
        )
        return history.whole(stored), history

    async def poll(self) -> Sequence[MonitoredNode]:
        status, history, spec = await self._status(), self._startup.history, self._startup.spec
        if spec is not None and status.phase == "starting":
            status, history = await self._as_stored(status, spec)
        actions, export = actions_offered(status), ""
        if spec is not None and not status.is_keeper and status.phase not in ("starting", "rendezvous"):
            actions += chat_actions(spec, chats=status.chats)
            export = export_command(spec, has_merge=bool(status.last_merge or status.records))
        return [
            MonitoredNode(
                status.display_name or status.name,
                phase_text(status),
                status,
                curves=None if history is None else history.whole_curves,
                actions=actions,
                export=export,
                measured=ACTIVITY.of_trainer if status.measuring else "",
                examples=len(await read_examples(self._disk)) if status.result else 0,
            )
        ]

    async def generate_sample(self, count: int) -> GeneratedSample | None:
        spec = self._startup.spec
        if spec is None or (prompt := prompt_of(spec)) is None:
            return None
        answer: Any = await self._startup.handlers["sample"](sample_request(spec, count))
        return GeneratedSample("", shown_text(prompt, answer), answer["cpu_s"])

"""The dashboard of a run whose node has stopped, read from its home."""

import contextlib
import dataclasses
import secrets
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from functools import partial

import trio
from msgspec.structs import replace

from gossamer.common.background import in_thread, open_service_nursery
from gossamer.common.errors import GossamerError
from gossamer.gossip.stewards.messages import Notice
from gossamer.gossip.stewards.stewardship import load_decisions
from gossamer.node.curve.storage import read_curve
from gossamer.node.daemon.control.socket import ControlError, SendPart, Streamed, ask
from gossamer.node.daemon.dashboard.samples import chat_actions
from gossamer.node.daemon.dashboard.scene import MonitoredNode
from gossamer.node.daemon.dashboard.server import Actions, serve_dashboard
from gossamer.node.daemon.dashboard.side_by_side import SideBySide
from gossamer.node.daemon.monitoring.progress_log import export_command
from gossamer.node.data_text import model_text
from gossamer.node.downloads.files import FOLDER
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.disk import LocalDisk
from gossamer.node.home.folder import Home
from gossamer.node.model.chat_models import LoadedModel, load_last_result
from gossamer.node.model.chat_request import Chat, ChatReply
from gossamer.node.model.last_result import stored_pretrained
from gossamer.node.model.stored_weights import unmerged_steps
from gossamer.node.result.examples import read_examples
from gossamer.node.result.report import interim_result
from gossamer.node.rules.following import no_decisions
from gossamer.node.runs.past_runs import PastRun, has_base
from gossamer.node.runs.stored_run import StoredRun
from gossamer.node.runs.trained_data import read_trained_data
from gossamer.node.state.checkpoints import Checkpoints
from gossamer.node.status import EMPTY_STATUS, NodeStatus, NoticeStatus
from gossamer.training.models.tuning.learned_template import chats_after
from gossamer.training.privacy.ledger import Ledger
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import first_run_id

NODE_POLL_S = 1.0
FIRST_PAGE_S, FORWARD_S = 15.0, 4.0
"""How long to wait for an open page to ask for the address of a node that has started, and then for the others."""


async def serve_stored_run(home: Home, run: PastRun, config: NodeConfig, show: Callable[[str], None]) -> None:
    """Pass the page's URL to ``show``, and serve it until a node starts in ``home``. Raises GossamerError.

    That node needs the device's memory and ``dashboard_port``, so this page takes another port, and then forwards
    open browsers to the node's page.
    """
    source = StoredSource(await read_stored_node(home, run))
    with contextlib.closing(StoredChat(home, run, config)) as model:
        actions: Actions = {
            **SideBySide(model.chat, source.status, home.adapt_commands).actions,
            "chat-examples": lambda _: read_examples(LocalDisk(home.run_folder(run.id))),
            "dashboard": source.node_page,
        }
        serve = partial(
            serve_dashboard,
            source,
            port=0,
            key=secrets.token_hex(16),
            actions=actions,
            adapt_commands=home.adapt_commands,
        )
        async with open_service_nursery() as services:
            if not (url := await services.start(serve)):
                raise GossamerError(
                    "cannot serve the dashboard",
                    why="no port on the loopback interface is available",
                    fix="see the result in the terminal: gossamer status",
                )
            await in_thread(show, url)  # Opening a browser may block until it exits.
            if address := await _wait_for_node(home):
                source.forward_to(address)
                await model.release()
                with trio.move_on_after(FIRST_PAGE_S):
                    await source.was_asked.wait()
                    await trio.sleep(FORWARD_S)


async def _wait_for_node(home: Home) -> str:
    """Return the address of its dashboard, or an empty string if it has none."""
    while True:
        await trio.sleep(NODE_POLL_S)
        try:
            return str((await ask(home.control_socket, "dashboard")).get("control_url", ""))
        except GossamerError as error:
            if isinstance(error, ControlError) and error.code == GossamerError.__name__:
                return ""


async def read_stored_node(home: Home, run: PastRun) -> MonitoredNode:
    stored = await StoredRun.open(home, run)
    spec, history = run.spec, stored.history
    phase = "finished" if stored.is_finished else "stopped"
    checkpoint = None if spec.one_byte or stored.is_finished else await Checkpoints(stored.disk).load()
    status = replace(
        EMPTY_STATUS,
        phase=phase,
        merges=history.counter.current.height,
        unmerged=unmerged_steps(stored, checkpoint),
        privacy=Ledger(home.privacy_folder).spent(run.id),
        shares_data=bool(spec.shared_data),
        peer=history.own_peer,
        run_id=run.id.hex(),
        run_name=spec.name,
        model=model_text(spec),
        private=home.swarm_key_file(run.id).exists(),
        step=run.own_step,
        run_step=None if spec.is_custom else max(stored.step, history.progress),
        steps_total=0 if spec.is_custom else spec.train.steps,
        unit="record" if spec.privacy else spec.model.unit,
        curve=(await read_curve(stored.disk)).summary(),
        first_run_id=first_run_id(spec).hex(),
        stop_reason=stored.stop_reason,
        notice=await _notice(stored),
        result=stored.result,
        interim=None if stored.result else interim_result(spec, stored.measurements, history),
    )
    status = history.whole(status)
    export = export_command(spec, has_merge=bool(status.contributions or spec.one_byte))
    if spec.probes_weights:
        export = f"gossamer run    {export}"  # Only a running node can rebuild these weights.
    return MonitoredNode(
        history.name_of(history.own_peer) or "this node",
        phase,
        status,
        curves=history.whole_curves,
        actions=[] if spec.probes_weights else chat_actions(spec, chats=await _chats(home, run)),
        export=export,
        examples=len(await read_examples(stored.disk)),
        is_stored=True,
    )


async def _notice(stored: StoredRun) -> NoticeStatus | None:
    notice = (await load_decisions(stored.disk, no_decisions(stored.spec))).latest(Notice)
    if notice is None or not notice.choice.text:
        return None
    age_s = max(0.0, datetime.now(UTC).timestamp() - notice.decision.at_ms / 1000)
    return NoticeStatus(notice.decision.steward, notice.choice.text, age_s)


async def _chats(home: Home, run: PastRun) -> bool:
    folder = home.run_folder(run.id)
    if not (isinstance(run.spec.model, HuggingFaceSpec) and has_base(run.spec, folder)):
        return False
    has_conversations = (await read_trained_data(LocalDisk(folder))).is_chat_run(run.spec)
    base = await stored_pretrained(home, run)
    return chats_after(run.spec, base, folder / FOLDER, has_conversations=has_conversations)


class StoredSource:
    """A DashboardSource that changes only when a node starts."""

    def __init__(self, node: MonitoredNode) -> None:
        self._node = node
        self._address = ""
        self.was_asked = trio.Event()

    def forward_to(self, address: str) -> None:
        self._address = address
        self._node = dataclasses.replace(self._node, state="starting", actions=["dashboard"])

    async def node_page(self, _body: bytes) -> dict[str, str]:
        """The address holds the node's token, so it stays out of the events."""
        self.was_asked.set()
        return {"url": self._address}

    async def poll(self) -> Sequence[MonitoredNode]:
        return [self._node]

    async def status(self) -> NodeStatus:
        return self._node.status or EMPTY_STATUS

    async def generate_sample(self, count: int) -> None:
        return None


class StoredChat:
    """A handler of ``chat`` for one request at a time. It loads the model for the first. Call ``close`` when done."""

    def __init__(self, home: Home, run: PastRun, config: NodeConfig) -> None:
        self._home = home
        self._load = partial(load_last_result, home, run, None, config, with_base=True, must_chat=False)
        self._model: LoadedModel | None = None
        self._in_use = trio.Lock()

    async def chat(self, request: Chat) -> Streamed:
        return Streamed(partial(self._answer, request))

    async def _answer(self, request: Chat, send: SendPart) -> ChatReply:
        async with self._in_use:
            model = self._model = self._model or await in_thread(self._load_model)
            return await trio.to_thread.run_sync(model.answer, request, partial(trio.from_thread.run, send))

    async def release(self) -> None:
        """Free the device for a node, once the current answer has ended."""
        async with self._in_use:
            self.close()

    def _load_model(self) -> LoadedModel:
        """Loading blocks its event loop, so it gets one of its own."""
        with self._home.lock(), self._home.translate_errors():
            return trio.run(self._load)

    def close(self) -> None:
        if self._model is not None:
            self._model.close()
        self._model = None

"""The control socket, through which the command line talks to the daemon on the same machine.

Each connection carries one request and one reply. Both are single JSON lines of at most
``Limits.control_line_bytes_max`` bytes:

    {"method": "stop", "params": {"now": false}}
    {"result": ...}    or    {"error": {"code": ..., "what": ..., "why": ..., "fix": ...}}

The reply to ``chat`` is preceded by any number of lines ``{"part": ...}``. Closing the connection ends it early.

Only the home's owner can use it (``node.daemon.control.endpoints``). An exception in a handler fails only
that request. A stale socket is replaced, which is safe because the server holds the home's lock.
"""

import contextlib
import errno
from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
import structlog
import trio
from msgspec import Meta

from gossamer.common.errors import Fix, GossamerError
from gossamer.common.limits import Limits
from gossamer.common.system import files
from gossamer.gossip.membership.messages import FINISH_IN_S_MAX
from gossamer.gossip.stewards.messages import NOTICE_CHARS_MAX
from gossamer.node.daemon.control.endpoints import Endpoint, endpoint_at
from gossamer.node.model.chat_request import AnswerAll, Chat, Sample
from gossamer.node.model.export_request import Export
from gossamer.node.params import Params
from gossamer.node.result.votes import Vote

LIMITS = Limits()
log = structlog.get_logger()


class NoDaemon(GossamerError):
    """No daemon is listening on this home's control socket."""


class ControlError(GossamerError):
    """The daemon rejected a request. ``code`` is the class name of the error that it raised."""

    def __init__(self, code: str, what: str, *, why: str = "", fix: Fix = "") -> None:
        super().__init__(what, why=why, fix=fix)
        self.code = code


class GetStatus(Params, frozen=True):
    """``status`` -> NodeStatus (node.status)."""


class Stop(Params, frozen=True):
    """``stop`` -> {}: finish, checkpoint, say goodbye, exit; with ``now``, exit at once."""

    now: bool = False


class WaitSaved(Params, frozen=True):
    """``wait_saved`` -> {}: after ``stop``, wait until all steps are saved; an error as soon as that fails."""


class Start(Params, frozen=True):
    """``start`` -> {was_waiting, ready}: stop waiting for more members; the whole swarm begins to train."""


class HandOver(Params, frozen=True):
    """``hand_over`` -> {settled}: wait for a merge in progress, then stop so that another process can take over.

    ``settled`` is false if the merge had not finished after ``wait_s``. The node stops anyway.
    """

    wait_s: Annotated[float, Meta(ge=0, le=600)]


PAUSE_S_MAX = 365 * 86400


class Pause(Params, frozen=True):
    """``pause`` -> PauseStatus: begin to free the device, for ``for_s`` seconds or until ``resume``."""

    for_s: Annotated[int, Meta(ge=1, le=PAUSE_S_MAX)] | None = None


class Resume(Params, frozen=True):
    """``resume`` -> {was_paused}: begin to load the model again. ``status`` shows the progress of both methods."""


class MergeNow(Params, frozen=True):
    """``merge_now`` -> MergeReport, once the merge is committed."""


class Block(Params, frozen=True):
    """``block`` -> {}: add a peer to this node's block list, or remove it."""

    peer: Annotated[str, Meta(max_length=64)]
    blocked: bool = True


class AppointSteward(Params, frozen=True):
    """``appoint`` -> {}: make a peer a steward of the run."""

    peer: Annotated[str, Meta(max_length=64)]


class PostNotice(Params, frozen=True):
    """``notice`` -> {}: show ``text`` to all members, or withdraw the last notice if it is empty."""

    text: Annotated[str, Meta(max_length=NOTICE_CHARS_MAX)]


class Change(Params, frozen=True):
    """``change`` -> {run, steps}: give ``run`` the canonical ``spec`` as its plan after step ``done``.

    With ``undo``, return to the weights and the plan from before the last change instead.
    """

    run: bytes
    spec: bytes = b""
    done: Annotated[int, Meta(ge=0)] = 0
    undo: bool = False
    plan: bytes = b""
    """The hash of the plan to replace. The request fails if another one is in force."""
    rate: Annotated[float, Meta(gt=0, le=1e6)] | None = None
    """The learning rate in ``spec``, if a user has chosen it."""


class Rollback(Params, frozen=True):
    """``rollback`` -> {}: vote to return to the kept merge at ``height``; without one, withdraw the vote."""

    height: int | None = None


class Finish(Params, frozen=True, omit_defaults=True):
    """``finish`` -> FinishVotes: ask to end the run after a short decay, or ``in_s``; ``cancel`` withdraws that."""

    cancel: bool = False
    in_s: Annotated[float, msgspec.Meta(ge=0, le=FINISH_IN_S_MAX)] | None = None


class PreviewMerge(Params, frozen=True):
    """``foretell_merge`` -> MergePreview: fetch all members' weights and evaluate their merge without adopting it."""

    bytes_max: Annotated[int, Meta(ge=1)] = 1 << 16


class Evaluate(Params, frozen=True):
    """``evaluate`` -> {loss, bits_per_byte, unit, held_out_bytes, which, ...}: held-out loss in nats per unit."""

    which: Literal["anchor", "live", "best", "base"] | None = None
    """None means the same as in ``Chat``."""
    bytes_max: Annotated[int, Meta(ge=1)] | None = None
    by_document: bool = False
    """Whether to add ``documents``, with the ``sums`` and ``counts`` of their losses."""


class Score(Params, frozen=True):
    """``score`` -> list[ScoreRow]: score the base model and the weights on the sample that ``eval`` has written."""

    path: str
    which: Literal["anchor", "live", "best", "base"] | None = None
    context: Annotated[int, Meta(ge=8)] | None = None


class RecordVote(Params, frozen=True):
    """``record_vote`` -> {}: state a ballot's count in the result and the model card of the weights with this hash."""

    weights: Annotated[str, Meta(max_length=64)]
    vote: Vote | None
    """None withdraws the count."""


EXPIRES_S_MAX = 100 * 365 * 86400


class MakeInvite(Params, frozen=True, omit_defaults=True):
    """``invite`` -> {invite, secret, expires_unix_s, audience, pending, network, join_options}: create one.

    It contains up to ``peers`` addresses. ``secret`` is true if it admits to a private swarm. With an
    ``expires_s`` of None, it never expires.
    """

    peers: Annotated[int, Meta(ge=1, le=8)] = 6
    expires_s: Annotated[int, Meta(ge=1, le=EXPIRES_S_MAX)] | None = 7 * 86400
    """The default leaves a person time to respond, and is about as long as a home keeps its IP address."""
    address: Annotated[str, Meta(max_length=256)] | None = None
    """A host, ``host:port`` or multiaddr at which the user says that this node can be reached."""


class MakeAdvert(Params, frozen=True):
    """``advert`` -> {advert}: create a signed line for a swarm list, with the addresses of a few members."""

    expires_s: Annotated[int, Meta(ge=1, le=EXPIRES_S_MAX)]
    about: Annotated[str, Meta(max_length=200)] = ""


class GetAdverts(Params, frozen=True):
    """``adverts`` -> {adverts}: the swarm adverts that the node serves, starting with its own."""


class GetDashboard(Params, frozen=True):
    """``dashboard`` -> {url, control_url}: the dashboard's URL on this machine, without and with its controls."""


class GetSpec(Params, frozen=True):
    """``spec`` -> {toml, run_id}: this node's run spec."""


class GetLogs(Params, frozen=True):
    """``logs`` -> list of LogStatus: all stored probe logs (one-byte mode)."""


class VerifyLogs(Params, frozen=True):
    """``verify_logs`` -> LogVerification: verify all stored probe logs again (one-byte mode)."""


class Attach(Params, frozen=True):
    """``attach`` -> {port, token, peer}: let a program connect as this node's trainer. ``gossamer.Swarm`` calls it."""

    version: int
    """The version of ``node.trainer.protocol``."""
    run_id: str
    pid: int
    device: Annotated[str, Meta(max_length=64)]
    may_found: bool
    """Whether the program's weights become the first merge if this node has none."""
    step: Annotated[int, Meta(ge=0, le=1 << 53)] = 0
    based_on: Annotated[str, Meta(pattern=r"^([0-9a-f]{64})?\Z")] = ""
    """After a lost connection, the merge that the program's weights at ``step`` are based on."""
    steps: Annotated[int, Meta(ge=1, le=1 << 53)] | msgspec.UnsetType = msgspec.UNSET
    """The program's length, if it has stated one."""
    data: Annotated[str, Meta(pattern=r"^([0-9a-f]{64})?\Z")] = ""
    """A digest of the program's data, if it divides its epochs with members that have the same."""
    testnet: Annotated[int, Meta(ge=0)] = 0
    """The process of the testnet that runs the program. The node then stays for as long as that does."""


METHODS: Mapping[str, type[Params]] = {
    "status": GetStatus,
    "start": Start,
    "stop": Stop,
    "wait_saved": WaitSaved,
    "hand_over": HandOver,
    "pause": Pause,
    "resume": Resume,
    "merge_now": MergeNow,
    "block": Block,
    "appoint": AppointSteward,
    "notice": PostNotice,
    "change": Change,
    "rollback": Rollback,
    "finish": Finish,
    "foretell_merge": PreviewMerge,
    "export": Export,
    "evaluate": Evaluate,
    "score": Score,
    "answer_all": AnswerAll,
    "record_vote": RecordVote,
    "sample": Sample,
    "chat": Chat,
    "invite": MakeInvite,
    "advert": MakeAdvert,
    "adverts": GetAdverts,
    "dashboard": GetDashboard,
    "spec": GetSpec,
    "logs": GetLogs,
    "verify_logs": VerifyLogs,
    "attach": Attach,
}

Handler = Callable[[Any], Awaitable[object]]
"""Takes the method's Params and returns a struct or plain data; a GossamerError it raises reaches the caller."""

SendPart = Callable[[object], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class Streamed:
    """A handler's result that is sent in parts. ``run`` sends them, and then returns the final result."""

    run: Callable[[SendPart], Awaitable[object]]


class _Request(msgspec.Struct, forbid_unknown_fields=True):
    method: str
    params: msgspec.Raw = msgspec.Raw(b"{}")


async def serve_control(
    path: Path,
    handlers: Mapping[str, Handler],
    *,
    methods: Mapping[str, type[Params]] = METHODS,
    limits: Limits = LIMITS,
    task_status: Any = trio.TASK_STATUS_IGNORED,
) -> None:
    """Answer requests on ``path`` until cancelled, then remove the socket. The caller must hold the home's lock."""
    answer = partial(_answer, handlers, methods, limits)
    clients = trio.CapacityLimiter(limits.control_clients_max)
    endpoint = endpoint_at(path)

    async def serve_client(stream: trio.SocketStream) -> None:
        async with stream:
            if not await endpoint.admit(stream) or not clients.available_tokens:
                return
            clients.acquire_on_behalf_of_nowait(stream)
            try:
                with contextlib.suppress(trio.BrokenResourceError):
                    await answer(stream)
            finally:
                clients.release_on_behalf_of(stream)

    with _listening(endpoint, path, backlog=limits.control_clients_max) as listener:
        async with listener:
            task_status.started()
            await trio.serve_listeners(serve_client, [listener])


@contextlib.contextmanager
def _listening(endpoint: Endpoint, path: Path, *, backlog: int) -> Iterator[trio.SocketListener]:
    try:
        sock = endpoint.listen(backlog)
    except OSError as error:
        raise GossamerError(
            f"cannot listen on {path}: {error.strerror}",
            why="commands such as status and stop need the control socket",
            fix="choose a home with a shorter or different path: --home PATH",
        ) from error
    sock.setblocking(False)
    try:
        yield trio.SocketListener(trio.socket.from_stdlib_socket(sock))
    finally:
        with contextlib.suppress(files.FileInUse):
            files.delete_when_free(path)


async def _answer(
    handlers: Mapping[str, Handler],
    methods: Mapping[str, type[Params]],
    limits: Limits,
    stream: trio.SocketStream,
) -> None:
    with trio.move_on_after(limits.stream_timeout_s) as reading:
        line = await _read_line(stream, bytearray(), limits.control_line_bytes_max)
    if reading.cancelled_caught:
        return
    reply: dict[str, object]
    try:
        request = msgspec.json.decode(line, type=_Request)
        if request.method not in methods or request.method not in handlers:
            raise ValueError(f"unknown method {request.method!r}; the methods are {', '.join(handlers)}")
        params = msgspec.json.decode(request.params, type=methods[request.method])
        result = await handlers[request.method](params)
        if isinstance(result, Streamed):
            result = await result.run(partial(_send_part, stream, limits.stream_timeout_s))
        reply = {"result": result}
    except _ClientGone:
        return
    except GossamerError as error:
        code = error.code if isinstance(error, ControlError) else type(error).__name__
        reply = _error_reply(code, error.what, error.why, error.fix)
    except (msgspec.MsgspecError, ValueError) as error:
        reply = _error_reply("BadRequest", f"not a request: {error}")
    except Exception as error:
        log.exception("control request failed")
        reply = _error_reply("InternalError", f"{type(error).__name__}: {error}", "this is a bug in gossamer")
    # Shielded, because the request may have been to stop immediately, which cancels this task too.
    with trio.CancelScope(shield=True, deadline=trio.current_time() + limits.stream_timeout_s):
        await stream.send_all(msgspec.json.encode(reply) + b"\n")


class _ClientGone(Exception):
    """The client closed the connection, or stopped reading."""


async def _send_part(stream: trio.SocketStream, timeout_s: float, part: object) -> None:
    try:
        with trio.fail_after(timeout_s):
            await stream.send_all(msgspec.json.encode({"part": part}) + b"\n")
    except (trio.BrokenResourceError, trio.TooSlowError) as error:
        raise _ClientGone from error


def _error_reply(code: str, what: str, why: str = "", fix: str = "") -> dict[str, object]:
    return {"error": {"code": code, "what": what, "why": why, "fix": fix}}


async def ask[T](
    path: Path,
    method: str,
    params: Params | None = None,
    *,
    result_type: type[T] = dict,  # type: ignore[assignment]
    timeout_s: float = 30.0,
    limits: Limits = LIMITS,
    on_part: Callable[[Any], None] = lambda _: None,
) -> T:
    """Return the daemon's reply. Raises NoDaemon if none is listening, and ControlError on rejection or timeout.

    Each part of a streamed reply is passed to ``on_part``, and restarts the timeout.
    """
    received = bytearray()
    try:
        with trio.fail_after(timeout_s) as timeout:
            async with await _connect(path) as stream:
                await stream.send_all(msgspec.json.encode({"method": method, "params": params or {}}) + b"\n")
                while line := await _read_line(stream, received, limits.control_line_bytes_max):
                    if "part" not in (reply := msgspec.json.decode(line)):
                        break
                    on_part(reply["part"])
                    timeout.deadline = trio.current_time() + timeout_s
    except trio.TooSlowError as error:
        raise ControlError(
            "Timeout",
            f"the node did not answer {method} within {timeout_s:g} s",
            why="it is overloaded or stuck",
            fix=["wait and check its log", "or stop it immediately: gossamer stop --now"],
        ) from error
    except trio.BrokenResourceError:
        line = b""
    if not line:
        raise ControlError(
            "Gone",
            "the node closed the connection before it answered",
            why="it has stopped, or was stopped",
            fix="check whether it is running: gossamer status",
        )
    if "error" in reply:
        raise ControlError(**reply["error"])
    return msgspec.convert(reply["result"], result_type)


async def _connect(path: Path) -> trio.SocketStream:
    try:
        return await endpoint_at(path).connect()
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ECONNREFUSED):
            raise GossamerError(
                f"cannot open the control socket {path}: {error.strerror}",
                why="only the user that runs the node may talk to it",
                fix="run the command as that user, or as root",
            ) from error
        raise NoDaemon(
            "no node is running in this home",
            why=f"nothing is listening on {path}",
            fix=["start one: gossamer run", "or pass the home that it runs in: --home PATH"],
        ) from error


def call[T](
    path: Path,
    method: str,
    params: Params | None = None,
    *,
    result_type: type[T] = dict,  # type: ignore[assignment]
    timeout_s: float = 30.0,
    on_part: Callable[[Any], None] = lambda _: None,
) -> T:
    """Synchronous version of ``ask``, for callers without an event loop."""
    return trio.run(
        partial(ask, path, method, params, result_type=result_type, timeout_s=timeout_s, on_part=on_part)
    )


async def _read_line(stream: trio.SocketStream, received: bytearray, bytes_max: int) -> bytes:
    """Read one line without its newline. Return empty bytes if the stream ends early or the line is too long.

    ``received`` holds the bytes that have arrived beyond the previous line, and afterwards those beyond this one.
    """
    searched = 0
    while (end := received.find(b"\n", searched)) < 0:
        searched = len(received)
        if searched > bytes_max or not (chunk := await stream.receive_some()):
            return b""
        received += chunk
    line = bytes(received[:end])
    del received[: end + 1]
    return line

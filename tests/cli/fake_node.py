"""A fake node: a real control socket with canned answers, served from a separate thread."""

import contextlib
import threading
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path
from types import MappingProxyType

import trio
from msgspec.structs import replace

from gossamer.common.errors import GossamerError
from gossamer.gossip.address_ranges import widest_scope
from gossamer.node.daemon.control.socket import (
    Evaluate,
    Handler,
    HandOver,
    MakeAdvert,
    MakeInvite,
    Stop,
    serve_control,
)
from gossamer.node.home.folder import Home
from gossamer.node.model.chat_request import Sample
from gossamer.node.model.export_request import Export
from gossamer.node.status import (
    LogStatus,
    LogVerification,
    MergePreview,
    MergeReport,
    MixReport,
    NodeStatus,
    PeerStatus,
    ProbeStatus,
)

PEERS = [f"12D3KooW{letter * 44}" for letter in "ABC"]

PAGE = "http://127.0.0.1:4180/a-key/"

MERGE = MergeReport(
    record="ab" * 32,
    height=1,
    contributors=PEERS,
    weights_hash="cd" * 32,
    contributed=True,
    loss_before=2.5,
    loss_merged=2.25,
    duration_s=0.5,
)

RECORDS = ProbeStatus(
    applied=700,
    waiting=3,
    unsent=2,
    duplicates=5,
    logs=3,
    forked=1,
    log="aa" * 32,
    vector="bb" * 32,
    state="cc" * 32,
    agree=2,
    ceiling=21.5,
)

VERIFIED = LogVerification(
    batches=12,
    records=300,
    settled=0,
    state="1f" * 32,
    counts_alike=True,
    comes_back=True,
    damaged=[],
)


def status_of(index: int, **changes: object) -> NodeStatus:
    """Return a status for ``PEERS[index]`` halfway through a run, with ``changes`` applied."""
    values: dict[str, object] = {
        "peer": PEERS[index],
        "name": f"node-{index + 1}",
        "version": "0.1.0",
        "pid": 4000 + index,
        "uptime_s": 75.0,
        "addresses": [f"/ip4/127.0.0.1/tcp/{4101 + index}/p2p/{PEERS[index]}"],
        "run_id": "0f" * 32,
        "run_name": "demo",
        "phase": "training",
        "problem": "",
        "device": "cpu",
        "parameters": 1_300_000,
        "step": 50,
        "steps_total": 100,
        "loss": 2.75,
        "tokens_per_s": 12_345.0,
        "tokens": 51_200,
        "mixes": 9,
        "mixes_failed": 1,
        "mixes_one_sided": 0,
        "last_mix": MixReport(
            rule="variance_corrected",
            fragment=0,
            peers=[PEERS[(index + 1) % 3]],
            step=45,
            variance_ratio_before=0.5,
            variance_ratio_after=1.0,
        ),
        "last_merge": None,
        "merges": 0,
        "bytes_sent": 3 << 20,
        "bytes_received": 2 << 20,
        "peers": [_peer(peer) for peer in PEERS if peer != PEERS[index]],
        "refusals": {},
        "checkpoint_step": 40,
        "disk_bytes": 5 << 20,
    }
    return NodeStatus(**(values | changes))  # type: ignore[arg-type]


def custom_status(**changes: object) -> NodeStatus:
    """Return a status in a run of users' own programs, with a negative loss and one idle member."""
    values: dict[str, object] = {
        "steps_total": 0,
        "unit": "step",
        "loss": -0.5,
        "tokens_per_s": 0.25,
        "logged": {"accuracy": 0.75, "lr": 3e-5, "overflowed": None},
        "mixing": False,
        "last_merge": MERGE,
        "peers": [replace(_peer(PEERS[1]), phase="idle", loss=-0.25)],
    }
    return status_of(0, **(values | changes))


def _peer(peer: str) -> PeerStatus:
    return PeerStatus(
        peer=peer,
        state="alive",
        connected=peer != PEERS[2],
        addresses=["/ip4/127.0.0.1/tcp/4102"],
        step=49,
        loss=2.8,
        heard_s_ago=0.4,
        head_height=0,
        standing=100.0,
        last_problem="" if peer != PEERS[2] else "hash",
        bytes_pulled=1 << 20,
    )


class FakeNode:
    """Answers control requests like a node, and records them."""

    def __init__(self) -> None:
        self.requests: list[object] = []
        self.logs: list[LogStatus] = []
        self.adverts: list[str] = []
        self.address = "/ip4/127.0.0.1/tcp/1"
        self.has_private_tmp = False
        self.verification = VERIFIED
        self.preview = MergePreview(losses={PEERS[0]: 2.25, PEERS[1]: 2.75}, local=2.5, merged=2.25)
        self.status = status_of(0, refusals={"hash": 2}, problems=["1 peer is banned: wait"])

    def handlers(self) -> dict[str, Handler]:
        """Return handlers for all methods except ``spec``."""
        return {
            "status": self._get_status,
            "stop": self._record,
            "hand_over": self._hand_over,
            "finish": self._finish,
            "merge_now": self._merge_now,
            "foretell_merge": self._preview,
            "export": self._export,
            "evaluate": self._evaluate,
            "sample": self._sample,
            "invite": self._invite,
            "advert": self._advert,
            "adverts": self._adverts,
            "logs": self._logs,
            "verify_logs": self._verify,
            "dashboard": self._dashboard,
        }

    async def _get_status(self, _: object) -> object:
        return self.status

    async def _record(self, params: Stop) -> object:
        self.requests.append(params)
        return {}

    async def _hand_over(self, params: HandOver) -> object:
        self.requests.append(params)
        return {"settled": False}

    async def _finish(self, params):
        ends_in_s = 720 if params.in_s is None else params.in_s
        return {"votes": 1 if params.cancel else 2, "votes_needed": 2, "ends_in_s": ends_in_s}

    async def _merge_now(self, _: object) -> object:
        return MERGE

    async def _preview(self, _: object) -> object:
        return self.preview

    async def _export(self, params: Export) -> object:
        if params.which in (None, "anchor"):
            raise GossamerError("there is no merged model yet", why="none was made", fix="gossamer merge now")
        self.requests.append(params)
        if not self.has_private_tmp:
            out = Path(params.path)
            (out / "model.safetensors" if out.is_dir() else out).write_bytes(b"weights")
        return {"path": params.path, "bytes": 5 << 20, "weights_hash": "ef" * 32}

    async def _evaluate(self, params: Evaluate) -> object:
        self.requests.append(params)
        return {
            "loss": 2.125,
            "which": params.which or "anchor",
            "behind": None if params.which else {"steps": 91, "of": 101},
            "unit": "byte",
            "held_out_bytes": params.bytes_max or 262_144,
            "held_out_digest": "aa" * 32,
        }

    async def _sample(self, params: Sample) -> object:
        self.requests.append(params)
        return {"text": "[red]self[/red] = None"}

    async def _logs(self, _: object) -> object:
        return self.logs

    async def _verify(self, _: object) -> object:
        return self.verification

    async def _dashboard(self, _: object) -> object:
        return {"url": PAGE}

    async def _advert(self, params: MakeAdvert) -> object:
        self.requests.append(params)
        return {"advert": '{"claim":{"name":"fake"}}'}

    async def _adverts(self, _: object) -> object:
        return {"adverts": self.adverts}

    async def _invite(self, params: MakeInvite) -> object:
        self.requests.append(params)
        return {
            "invite": f"gossamer:join/1/abc?peer={self.address}/p2p/X&check=00",
            "secret": self.status.private,
            "audience": widest_scope(self.address.split("/p2p/X&peer=")),
            "expires_unix_s": None if params.expires_s is None else 1_900_000_000,
        }


@contextlib.contextmanager
def running(home: Home, overrides: Mapping[str, Handler] = MappingProxyType({})) -> Iterator[FakeNode]:
    """Serve a FakeNode on the control socket of ``home``. ``overrides`` replace some of its handlers."""
    node, ready, token, scope = FakeNode(), threading.Event(), [], trio.CancelScope()

    async def serve() -> None:
        token.append(trio.lowlevel.current_trio_token())
        with scope:
            async with trio.open_nursery() as nursery:
                handlers = {**node.handlers(), **overrides}
                await nursery.start(partial(serve_control, home.control_socket, handlers))
                ready.set()

    home.create()
    thread = threading.Thread(target=trio.run, args=(serve,))
    thread.start()
    ready.wait(5)
    try:
        yield node
    finally:
        trio.from_thread.run_sync(scope.cancel, trio_token=token[0])
        thread.join(5)

"""Errors that take members of a rare kind, as they are told."""

from __future__ import annotations

import errno
import os
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from gossamer.gossip.discovery.dht import Dht
from gossamer.gossip.discovery.reachability import Reachability
from gossamer.gossip.ledger import PeerLedger
from gossamer.gossip.merge import catch_up as merge_catch_up
from gossamer.gossip.merge.catch_up import MergeCatchUp
from gossamer.gossip.merge.host import ResultRefused
from gossamer.gossip.merge.member import MergeMember
from gossamer.gossip.merge.record import RecordRefused
from gossamer.gossip.merge.work import MergeWork
from gossamer.gossip.records.exchange import LogExchange
from gossamer.gossip.records.log import HEAD_ROW_BYTES, parse_rows
from gossamer.gossip.shards import fetcher, server
from gossamer.gossip.shards.fetcher import _Pull
from gossamer.gossip.shards.job import Job
from gossamer.gossip.shards.lent import LentShards
from gossamer.gossip.shards.outlines import ShardMissing, outline_of
from gossamer.gossip.shards.server import ShardServer
from gossamer.p2p.errors import CallRefused, GossamerError, MalformedMessage, PeerUnreachable, StreamBroken
from gossamer.p2p.limits import Limits
from gossamer.p2p.transport import PeerId
from tests.bare import bare, raising, returning

PEER = PeerId("12D3KooWpeer")
FAILED = OSError(errno.EIO, os.strerror(errno.EIO))
NOTED = SimpleNamespace(note=lambda *_: None)


# --- what members refuse ----------------------------------------------------------------------------------------------


async def test_what_is_answered_to_nobody(monkeypatch: pytest.MonkeyPatch) -> None:
    exchange = bare(
        LogExchange,
        _ledger=SimpleNamespace(banned=lambda _: False),
        _company=SimpleNamespace(peers=lambda: ()),
    )
    with pytest.raises(CallRefused, match="the greeting says"):
        await exchange._answer(PEER, None)  # type: ignore[arg-type]
    reach = bare(Reachability, _ledger=SimpleNamespace(shuns=lambda _: True))
    with pytest.raises(CallRefused, match="dials nobody back for you"):
        await reach._dial_back(PEER, None)  # type: ignore[arg-type]
    reach._ledger = SimpleNamespace(shuns=lambda _: False)  # type: ignore[assignment]
    reach._transport = SimpleNamespace(host_of=lambda _: None)  # type: ignore[assignment]
    with pytest.raises(CallRefused, match="a relay stands between"):
        await reach._dial_back(PEER, None)  # type: ignore[arg-type]
    with pytest.raises(CallRefused, match="no answer to a SimpleNamespace"):
        await bare(MergeMember).answer(PEER, SimpleNamespace())  # type: ignore[arg-type]


async def test_who_is_banned_is_told_why(autojump_clock: object) -> None:
    ledger = PeerLedger()
    while not ledger.banned(PEER):
        ledger.note(PEER, "hash", "wrong bytes")
    with pytest.raises(CallRefused, match="for a while: hash: wrong bytes"):
        ledger.admit(PEER)


def test_a_record_about_somebody_else() -> None:
    dht = bare(Dht, _ledger=NOTED)
    with pytest.raises(CallRefused, match="does not hold here and now"):
        dht._hold(SimpleNamespace(peer="another"), PEER)  # type: ignore[arg-type]


def test_version_vectors_that_are_none() -> None:
    with pytest.raises(MalformedMessage, match=f"1 bytes of rows that take {HEAD_ROW_BYTES} each"):
        parse_rows(b"x")
    with pytest.raises(MalformedMessage, match="a version vector that no table has"):
        parse_rows(b"\xff" * HEAD_ROW_BYTES)


# --- merges -----------------------------------------------------------------------------------------------------------


async def test_branches_that_cannot_be_followed(monkeypatch: pytest.MonkeyPatch) -> None:
    link = SimpleNamespace(is_genesis=False, height=5)
    record = SimpleNamespace(contributors=[], parent=b"", height=5)
    other: Any = SimpleNamespace(record=record)
    catch_up = bare(
        MergeCatchUp,
        _chain=SimpleNamespace(link=link, link_after=lambda _: None, get=lambda _: None, head=b""),
        _limits=Limits(),
        _ask=returning(other),
    )
    monkeypatch.setattr(merge_catch_up, "CommittedRecord", SimpleNamespace)
    monkeypatch.setattr(merge_catch_up, "record_hash", lambda _: b"another")
    with pytest.raises(RecordRefused, match="another record than the one asked for"):
        await catch_up._fetch_branch(PEER, b"wanted")
    with pytest.raises(GossamerError, match="as far back as it leaves ours"):
        await catch_up._verified([other], [])


async def test_weights_that_cannot_be_contributed(autojump_clock: object) -> None:
    head = b"head"
    member = bare(
        MergeMember,
        _contributing=trio.Lock(),
        _adopted=head,
        _chain=SimpleNamespace(head=head),
        _contributions={},
        _shape=SimpleNamespace(moved=lambda *_, **__: (0,)),
        _host=SimpleNamespace(contribute=raising(FAILED)),
    )
    assert await member._contribute(SimpleNamespace(parent=head, point=0, height=1), 1) is None  # type: ignore[arg-type]
    assert "votes but contributes nothing" in member.problem


async def test_sums_that_cannot_be_had_or_are_others(autojump_clock: object) -> None:
    result: Any = SimpleNamespace(root=b"r" * 32)
    record: Any = SimpleNamespace(moved=(0,), results=[result], updates=[b"u"], parent=b"p", contributors=[])
    work = bare(
        MergeWork,
        _sums={},
        _sum=returning(None),
        _fetches=trio.Semaphore(1),
        _host=SimpleNamespace(
            holds_anchor=lambda _: True, apply_update=returning("something else"), fetch=returning(None)
        ),
    )
    with pytest.raises(GossamerError, match="the inputs of disputed piece 0"):
        await work.verify_and_obtain(record, [0], (), 1.0)
    with pytest.raises(ResultRefused, match="leads to something else"):
        await work._bring(record, 0, (), 1.0)
    work._host.fetch = lambda *_, **__: trio.sleep_forever()  # type: ignore[method-assign]
    with pytest.raises(GossamerError, match=r"did not arrive within 1\.0 s"):
        await work._fetch(result, (), 1.0, volatile=False)


# --- shards -----------------------------------------------------------------------------------------------------------


class Turn:
    """One that never comes, or has come."""

    begun = False
    chunks_sent = 0
    goes_on = False

    def __init__(self, *, comes: bool) -> None:
        self._comes = comes
        self.turns = SimpleNamespace(ask=lambda _: None, wanted=False)

    async def wait_begun(self, _: float) -> bool:
        return self._comes

    def end(self) -> None: ...


async def test_chunks_that_do_not_leave(monkeypatch: pytest.MonkeyPatch, autojump_clock: object) -> None:
    stream: Any = SimpleNamespace(
        send_now=lambda _: True, takes=lambda size: size < 100, wait_turn=returning(None), unread=False
    )
    monkeypatch.setattr(server, "send_message", returning(None))
    monkeypatch.setattr(server, "TURNLESS_BYTES_MAX", 0)
    store = SimpleNamespace(chunk=returning(b"chunk"))
    serving = bare(ShardServer, store=store, _limits=Limits(), _pacer=None)
    request: Any = SimpleNamespace(shard=SimpleNamespace(size=5), index=0)
    with pytest.raises(StreamBroken, match="too many others are served"):
        await serving._send_chunk(Turn(comes=False), stream, request)  # type: ignore[arg-type]

    async def hang(*_: object) -> None:
        await trio.sleep_forever()

    serving._send = hang  # type: ignore[method-assign]
    with pytest.raises(StreamBroken, match="did not read a chunk"):
        await serving._send_chunk(Turn(comes=True), stream, request)  # type: ignore[arg-type]

    async def gone_by_then(turn: Any, *_: object) -> int:
        store.chunk = raising(ShardMissing("evicted"))
        return 0

    serving._wait_for = gone_by_then  # type: ignore[method-assign]
    with pytest.raises(StreamBroken, match="announced and is gone: evicted"):
        await serving._send_chunk(Turn(comes=True), stream, request)  # type: ignore[arg-type]


async def test_a_holder_that_serves_others_first_or_ends_early(monkeypatch: pytest.MonkeyPatch) -> None:
    ref, _ = await outline_of(b"12345")
    pull = bare(_Pull, _job=Job(ref, [PEER]), _limits=Limits(), _owed=[0])
    with pytest.raises(PeerUnreachable, match="it serves others first"):
        pull._leave_if_others_would_do()
    monkeypatch.setattr(fetcher, "receive_message", returning(fetcher.ChunkFollows(size=5)))
    stream: Any = SimpleNamespace(receive_into=returning(0))
    with pytest.raises(StreamBroken, match="ended 5 bytes early"):
        await pull._receive_next(stream, trio.CancelScope())


async def test_a_lent_file_that_cannot_be_read() -> None:
    ref, outline = await outline_of(b"12345")
    lent = LentShards(SimpleNamespace(read_part=raising(FAILED)))
    lent.add(outline, "model", 0)
    with pytest.raises(ShardMissing, match="model could not be read: Input/output error"):
        await lent.chunk(ref, 0)

"""Errors that take a disk, a peer or a file of a rare kind, as they are told."""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import trio

from gossamer.gossip.shards.outlines import outline_of
from gossamer.node.home.config import ConfigError
from gossamer.node.home.config_file import load_config
from gossamer.node.home.folder import remedy_for
from gossamer.node.life import NodeMemory, NodeState
from gossamer.node.model import hub, results
from gossamer.node.model.base import spec_based_on
from gossamer.node.model.base_source import BaseSource
from gossamer.node.newcomer import Newcomer
from gossamer.node.one_byte.applied_records import AppliedRecords
from gossamer.node.one_byte.one_byte_node import OneByteNode
from gossamer.node.weights.gossip_node import GossipNode
from gossamer.node.weights.merge_host import NodeMergeHost
from gossamer.node.weights.merge_values import MergeValues, ResultRefused
from gossamer.node.weights.merges import Merges
from gossamer.node.weights.pairs import PairExchanger
from gossamer.p2p.errors import CallRefused, GossamerError, PeerUnreachable
from gossamer.training.base_weights import BaseError
from gossamer.training.codecs.plain import FP32
from gossamer.training.mixing import Refused
from gossamer.training.model_folder import ModelFolderError
from gossamer.training.outer_state import Updates, WholeState
from gossamer.training.pretrained_config import PretrainedError
from gossamer.training.pretrained_weights import INDEX
from gossamer.training.spec_models import HuggingFaceSpec
from gossamer.training.trainer import CheckpointError
from gossamer.training.tuned_model import TunedModel
from tests.bare import bare, raising, returning
from tests.node.hub_mock import NAME, open_hub
from tests.training.tiny_models import save_model, spec_of

FULL = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


# --- files ------------------------------------------------------------------------------------------------------------


def test_settings_that_are_a_folder(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="cannot read") as refused:
        load_config(tmp_path, {})
    assert "ls -l" in refused.value.fix


def test_a_checkpoint_that_does_not_say_what_it_holds() -> None:
    records = bare(AppliedRecords, learner=SimpleNamespace(applied_in=lambda _: "{"))
    with pytest.raises(CheckpointError, match="cannot go on from this checkpoint"):
        records.load(b"", [], {})


def test_adapters_are_no_single_file(tmp_path: Path) -> None:
    tuned = bare(TunedModel, spec=SimpleNamespace(lora=object()))
    with pytest.raises(ModelFolderError, match="not written to a single file") as refused:
        results._write_file(tmp_path / "a.safetensors", None, tuned, {}, {}, None)  # type: ignore[arg-type]
    assert f"gossamer export --out {tmp_path / 'a'} " in refused.value.fix


async def test_a_state_that_cannot_be_saved(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossamer.node.life.save_state", raising(FULL))
    memory = NodeMemory(None, NodeState(), SimpleNamespace(incarnation=1))  # type: ignore[arg-type]
    merges = bare(Merges, _memory=memory, problem="")
    await merges._save(loss_at_start=1.0)
    assert merges.problem == "node state not saved: No space left on device; free disk space"


@pytest.mark.parametrize(
    ("error", "told"), [(FULL, "No space left on device"), (GossamerError("no room"), "no room")]
)
async def test_a_merge_that_cannot_be_written(error: Exception, told: str) -> None:
    async def write_anchor() -> None:
        raise error

    merges = bare(Merges, _host=SimpleNamespace(write_anchor=write_anchor), problem="")
    await merges._write_anchor()
    assert merges.problem == f"the last merge is not on disk: {told}; free disk space"


def test_a_file_of_somebody_else_is_no_full_disk(tmp_path: Path) -> None:
    refused = PermissionError(errno.EACCES, "Permission denied", str(tmp_path / "node.json"))
    assert remedy_for(refused) == f"make it yours: sudo chown -R {os.getuid()} {tmp_path}"


async def test_records_that_cannot_be_kept(autojump_clock: object) -> None:
    node = bare(OneByteNode, author=SimpleNamespace(disowned=False, seal=raising(FULL)))
    with trio.move_on_after(1):
        await node._seal()
    assert node._problem == "records cannot be kept: No space left on device; free disk space"


# --- models -----------------------------------------------------------------------------------------------------------


async def test_a_model_that_nobody_names() -> None:
    with pytest.raises(GossamerError, match="does not say which Hugging Face model") as refused:
        await spec_based_on(spec_of(), None)
    assert "--base DIRECTORY" in refused.value.fix


async def test_repositories_that_are_no_whole_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    save_model(tmp_path / "model", "llama", max_shard_size="20KB")
    named = spec_of(name=NAME)
    assert isinstance(named.model, HuggingFaceSpec)
    with open_hub(tmp_path / "model", tmp_path / "cache", monkeypatch) as served:
        (served.folder / INDEX).write_text("{}")
        with pytest.raises(PretrainedError, match="maps no weights") as refused:
            await spec_based_on(named, None)
        assert "another revision" in refused.value.fix
        (served.folder / "config.json").unlink()
        with pytest.raises(PretrainedError, match=r"it has no config\.json"):
            await spec_based_on(named, None)


@pytest.mark.parametrize(
    ("status", "sent", "said"),
    [(200, b"", "no parts of files"), (206, b"ab", "2 bytes of file in place of 9")],
)
async def test_a_hub_that_sends_no_parts(
    monkeypatch: pytest.MonkeyPatch, status: int, sent: bytes, said: str
) -> None:
    @contextlib.contextmanager
    def stream(*_: object, **__: object) -> Any:
        yield SimpleNamespace(status_code=status, iter_raw=lambda _: [sent])

    real = hub._library()
    monkeypatch.setattr(real, "get_session", lambda: SimpleNamespace(stream=stream))
    monkeypatch.setattr(real.utils, "hf_raise_for_status", lambda _: None)
    with pytest.raises(hub.HubSilent, match="does not answer") as refused:
        await hub.read_part(NAME, "main", "file", 0, 9, lambda _: None)
    assert said in refused.value.why


async def test_weights_to_go_on_from_that_are_none() -> None:
    data = b"12345"
    ref, _ = await outline_of(data)
    source = bare(BaseSource, _path=None, _store=SimpleNamespace(get=returning(data)))
    with pytest.raises(BaseError, match="is of no use"):
        await source.start(ref, None)  # type: ignore[arg-type]


# --- members ----------------------------------------------------------------------------------------------------------


async def test_nobody_to_ask_for_a_run() -> None:
    newcomer = bare(
        Newcomer, _limits=None, _transport=None, _answer=None, _elsewhere={}, _silent=False, _failures=[]
    )
    with pytest.raises(PeerUnreachable, match="nobody could be reached who knows this run") as refused:
        await newcomer.fetch_spec([], None, dht=False)
    assert "no bootstrap address" in refused.value.why


async def test_an_exchange_that_fails_is_skipped() -> None:
    async def due() -> AsyncIterator[int]:
        yield 1

    exchanger = SimpleNamespace(exchange=raising(FULL))
    rounds = SimpleNamespace(exchange_ended=lambda: None)
    node = bare(GossipNode, _exchanges_out=due(), exchanger=exchanger, rounds=rounds, _problem="")
    await node._exchange()
    assert "exchange skipped" in node._problem


async def test_a_member_that_holds_other_weights_for_the_same_records(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(OneByteNode, "diverged", "12D3KooWother")
    assert "gossamer log verify" in bare(OneByteNode)._other_state_problem()


async def test_merges_that_this_node_cannot_take_part_in(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(NodeMergeHost, "shape", SimpleNamespace(by_update=lambda *, first: True))
    host = bare(NodeMergeHost, genesis=b"first", _head=b"head", state=None)
    with pytest.raises(GossamerError, match="is not held here"):
        host._base_of(b"other")
    monkeypatch.setattr(NodeMergeHost, "shape", SimpleNamespace(by_update=lambda *, first: False))
    with pytest.raises(GossamerError, match="nothing that an update could be applied to"):
        await host.apply_update(b"head", 0, None)  # type: ignore[arg-type]
    host.values = SimpleNamespace(assemble=returning(Refused("norm", "a piece is not finite")))  # type: ignore[assignment]
    with pytest.raises(GossamerError, match="a merge of which a piece is not finite"):
        await host.take(None, b"", None, rebase=False, due_s=None)  # type: ignore[arg-type]


async def test_an_update_that_is_none() -> None:
    async def beside(work: Any) -> object:
        return work()

    values = bare(
        MergeValues,
        _applied={},
        _applied_to=None,
        _updates=Updates(FP32, rate=1.0, memory=0.0),
        _store=SimpleNamespace(view=returning(b"")),
        pieces=SimpleNamespace(spans=lambda _: ()),
        _live=SimpleNamespace(beside=beside),
    )
    base, own = WholeState.at_rest([torch.zeros(4)]), torch.zeros(4)
    with pytest.raises(ResultRefused, match="0 bytes for 4 values"):
        await values.apply(base, 0, None, lambda: own, beginner=False)  # type: ignore[arg-type]


async def test_meetings_that_are_declined() -> None:
    ledger = SimpleNamespace(shuns=lambda _: True, note=lambda *_: None)
    offer: Any = SimpleNamespace(shard=SimpleNamespace(size=9))
    pairs = bare(
        PairExchanger,
        _swarm=SimpleNamespace(ledger=ledger, report=ledger.note),
        _codec=SimpleNamespace(size_bytes=lambda _: 8),
        _start=[0.0],
        _asking=False,
        _meeting=None,
        _ready=lambda: True,
        _partners=SimpleNamespace(may_mix_with=lambda _: True),
        _epoch=0,
        _trainer=SimpleNamespace(step=0),
        _met=trio.Event(),
        _take_side=raising(FULL),
    )
    peer: Any = "12D3KooWpeer"
    with pytest.raises(CallRefused, match="does not serve you"):
        await pairs._on_offer(peer, offer)
    ledger.shuns = lambda _: False
    with pytest.raises(CallRefused, match="of another model"):
        await pairs._on_offer(peer, offer)
    offer.shard.size = 8
    with pytest.raises(CallRefused, match="No space left"):
        await pairs._on_offer(peer, offer)
    meeting: Any = SimpleNamespace(pulled=trio.Event(), side=None, ended=trio.Event())
    meeting.pulled.set()
    with pytest.raises(CallRefused, match="could not be used here"):
        await pairs._step_and_answer(meeting)

"""Specifying and obtaining a one-byte run's base model, over the simulated network.

Whatever the source, the bytes must match the spec, and a joining node needs only an invite.
"""

import dataclasses
import shutil
from pathlib import Path

import msgspec
import pytest
import torch

from gossamer.common.errors import GossamerError
from gossamer.gossip.blobs.server import BlobServer
from gossamer.gossip.reputation import PeerReputation
from gossamer.node.base.base import files_ref, spec_based_on, weights_ref
from gossamer.training.models import huggingface
from gossamer.training.models.builtin.gpt import GPT
from gossamer.training.models.formats.base_weights import BaseError
from gossamer.training.models.pretrained import Pretrained, PretrainedError
from gossamer.training.spec.models import GptSpec
from gossamer.training.spec.run_spec import RunSpec, check_startable, parse_run_spec, run_id
from tests.bare import async_returning
from tests.node.base.holders import THEIRS, Holder, two_hosts
from tests.training.exports import export_safetensors
from tests.training.tiny_models import POSITIONS, TUNED, edit_json, save_model, spec_of

GPT_SPEC = """
name = "on-given-weights"
init = "shared"
[model]
layers = 1
width = 16
heads = 2
context = 16
[one_byte]
"""


async def test_a_newcomer_needs_no_directory(tmp_path: Path, autojump_clock: object) -> None:
    save_model(tmp_path)
    spec = await spec_based_on(spec_of(), tmp_path)
    check_startable(spec)
    async with two_hosts() as (ours, theirs):
        founder = Holder(theirs, tmp_path)
        _, held = await founder.obtain(spec)
        BlobServer(transport=theirs, store=founder.store, reputation=PeerReputation()).serve()
        address = f"{theirs.local.addresses[0]}/p2p/{THEIRS}"
        newcomer = Holder(ours, None, (address,))
        pretrained, weights = await newcomer.obtain(spec)
        assert pretrained == Pretrained.read(tmp_path)
        assert weights.keys() == held.keys()
        assert all(torch.equal(tensor, held[name]) for name, tensor in weights.items())
        # The fetched model survives a restart.
        again = Holder(ours, None)
        again.store = newcomer.store
        assert (await again.obtain(spec))[0] == pretrained


@pytest.mark.parametrize("missing", ["model.safetensors", "tokenizer.json"])
async def test_incomplete_model_in_the_hub_cache_is_ignored(
    tmp_path: Path, autojump_clock: object, monkeypatch: pytest.MonkeyPatch, missing: str
) -> None:
    save_model(tmp_path / "whole")
    spec = await spec_based_on(parse_run_spec(TUNED), tmp_path / "whole")
    files = files_ref(spec)
    assert files is not None
    shutil.copytree(tmp_path / "whole", tmp_path / "cache")
    (tmp_path / "cache" / missing).unlink()
    monkeypatch.setattr("gossamer.node.base.base_source._cached_folder", async_returning(tmp_path / "cache"))
    async with two_hosts() as (ours, theirs):
        founder = Holder(theirs, tmp_path / "whole")
        await founder.source().pretrained(files, spec)
        BlobServer(transport=theirs, store=founder.store, reputation=PeerReputation()).serve()
        newcomer = Holder(ours, None, (f"{theirs.local.addresses[0]}/p2p/{THEIRS}",))
        assert (await newcomer.source().pretrained(files, spec)).weights


async def test_different_local_model_is_rejected(tmp_path: Path, autojump_clock: object) -> None:
    ours, other, words = (tmp_path / name for name in ("ours", "other", "words"))
    save_model(ours)
    save_model(other, seed=1)
    save_model(words)
    edit_json(words / "tokenizer.json", version="1.0", padding=None, added_tokens=[])
    spec = await spec_based_on(spec_of(), ours)
    assert run_id(spec) == run_id(await spec_based_on(spec_of(), ours))
    async with two_hosts() as (host, _):
        for directory in (other, words):
            assert run_id(spec) != run_id(await spec_based_on(spec_of(), directory))
            with pytest.raises(BaseError, match="not the base model"):
                await Holder(host, directory).obtain(spec)


async def test_local_weights_can_be_a_single_file(tmp_path: Path, autojump_clock: object) -> None:
    """For example the output of ``gossamer export``. The config and tokenizer are fetched or already stored."""
    save_model(tmp_path)
    spec = await spec_based_on(spec_of(), tmp_path)
    pretrained = Pretrained.read(tmp_path)
    file = tmp_path / "exported.safetensors"
    file.write_bytes(export_safetensors(pretrained.read_weights(tmp_path), spec, metadata={}))
    async with two_hosts() as (host, _):
        holder = Holder(host, file)
        await holder.store.put(pretrained.to_bytes())
        assert (await holder.obtain(spec))[0] == pretrained


async def test_a_spec_is_based_on_a_file_of_weights(tmp_path: Path) -> None:
    spec = parse_run_spec(GPT_SPEC)
    assert isinstance(spec.model, GptSpec)
    model = GPT(spec.model, torch.Generator().manual_seed(3))
    weights = {name: parameter.detach() for name, parameter in model.named_parameters()}
    file = tmp_path / "base.safetensors"
    file.write_bytes(export_safetensors(weights, spec, metadata={}))
    ref = weights_ref(await spec_based_on(spec, file))
    assert ref is not None
    assert ref.size == 4 * spec.model.parameters


async def test_invalid_base_is_rejected(tmp_path: Path) -> None:
    save_model(tmp_path)
    cases: list[tuple[RunSpec, Path, type[GossamerError], str]] = [
        (parse_run_spec('name = "gossip"'), tmp_path, BaseError, "cannot read"),
        (parse_run_spec(GPT_SPEC), tmp_path, BaseError, "cannot read"),
        (parse_run_spec(GPT_SPEC), tmp_path / "model.safetensors", BaseError, "base"),
        (spec_of(), tmp_path / "model.safetensors", PretrainedError, "not a directory"),
    ]
    for spec, path, error, message in cases:
        with pytest.raises(error, match=message) as caught:
            await spec_based_on(spec, path)
        assert caught.value.why
        assert caught.value.fix


async def test_context_longer_than_the_model_supports_is_rejected(tmp_path: Path) -> None:
    save_model(tmp_path)
    spec = spec_of()
    longer = msgspec.structs.replace(spec, model=msgspec.structs.replace(spec.model, context=POSITIONS + 1))
    with pytest.raises(PretrainedError, match=f"{POSITIONS} tokens"):
        await spec_based_on(longer, tmp_path)


async def test_a_model_that_is_too_large_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    save_model(tmp_path)
    look = huggingface.inspect_config
    monkeypatch.setattr(
        huggingface,
        "inspect_config",
        lambda *args: dataclasses.replace(look(*args), parameters=(1 << 31) + 1),
    )
    with pytest.raises(PretrainedError, match="2,147,483,649 parameters"):
        await spec_based_on(spec_of(), tmp_path)

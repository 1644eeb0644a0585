"""What a run starts from: as its spec names it, by hash, and the spec of a run that starts from what lies here.

Owns both directions. Getting what is named is ``node.model.base_source``'s.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from functools import partial
from pathlib import Path

import msgspec
import structlog
import torch
import trio
from msgspec import UNSET
from torch import nn

from gossamer.common.errors import GossamerError
from gossamer.gossip.blobs.manifests import outline_of
from gossamer.gossip.messages import ShardRef
from gossamer.node.model import hub
from gossamer.node.model.files import describe_files
from gossamer.training.codecs.plain import FP32
from gossamer.training.layout import ParameterLayout
from gossamer.training.models import huggingface
from gossamer.training.models.base_weights import base_to_bytes, load_base, shapes_of
from gossamer.training.models.gpt import GPT
from gossamer.training.models.mlp import MLP
from gossamer.training.models.pretrained import BESIDE, TOKENIZER, Pretrained
from gossamer.training.models.pretrained_config import CONFIG, PretrainedError, unreadable, unusable
from gossamer.training.models.pretrained_weights import INDEX, WEIGHTS, checkpoint_files, names_in_index
from gossamer.training.spec.models import HuggingFaceSpec, MlpSpec
from gossamer.training.spec.run_spec import RunSpec, parse_run_spec, run_id, spec_as_toml
from gossamer.training.spec.sections import OneByteSpec

_SOME_HASH = "0" * 64
"""In the place of one that is not known yet."""

log = structlog.get_logger()


# --- what a spec names ------------------------------------------------------------------------------------------------


def weights_ref(spec: RunSpec) -> ShardRef | None:
    """The shard of the base weights of a run in one-byte mode; None where they are drawn."""
    if not isinstance(spec.one_byte, OneByteSpec) or not spec.one_byte.base:
        return None
    return ShardRef(root=bytes.fromhex(spec.one_byte.base), size=4 * spec.model.parameters)


def files_ref(spec: RunSpec) -> ShardRef | None:
    """The shard that says what a Hugging Face model is made of; None where there is nothing of the kind."""
    if not isinstance(spec.model, HuggingFaceSpec) or not spec.model.files:
        return None
    return ShardRef(root=bytes.fromhex(spec.model.files), size=spec.model.files_bytes)


def start_ref(spec: RunSpec, trained: int) -> ShardRef | None:
    """The shard of what the ``trained`` parameters begin with; None where that is as the model comes."""
    return None if spec.start is UNSET else ShardRef(root=bytes.fromhex(spec.start), size=4 * trained)


# --- the spec of a run that starts from what lies here ----------------------------------------------------------------


async def spec_based_on(
    spec: RunSpec, path: Path | None, *, begun: Callable[[bytes], bool] = lambda run: False
) -> RunSpec:
    """``spec``, starting from what lies at ``path``: a safetensors file, or the directory of a Hugging Face model.

    Without a path the model is had from the Hugging Face hub, by its name in the spec. ``begun`` tells whether there is
    a run of an id already: of two that one model gives, the one is preferred that an earlier version has begun. Raises
    GossamerError where that cannot be its base.
    """
    if isinstance(spec.model, HuggingFaceSpec):
        model, folder = spec.model, path
        if folder is None:
            model, folder = await _from_hub(spec, spec.model)
        return await _based_on_model(spec, model, folder, begun)
    if path is None:
        return spec
    if isinstance(spec.one_byte, OneByteSpec):
        shapes = shapes_of(model_from_nothing(spec))
        weights = await trio.to_thread.run_sync(load_base, path, shapes)
        ref, _ = await outline_of(base_to_bytes(weights))
        one_byte = msgspec.structs.replace(spec.one_byte, base=ref.root.hex())
        return _checked(msgspec.structs.replace(spec, one_byte=one_byte), path)
    layout = ParameterLayout.of(model_from_nothing(spec), spec.exchange.fragments)
    ref, _ = await outline_of(await trio.to_thread.run_sync(pack_start, path, layout))
    return _checked(msgspec.structs.replace(spec, init="shared", start=ref.root.hex()), path)


def model_from_nothing(spec: RunSpec) -> nn.Module:
    """The model of a run that needs nothing but its spec; what its weights are means nothing."""
    assert not isinstance(spec.model, HuggingFaceSpec)
    build = MLP if isinstance(spec.model, MlpSpec) else GPT
    return build(spec.model, torch.Generator())  # type: ignore[arg-type]


def pack_start(path: Path, layout: ParameterLayout) -> bytes:
    """The weights in a safetensors file, as a run that goes on from them names them. Raises BaseError."""
    weights = load_base(path, {span.name: span.shape for span in layout.spans})
    return FP32.encode(torch.cat([weights[span.name].flatten() for span in layout.spans]))


async def _based_on_model(
    spec: RunSpec, model: HuggingFaceSpec, folder: Path, begun: Callable[[bytes], bool]
) -> RunSpec:
    pretrained = await trio.to_thread.run_sync(Pretrained.read, folder)
    sketch = await trio.to_thread.run_sync(_look, spec, model, pretrained.config)
    await trio.to_thread.run_sync(
        partial(pretrained.check, parameters=sketch.parameters, context=model.context)
    )
    if not isinstance(spec.one_byte, OneByteSpec):
        packed = await pack_model(folder, pretrained)
        return _checked(msgspec.structs.replace(spec, model=await _naming(model, packed, sketch)), folder)
    weights = await trio.to_thread.run_sync(pretrained.read_weights, folder)
    ref, _ = await outline_of(base_to_bytes(weights))
    one_byte = msgspec.structs.replace(spec.one_byte, base=ref.root.hex())

    async def naming(packed: Pretrained) -> RunSpec:
        named = await _naming(model, packed, sketch)
        return _checked(msgspec.structs.replace(spec, model=named, one_byte=one_byte), folder)

    as_before = await naming(pretrained.without_beside())
    return as_before if begun(run_id(as_before)) else await naming(pretrained)


def _look(spec: RunSpec, model: HuggingFaceSpec, config: str) -> huggingface.Sketch:
    """What the text of a config.json makes. Raises GossamerError where this run cannot learn it."""
    sketch = huggingface.look(config, model.context)
    try:
        msgspec.structs.replace(model, files=_SOME_HASH, files_bytes=1, parameters=sketch.parameters)
    except ValueError as error:
        adapters = "train adapters: add a section [model.lora] to the run spec    or "
        raise PretrainedError(
            f"this {sketch.architecture} is too large: {error}",
            why="all that is trained is sent to every member",
            fix=f"{'' if isinstance(spec.one_byte, OneByteSpec) else adapters}choose a smaller model",
        ) from error
    return sketch


async def pack_model(folder: Path, pretrained: Pretrained) -> Pretrained:
    """``pretrained`` with the hashes of the files of weights in ``folder``. Raises GossamerError."""
    files = await trio.to_thread.run_sync(checkpoint_files, folder)
    try:
        weights = await describe_files(files)
    except OSError as error:
        raise unreadable(Path(error.filename or folder), error) from error
    return dataclasses.replace(pretrained, weights=weights)


async def _naming(
    model: HuggingFaceSpec, pretrained: Pretrained, sketch: huggingface.Sketch
) -> HuggingFaceSpec:
    files, _ = await outline_of(pretrained.to_bytes())
    return msgspec.structs.replace(
        model, files=files.root.hex(), files_bytes=files.size, parameters=sketch.parameters
    )


def _checked(spec: RunSpec, origin: object) -> RunSpec:
    """By way of TOML, because that checks the bounds of what was found."""
    return parse_run_spec(spec_as_toml(spec), origin=f"for {origin}")


# --- from the hub -----------------------------------------------------------------------------------------------------


async def _from_hub(spec: RunSpec, model: HuggingFaceSpec) -> tuple[HuggingFaceSpec, Path]:
    """``model`` with its revision, and the folder that it was downloaded to; refused before its weights are."""
    if model.name is UNSET:
        raise GossamerError(
            "the run spec does not say which Hugging Face model it starts from",
            why="a model is known by its name on the hub, or by its directory",
            fix='set name = "distilbert/distilgpt2" in its section model    or name a directory: --base DIRECTORY',
        )
    revision = None if model.revision is UNSET else model.revision
    try:
        found, folder, weights = await look_on_hub(model.name, revision, partial(_look, spec, model))
    except hub.HubSilent:
        kept = await trio.to_thread.run_sync(hub.downloaded, model.name, revision)
        if kept is None or not _is_whole(kept):
            raise
        log.info("the hub does not answer: taking the model that was downloaded before", folder=str(kept))
        return msgspec.structs.replace(model, revision=kept.name), kept
    await hub.download_large(found, weights)
    return msgspec.structs.replace(model, revision=found.revision), folder


async def look_on_hub(
    name: str, revision: str | None, check: Callable[[str], object]
) -> tuple[hub.HubModel, Path, list[str]]:
    """A model on the hub, the folder with everything of it but its weights, and the names of their files.

    ``check`` sees the text of its config before anything else is downloaded. Raises GossamerError.
    """
    found = await hub.find_model(name, revision)
    if CONFIG not in found.files:
        raise PretrainedError(
            f"{name} is no language model of transformers: it has no {CONFIG}",
            why="that file says what a model is",
            fix="choose the repository with the model itself",
        )
    folder = await hub.download(found, {CONFIG})
    text = await trio.Path(folder / CONFIG).read_text()
    await trio.to_thread.run_sync(check, text)
    await hub.download(found, found.files & {TOKENIZER, INDEX, *BESIDE})
    await trio.to_thread.run_sync(Pretrained.read, folder)
    return found, folder, _weights_files(found, folder)


def _weights_files(found: hub.HubModel, folder: Path) -> list[str]:
    if WEIGHTS in found.files:
        return [WEIGHTS]
    if INDEX not in found.files:
        raise PretrainedError(
            f"{found.name} has no weights in safetensors files on the Hugging Face hub",
            why="weights are read from nothing else: older formats can carry code",
            fix="choose a newer revision, or another model",
        )
    try:
        return names_in_index((folder / INDEX).read_bytes())
    except ValueError as error:
        fix = "choose another revision, or another model"
        raise unusable(f"{INDEX} of {found.name}", str(error), fix=fix) from error


def _is_whole(folder: Path) -> bool:
    try:
        return (folder / TOKENIZER).exists() and all(file.exists() for file in checkpoint_files(folder))
    except PretrainedError:
        return False

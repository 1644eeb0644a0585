"""Reads base model references from a run spec, and builds the spec of a run that starts from a given model."""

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
from gossamer.gossip.blobs.manifests import manifest_of
from gossamer.gossip.messages import BlobRef
from gossamer.node.downloads import hub
from gossamer.node.downloads.files import describe_files
from gossamer.node.downloads.hub_headers import check_weights
from gossamer.training.codecs.plain import FP32
from gossamer.training.layout import ParameterLayout
from gossamer.training.models import huggingface
from gossamer.training.models.adapters import lora
from gossamer.training.models.builtin.registry import builtin_model
from gossamer.training.models.definition.attachments import attachment_names
from gossamer.training.models.definition.pretrained_config import (
    CONFIG,
    PretrainedError,
    canonical_config,
    unreadable,
    unusable,
)
from gossamer.training.models.formats.base_weights import base_to_bytes, load_base, shapes_of
from gossamer.training.models.loading.adapter_folder import (
    ADAPTER_CONFIG,
    ADAPTER_WEIGHTS,
    AdapterFolder,
    is_adapter,
)
from gossamer.training.models.loading.pretrained_weights import (
    INDEX,
    WEIGHTS,
    checkpoint_files,
    names_in_index,
)
from gossamer.training.models.pretrained import (
    EXTRA_FILES,
    PROCESSOR_TEMPLATE,
    TOKENIZER,
    TOOL_TEMPLATE,
    Pretrained,
)
from gossamer.training.models.tuning.adapter_start import AdapterStart
from gossamer.training.spec.models import GptSpec, HuggingFaceSpec, MlpSpec
from gossamer.training.spec.run_spec import RunSpec, check_one_byte_size, parse_run_spec, spec_as_toml
from gossamer.training.spec.sections import OneByteSpec
from gossamer.training.tokens.special_tokens import check_embedded, with_untrained_tokens

_PLACEHOLDER_HASH = "0" * 64

log = structlog.get_logger()


class AdaptersOnHub(PretrainedError):
    """A repository holds peft adapters instead of a whole model."""

    def __init__(self, repository: hub.HubModel) -> None:
        super().__init__(
            f"{repository.name} holds adapters, not a whole model",
            why="adapters need their base model, and a run spec with their rank and layers",
            fix=f"write one: gossamer train new more.toml --model {repository.name}",
        )
        self.repository = repository

    async def download(self) -> Path:
        """Download the adapters and their tokenizer, and return their folder. Raises HubError."""
        log.info("downloading the adapters", activity=True, model=self.repository.name)
        wanted = {ADAPTER_CONFIG, ADAPTER_WEIGHTS, TOKENIZER, PROCESSOR_TEMPLATE, TOOL_TEMPLATE, *EXTRA_FILES}
        return await hub.download(self.repository, self.repository.files & wanted)


def weights_ref(spec: RunSpec) -> BlobRef | None:
    """Return the blob of a one-byte run's base weights, or None if they are random or have adapters."""
    if not spec.one_byte or not spec.one_byte.base or spec.lora:
        return None
    return BlobRef(root=bytes.fromhex(spec.one_byte.base), size=4 * spec.model.parameters)


def files_ref(spec: RunSpec) -> BlobRef | None:
    """Return the blob that describes a Hugging Face model's files, or None if the spec has none."""
    if not isinstance(spec.model, HuggingFaceSpec) or not spec.model.files:
        return None
    return BlobRef(root=bytes.fromhex(spec.model.files), size=spec.model.files_bytes)


def start_ref(spec: RunSpec, trained: int) -> BlobRef | None:
    """Return the blob with the initial values of the ``trained`` parameters, or None if the model's own are used."""
    return None if spec.start is UNSET else BlobRef(root=bytes.fromhex(spec.start), size=4 * trained)


async def spec_based_on(
    spec: RunSpec,
    path: Path | None,
    *,
    before_download: Callable[[str], None] = lambda config: None,
) -> RunSpec:
    """Return ``spec`` with the model at ``path`` as its base: a safetensors file or a Hugging Face model directory.

    Without a path, the model named in the spec is downloaded from the Hugging Face hub. ``before_download`` receives
    its config, and may refuse it. Raises GossamerError if the model cannot be the run's base.
    """
    if isinstance(spec.model, HuggingFaceSpec):
        model, folder = spec.model, path
        if folder is not None and is_adapter(folder):
            return await _based_on_adapter(spec, model, folder)
        if model.lora and model.lora.from_adapter:
            raise PretrainedError(
                "this run starts from adapters, but their folder was not given",
                why="its spec sets model.lora.from_adapter",
                fix=[
                    "pass the folder that `train new` printed: --base DIRECTORY",
                    "or remove that key to start afresh",
                ],
            )
        if folder is None:
            model, folder = await model_from_hub(spec, spec.model, before_download)
        return await _based_on_model(spec, model, folder)
    if path is None:
        return spec
    if isinstance(spec.one_byte, OneByteSpec):
        shapes = shapes_of(build_builtin_model(spec))
        weights = await trio.to_thread.run_sync(load_base, path, shapes)
        ref, _ = await manifest_of(base_to_bytes(weights))
        one_byte = msgspec.structs.replace(spec.one_byte, base=ref.root.hex())
        return _validated(msgspec.structs.replace(spec, one_byte=one_byte), path)
    layout = ParameterLayout.of(build_builtin_model(spec), spec.exchange.fragments)
    ref, _ = await manifest_of(await trio.to_thread.run_sync(pack_start, path, layout))
    return _validated(msgspec.structs.replace(spec, init="shared", start=ref.root.hex()), path)


def build_builtin_model(spec: RunSpec) -> nn.Module:
    """Build a built-in model from its spec alone. Its weights are arbitrary."""
    assert isinstance(spec.model, GptSpec | MlpSpec)
    return builtin_model(spec.model, torch.Generator())


def pack_start(path: Path, layout: ParameterLayout) -> bytes:
    """Encode the weights in a safetensors file as a run's start blob. Raises BaseError."""
    weights = load_base(path, {span.name: span.shape for span in layout.spans})
    return FP32.encode(torch.cat([weights[span.name].flatten() for span in layout.spans]))


def pack_adapter(folder: Path, spec: RunSpec) -> bytes:
    """Encode the adapters in ``folder`` as a run's start blob. Raises PretrainedError."""
    return FP32.encode(AdapterStart(folder).values(spec))


def adapters_in_one_byte_mode(origin: object) -> PretrainedError:
    return PretrainedError(
        f"one-byte mode cannot start from the adapters in {origin}",
        why="it trains adapters of its own form",
        fix=[
            "start from the whole tuned model, which this writes: gossamer export --merged --out FOLDER",
            "or extend a one-byte run: gossamer train continue more.toml",
        ],
    )


async def _based_on_adapter(spec: RunSpec, model: HuggingFaceSpec, folder: Path) -> RunSpec:
    if spec.one_byte:
        raise adapters_in_one_byte_mode(folder)
    adapter = AdapterFolder.read(folder)
    if adapter.has_hub_base:
        # Asking the hub again could move the revision of a run that has begun.
        cached = await trio.to_thread.run_sync(hub.downloaded, adapter.base, adapter.revision)
        revision = cached.name if cached else adapter.revision or UNSET
        model, _ = await model_from_hub(
            spec, msgspec.structs.replace(model, name=adapter.base, revision=revision)
        )
    spec = await _based_on_model(spec, model, folder)
    ref, _ = await manifest_of(await trio.to_thread.run_sync(pack_adapter, folder, spec))
    return _validated(msgspec.structs.replace(spec, init="shared", start=ref.root.hex()), folder)


async def _based_on_model(spec: RunSpec, model: HuggingFaceSpec, folder: Path) -> RunSpec:
    pretrained = await trio.to_thread.run_sync(Pretrained.read, folder)
    info = await trio.to_thread.run_sync(inspect_for_run, spec, model, pretrained.config)
    await trio.to_thread.run_sync(
        partial(pretrained.check, parameters=info.parameters, context=model.context)
    )
    if model.attachments:
        pretrained = await trio.to_thread.run_sync(pretrained.with_attachments, folder)
    pretrained = await trio.to_thread.run_sync(pretrained.for_run, model)
    one_byte = spec.one_byte
    if one_byte and spec.probes_weights:
        weights = await trio.to_thread.run_sync(pretrained.read_weights, folder)
        ref, _ = await manifest_of(base_to_bytes(weights))
        one_byte = msgspec.structs.replace(one_byte, base=ref.root.hex())
    else:
        pretrained = await pack_model(folder, pretrained)
    model = await trio.to_thread.run_sync(
        _with_tokens, msgspec.structs.replace(spec, model=model), pretrained, folder
    )
    model = await _with_file_hashes(model, pretrained, info)
    return _validated(msgspec.structs.replace(spec, model=model, one_byte=one_byte), folder)


def _with_tokens(spec: RunSpec, pretrained: Pretrained, folder: Path) -> HuggingFaceSpec:
    """Return the model section with the tokens to train. Raises PretrainedError if one has no embedding."""
    check_embedded(spec, pretrained)
    model = with_untrained_tokens(spec, pretrained, folder).model
    assert isinstance(model, HuggingFaceSpec)
    return model


def inspect_for_run(spec: RunSpec, model: HuggingFaceSpec, config: str) -> huggingface.ModelInfo:
    """Inspect the model that the config.json text describes. Raises GossamerError if this run cannot train it."""
    info = huggingface.inspect_config(config, model.context)
    try:
        sized = msgspec.structs.replace(
            model, files=_PLACEHOLDER_HASH, files_bytes=1, parameters=info.parameters
        )
        if spec.probes_weights:
            check_one_byte_size(sized)
    except ValueError as error:
        adapters = ["train adapters: add a section [model.lora] to the run spec", "or choose a smaller model"]
        raise PretrainedError(
            f"this {info.architecture} is too large: {error}",
            why="all trained parameters are sent to every member",
            fix=[
                "write a run with adapters: gossamer train new run.toml --one-byte --model NAME",
                "or choose a smaller model",
            ]
            if spec.one_byte
            else adapters,
        ) from error
    if spec.probes_weights:
        info.check_one_byte(freeze_towers=model.freeze_towers)
    if model.lora is not UNSET:
        skeleton = huggingface.build(
            canonical_config(config, "the config of this model"), torch.device("meta")
        )
        lora.add_adapters(skeleton, model.lora, seed=spec.seed, freeze_towers=model.freeze_towers)
    return info


async def pack_model(folder: Path, pretrained: Pretrained) -> Pretrained:
    """Return ``pretrained`` with the hashes of the weight files in ``folder``. Raises GossamerError."""
    files = await trio.to_thread.run_sync(checkpoint_files, folder)
    try:
        weights = await describe_files(files)
    except OSError as error:
        raise unreadable(Path(error.filename or folder), error) from error
    return dataclasses.replace(pretrained, weights=weights)


async def _with_file_hashes(
    model: HuggingFaceSpec, pretrained: Pretrained, info: huggingface.ModelInfo
) -> HuggingFaceSpec:
    files, _ = await manifest_of(pretrained.to_bytes())
    return msgspec.structs.replace(
        model, files=files.root.hex(), files_bytes=files.size, parameters=info.parameters
    )


def _validated(spec: RunSpec, origin: object) -> RunSpec:
    """Round-trip ``spec`` through TOML, which checks the bounds of the values that were filled in."""
    return parse_run_spec(spec_as_toml(spec), origin=f"for {origin}")


def no_model_named() -> GossamerError:
    return GossamerError(
        "the run spec does not say which Hugging Face model it starts from",
        why="a model is identified by its name on the hub or by a local directory",
        fix=['set name = "distilbert/distilgpt2" under [model]', "or pass a directory: --base DIRECTORY"],
    )


async def model_from_hub(
    spec: RunSpec, model: HuggingFaceSpec, before_download: Callable[[str], None] = lambda config: None
) -> tuple[HuggingFaceSpec, Path]:
    """Download ``model``, validating it before fetching its weights. Return it with its revision, and its folder."""
    if model.name is UNSET:
        raise no_model_named()
    revision = None if model.revision is UNSET else model.revision
    try:
        hub_model, folder, weights = await download_metadata(
            model.name, revision, partial(inspect_for_run, spec, model)
        )
    except hub.HubSilent as error:
        cached = await trio.to_thread.run_sync(hub.downloaded, model.name, revision)
        if cached is None or not _is_complete(cached):
            raise
        log.info("using the cached model", folder=str(cached), why=error.why)
        return msgspec.structs.replace(model, revision=cached.name), cached
    pretrained = await trio.to_thread.run_sync(Pretrained.read, folder)
    if not _is_complete(folder):
        info = await trio.to_thread.run_sync(huggingface.inspect_config, pretrained.config, model.context)
        await trio.to_thread.run_sync(pretrained.check_tokenizer, info.vocabulary)
    await trio.to_thread.run_sync(before_download, pretrained.config)
    await hub.download_large(hub_model, weights)
    return msgspec.structs.replace(model, revision=hub_model.revision), folder


async def download_metadata(
    name: str, revision: str | None, check: Callable[[str], object]
) -> tuple[hub.HubModel, Path, list[str]]:
    """Like ``download_definition``, but also check the headers of the weight files, and return their names."""
    hub_model, folder = await download_definition(name, revision, check)
    pretrained = await trio.to_thread.run_sync(Pretrained.read, folder)
    weights = _weights_files(hub_model, folder)
    if not _is_complete(folder):
        await check_weights(hub_model, weights, pretrained.config)
    return hub_model, folder, weights


async def download_definition(
    name: str, revision: str | None, check: Callable[[str], object]
) -> tuple[hub.HubModel, Path]:
    """Download everything except a model's weights, and return the model and its folder.

    ``check`` is called with the config text before anything else is downloaded. Raises GossamerError.
    """
    hub_model = await hub.find_model(name, revision)
    if ADAPTER_CONFIG in hub_model.files and not hub_model.files & {WEIGHTS, INDEX}:
        raise AdaptersOnHub(hub_model)
    if CONFIG not in hub_model.files:
        raise PretrainedError(
            f"{name} is not a transformers language model: it has no {CONFIG}",
            why="that file defines the model's architecture",
            fix="choose the repository that contains the model itself",
        )
    folder = await hub.download(hub_model, {CONFIG})
    text = await trio.Path(folder / CONFIG).read_text("utf-8")
    await trio.to_thread.run_sync(check, text)
    if TOKENIZER not in hub_model.files:
        raise PretrainedError(
            f"{name} has no {TOKENIZER} on the Hugging Face hub",
            why="all nodes must tokenize identically, and only this tokenizer format guarantees that",
            fix=[
                f"download the model: hf download {name} --local-dir DIRECTORY",
                "then convert its tokenizer, in "
                f'Python: AutoTokenizer.from_pretrained("{name}").save_pretrained(DIRECTORY)',
                "then pass that directory: --base DIRECTORY",
            ],
        )
    wanted = {
        TOKENIZER,
        INDEX,
        PROCESSOR_TEMPLATE,
        TOOL_TEMPLATE,
        *EXTRA_FILES,
        *attachment_names(hub_model.files),
    }
    await hub.download(hub_model, hub_model.files & wanted)
    return hub_model, folder


def _weights_files(hub_model: hub.HubModel, folder: Path) -> list[str]:
    if WEIGHTS in hub_model.files:
        return [WEIGHTS]
    if INDEX not in hub_model.files:
        raise PretrainedError(
            f"{hub_model.name} has no weights in safetensors files on the Hugging Face hub",
            why="only safetensors is supported, because older formats can contain executable code",
            fix="choose a newer revision, or another model",
        )
    try:
        return names_in_index((folder / INDEX).read_bytes())
    except ValueError as error:
        fix = "choose another revision, or another model"
        raise unusable(f"{INDEX} of {hub_model.name}", str(error), fix=fix) from error


def _is_complete(folder: Path) -> bool:
    try:
        return (folder / TOKENIZER).exists() and all(file.exists() for file in checkpoint_files(folder))
    except PretrainedError:
        return False

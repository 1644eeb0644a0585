"""Inspects a Hugging Face model without downloading its weights, in order to write a run spec for it."""

from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from pathlib import Path

import structlog
import trio
from msgspec import UNSET

from gossamer.node.base.base import AdaptersOnHub, download_definition, download_metadata
from gossamer.node.downloads import hub
from gossamer.training.models import huggingface
from gossamer.training.models.description import with_own_special_ids
from gossamer.training.models.loading.adapter_folder import AdapterFolder, is_adapter
from gossamer.training.models.pretrained import TOKENIZER, Pretrained, TextTokens
from gossamer.training.models.sized_model import with_size
from gossamer.training.models.tuning.adapter_start import AdapterStart
from gossamer.training.models.untrained import untrained, untrained_config
from gossamer.training.spec.models import HuggingFaceSpec, LoraSpec
from gossamer.training.tokens.text_tokens import pretraining_tokens

CONTEXT_MIN = 8

log = structlog.get_logger()


@dataclass(frozen=True)
class ModelInfo:
    name: str | None
    """The name on the hub; None for a local directory."""
    revision: str | None
    published: Pretrained
    config_info: huggingface.ModelInfo
    has_attachments: bool
    adapter_folder: Path | None = None
    """The adapters that the run starts from. ``name`` and ``revision`` are then those of their base model."""
    adapter_lora: LoraSpec | None = None
    size: int | None = None
    from_scratch: bool = False
    text_tokens: TextTokens = field(default_factory=TextTokens)

    @cached_property
    def pretrained(self) -> Pretrained:
        """The files as a new run uses them."""
        return self.published.with_text_tokens(self.text_tokens)

    def spec(self, *, lora: bool, context: int) -> HuggingFaceSpec:
        """Return the ``[model]`` section of a new run."""
        return HuggingFaceSpec(
            name=self.name or UNSET,
            revision=self.revision or UNSET,
            lora=self.adapter_lora or (LoraSpec() if lora else UNSET),
            context=context,
            towers="frozen" if self.config_info.trains_towers_by_default else UNSET,
            attachments=self.has_attachments or UNSET,
            text_start=self.text_tokens.start or UNSET,
            text_end=self.text_tokens.end or UNSET,
            from_scratch=self.from_scratch or UNSET,
            size=self.size or UNSET,
        )


async def inspect_model(
    source: str | Path, revision: str | None = None, *, from_scratch: bool = False, size: int | None = None
) -> ModelInfo:
    """Inspect a local or hub model without downloading its weights. Raises GossamerError if it cannot be trained."""
    if isinstance(source, str):
        try:
            return await _inspect_on_hub(source, revision, from_scratch=from_scratch, size=size)
        except AdaptersOnHub as adapters:
            source = await adapters.download()
    if is_adapter(source):
        return await _inspect_adapter(AdapterFolder.read(source))
    return await _inspect_folder(source, name=None, revision=None, from_scratch=from_scratch, size=size)


async def _inspect_adapter(adapter: AdapterFolder) -> ModelInfo:
    name = revision = None
    if adapter.has_hub_base:
        try:
            name, revision = adapter.base, (await _inspect_on_hub(adapter.base, adapter.revision)).revision
        except hub.HubError as error:
            error.why += "; the adapters name it as their base model"
            error.fixes.append(f"or {adapter.base_not_found().fix}")
            raise
    section = await trio.to_thread.run_sync(lambda: AdapterStart(adapter.path).lora_spec())
    info = await _inspect_folder(adapter.path, name=name, revision=revision)
    return replace(info, adapter_folder=adapter.path, adapter_lora=section)


async def _inspect_on_hub(
    source: str, revision: str | None, *, from_scratch: bool = False, size: int | None = None
) -> ModelInfo:
    try:
        if size:
            hub_model, folder = await download_definition(source, revision, lambda config: None)
        elif from_scratch:
            hub_model, folder = await download_definition(source, revision, untrained_config)
        else:
            hub_model, folder, _ = await download_metadata(source, revision, _inspect_config)
    except hub.HubSilent as error:
        cached = await trio.to_thread.run_sync(hub.downloaded, source, revision)
        if cached is None or not (cached / TOKENIZER).exists():
            raise
        log.info("using the cached model", folder=str(cached), why=error.why)
        # The cache may lack some attachments, and the run's id would change once they were downloaded.
        return await _inspect_folder(
            cached, name=source, revision=cached.name, attachments=False, from_scratch=from_scratch, size=size
        )
    return await _inspect_folder(
        folder, name=source, revision=hub_model.revision, from_scratch=from_scratch, size=size
    )


async def _inspect_folder(
    folder: Path,
    *,
    name: str | None,
    revision: str | None,
    attachments: bool = True,
    from_scratch: bool = False,
    size: int | None = None,
) -> ModelInfo:
    pretrained = plain = await trio.to_thread.run_sync(Pretrained.read, folder)
    if attachments:
        pretrained = await trio.to_thread.run_sync(plain.with_attachments, folder)
    if size:
        pretrained = await trio.to_thread.run_sync(with_size, pretrained, size)
    if from_scratch:
        pretrained = await trio.to_thread.run_sync(untrained, pretrained)
    has_attachments = bool(pretrained.attachments) or pretrained.extra_files != plain.extra_files
    if from_scratch:
        pretrained = await trio.to_thread.run_sync(with_own_special_ids, pretrained)
    sketch = await trio.to_thread.run_sync(_inspect_config, pretrained.config)
    await trio.to_thread.run_sync(partial(pretrained.check_tokenizer, is_new=from_scratch), sketch.vocabulary)
    info = ModelInfo(
        name, revision, pretrained, sketch, has_attachments, size=size, from_scratch=from_scratch
    )
    if from_scratch:
        return info
    return replace(info, text_tokens=await trio.to_thread.run_sync(pretraining_tokens, pretrained))


def _inspect_config(config: str) -> huggingface.ModelInfo:
    return huggingface.inspect_config(config, CONTEXT_MIN)

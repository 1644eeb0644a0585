"""What is known of a Hugging Face model before its weights are here, for whoever is about to write a run of it."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import structlog
import trio
from msgspec import UNSET

from gossamer.node.home.config import NodeConfig
from gossamer.node.model import hub
from gossamer.node.model.base import look_on_hub
from gossamer.node.model.execution_plan import fit_for
from gossamer.training.models import huggingface
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec

CONTEXT_MIN = 8
"""The shortest that a run may have."""

log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class ModelLook:
    """A model by its config and its tokenizer."""

    name: str | None
    """On the hub; None for one in a directory."""
    revision: str | None
    pretrained: Pretrained
    sketch: huggingface.Sketch


async def look_at_model(named: str | Path, revision: str | None = None) -> ModelLook:
    """The model in a directory, or on the hub under a name, there as it is today unless a ``revision`` is given.

    Raises GossamerError for one that cannot be trained, before any weights are downloaded.
    """
    if isinstance(named, Path):
        return await _in(named, name=None, revision=None)
    try:
        found, folder, _ = await look_on_hub(named, revision, _sketch)
    except hub.HubSilent:
        downloaded = await trio.to_thread.run_sync(hub.downloaded, named, revision)
        if downloaded is None:
            raise
        log.info(
            "the hub does not answer: taking the model that was downloaded before", folder=str(downloaded)
        )
        return await _in(downloaded, name=named, revision=downloaded.name)
    return await _in(folder, name=named, revision=found.revision)


async def _in(folder: Path, *, name: str | None, revision: str | None) -> ModelLook:
    pretrained = await trio.to_thread.run_sync(Pretrained.read, folder)
    sketch = await trio.to_thread.run_sync(_sketch, pretrained.config)
    await trio.to_thread.run_sync(pretrained.check_tokenizer, sketch.vocabulary)
    return ModelLook(name, revision, pretrained, sketch)


def _sketch(config: str) -> huggingface.Sketch:
    return huggingface.look(config, CONTEXT_MIN)


async def check_fits(spec: RunSpec, config: NodeConfig) -> None:
    """Raise FitError if this machine cannot train the model that ``spec`` names on the hub: before it is downloaded."""
    model = spec.model
    if isinstance(model, HuggingFaceSpec) and model.name is not UNSET and spec.one_byte is UNSET:
        revision = None if model.revision is UNSET else model.revision
        found = await look_at_model(model.name, revision)
        await trio.to_thread.run_sync(fit_for, config, spec, found.pretrained.config)

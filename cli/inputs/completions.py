"""Turns on chat formatting for prompts and completions when a run starts from a spec that does not mention it."""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from pathlib import Path

import structlog
from msgspec import UNSET
from msgspec.structs import replace

from gossamer.node.model import hub
from gossamer.training.data.corpus import DataLocation, UserData
from gossamer.training.data.documents import Completion
from gossamer.training.data.read_report import ReadReport
from gossamer.training.models.chat_templates import ChatTemplate
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec, run_id
from gossamer.training.spec.sections import JsonlDataSpec

EXAMPLES_INSPECTED = 1000

log = structlog.get_logger()


def with_chat_completions(
    spec: RunSpec, data: DataLocation, base: Path | None, has_run: Callable[[bytes], bool]
) -> RunSpec:
    """Return ``spec`` with ``data.completions`` set if it is a new run of a chat model on prompts and completions.

    The key changes the run's id, and the first releases cannot join such a run, so it is set only where it matters.
    ``base`` is the model's directory, or None if it was downloaded. Raises GossamerError.
    """
    if (
        not isinstance(spec.data, JsonlDataSpec)
        or spec.data.completions is not UNSET
        or has_run(run_id(spec))
    ):
        return spec
    changed = replace(spec, data=replace(spec.data, completions="chat"))
    if has_run(run_id(changed)):
        return changed
    if not _has_completions(data) or not _is_chat_model(spec, base):
        return spec
    log.info('prompts and completions become chat turns: this run has data.completions = "chat"')
    return changed


def _has_completions(data: DataLocation) -> bool:
    if data.path is None:
        return False
    documents = UserData("jsonl", data, ReadReport()).documents(ReadReport())
    return any(isinstance(document, Completion) for document in islice(documents, EXAMPLES_INSPECTED))


def _is_chat_model(spec: RunSpec, base: Path | None) -> bool:
    if not isinstance(spec.model, HuggingFaceSpec):
        return False
    if base is None and spec.model.name:
        base = hub.downloaded(spec.model.name, spec.model.revision or None)
    return base is not None and ChatTemplate.of(Pretrained.read(base).extra_files, end=None).is_own

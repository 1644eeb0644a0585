"""The files that programs need next to a model's weights: config, tokenizer, templates and license."""

from __future__ import annotations

from contextlib import ExitStack, closing, suppress
from pathlib import Path

from gossamer.common.errors import GossamerError
from gossamer.training.models.definition.attachments import CARD, is_attachment
from gossamer.training.models.definition.pretrained_config import PretrainedError
from gossamer.training.models.description import differ_only_in_description
from gossamer.training.models.loading.pretrained_weights import WEIGHTS
from gossamer.training.models.pretrained import GENERATION_CONFIG, Pretrained
from gossamer.training.models.tuning.tuned_model import TunedModel
from gossamer.training.publish.generation_config import generation_config, stop_tokens
from gossamer.training.publish.tokenizer_files import tokenizer_files
from gossamer.training.publish.unfinished import replacing_file
from gossamer.training.tokens.tokenization import ModelEncoder


def companion_files(task: TunedModel) -> dict[str, bytes]:
    """Return the files by name. Raises GossamerError."""
    files = task.files()
    files.pop(CARD, None)  # It holds only the base model's license entries.
    with closing(ModelEncoder(task.described)) as encoder:
        stops = stop_tokens(task.described, encoder, chats=task.chats)
        encoder.ask_in(task.prompt_style)
        texts = tokenizer_files(task.described, encoder, chats=task.chats)
    texts[GENERATION_CONFIG] = generation_config(task.described, stops)
    return files | {name: text.encode() for name, text in texts.items()}


def write_companions(weights: Path, task: TunedModel) -> None:
    """Write the files next to the single file ``weights``. Raises GossamerError or OSError.

    The folder may hold the base model, or another description of it. Its files are then changed only where training
    made them outdated, and only if ``weights`` replaces its weights. Files of any other model are never overwritten.
    """
    folder = weights.parent
    files = companion_files(task)
    found = _model_in(folder)
    present = found.files() if found else {}
    base = present if found and differ_only_in_description(found, task.described) else task.pretrained.files()
    changed = {name: data for name, data in files.items() if not (folder / name).exists()}
    for name, data in files.items():
        if (
            name in changed
            or is_attachment(name)
            or data in (present.get(name), (folder / name).read_bytes())
        ):
            continue
        if name not in present or present[name] != base.get(name):
            raise GossamerError(
                f"{folder / name} belongs to another model",
                why="the exported weights need their own version of this file next to them",
                fix="choose a new folder: gossamer export --out FOLDER",
            )
        if weights.name == WEIGHTS:
            changed[name] = data
    with ExitStack() as stack:
        for name, data in changed.items():
            stack.enter_context(replacing_file(folder / name)).write_bytes(data)


def _model_in(folder: Path) -> Pretrained | None:
    with suppress(PretrainedError):
        return Pretrained.read(folder)
    return None

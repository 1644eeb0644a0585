"""The files that programs need next to a model's weights: config, tokenizer, templates and license."""

import json
from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path

from msgspec import UNSET

from gossamer.common.errors import GossamerError
from gossamer.training.chat.sampling import as_ids, generation_settings
from gossamer.training.models.definition.attachments import CARD, is_attachment
from gossamer.training.models.definition.pretrained_config import PretrainedError
from gossamer.training.models.description import differ_only_in_description
from gossamer.training.models.loading.pretrained_weights import WEIGHTS
from gossamer.training.models.pretrained import GENERATION_CONFIG, TOKENIZER_CONFIG, Pretrained
from gossamer.training.models.templates.chat_templates import ChatTemplate
from gossamer.training.models.tuning.tuned_model import TunedModel
from gossamer.training.publish.generation_config import generation_config, stop_tokens
from gossamer.training.publish.history import History, with_history
from gossamer.training.publish.local_paths import without_paths
from gossamer.training.publish.private_runs import private_runs_in, with_private_runs
from gossamer.training.publish.receipt import Receipt
from gossamer.training.publish.tokenizer_files import tokenizer_files
from gossamer.training.spec.earlier import PrivateRun
from gossamer.training.tokens.tokenization import ModelEncoder


def companion_files(
    task: TunedModel, private_runs: Sequence[PrivateRun] = (), history: History | None = None
) -> dict[str, bytes]:
    """Return the files by name. ``private_runs`` are all those behind the weights. Raises GossamerError."""
    files = task.files()
    files.pop(CARD, None)  # It holds only the base model's license entries.
    with closing(ModelEncoder(task.described)) as encoder:
        stops = stop_tokens(task.described, encoder, chats=task.chats)
        encoder.ask_in(task.prompt_style)
        texts = tokenizer_files(task.described, encoder, chats=task.chats)
    texts[GENERATION_CONFIG] = generation_config(task.described, stops)
    texts[TOKENIZER_CONFIG] = with_private_runs(texts[TOKENIZER_CONFIG], private_runs)
    if history:
        texts[TOKENIZER_CONFIG] = with_history(texts[TOKENIZER_CONFIG], history)
    files |= {name: text.encode() for name, text in texts.items()}
    configs = [name for name in files if name.endswith("config.json")]
    return files | {name: without_paths(files[name].decode()).encode() for name in configs}


def includes_base(task: TunedModel) -> bool:
    """Return whether exported adapters come with their base model. Raises GossamerError.

    If they only name it, transformers takes its tokenizer, template and stop tokens instead of theirs.
    """
    if task.spec.name is UNSET:
        return True
    base, exported = (
        task.pretrained,
        {name: data.decode(errors="replace") for name, data in companion_files(task).items()},
    )
    templates = {ChatTemplate.of(each, end=None).text for each in (base.extra_files, exported)}
    has_new_template = task.chats and not ChatTemplate.of(base.extra_files, end=None).is_own
    settings = generation_settings(base), json.loads(exported[GENERATION_CONFIG])
    stops = {frozenset(as_ids(each.get("eos_token_id"))) for each in settings}
    return has_new_template or len(templates) > 1 or len(stops) > 1 or bool(base.tokens_without_embeddings())


def write_companions(weights: Path, task: TunedModel, receipt: Receipt) -> None:
    """Write the files next to the single file ``weights``. Raises GossamerError or OSError.

    The folder may hold a copy of the base model's files. They are changed only where training made them outdated, and
    only if ``weights`` replaces its weights.
    """
    folder, found = weights.parent, _model_in(weights.parent)
    present, base = found.files() if found else {}, task.pretrained.files()
    changed = {}
    for name, data in companion_files(task, private_runs_in(task, ())).items():
        file = folder / name
        if file.exists() and (is_attachment(name) or data in (present.get(name), file.read_bytes())):
            continue
        if not receipt.may_replace(file):
            is_of_base = name in present and present[name] == base.get(name)
            fits = is_of_base or (found is not None and differ_only_in_description(found, task.described))
            if fits and weights.name != WEIGHTS:
                continue
            if not is_of_base:
                raise GossamerError(
                    f"{file} belongs to another model, or has been changed",
                    why="the exported weights need their own version of this file next to them",
                    fix="choose a new folder: gossamer export --out FOLDER",
                )
            receipt.claim(file)
        changed[file] = data
    with ExitStack() as stack:
        for file, data in changed.items():
            stack.enter_context(receipt.replacing(file)).write_bytes(data)


def _model_in(folder: Path) -> Pretrained | None:
    with suppress(PretrainedError):
        return Pretrained.read(folder)
    return None

"""Loads a model to chat with when no node holds it: an export, a model on the hub, or a stopped node's result."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import trio

from gossamer.common.out_of_memory import explain_out_of_memory
from gossamer.common.system import shell
from gossamer.node.base.base import AdaptersOnHub, download_metadata
from gossamer.node.downloads import hub
from gossamer.node.downloads.files import FOLDER
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home
from gossamer.node.model.answering import (
    OUT_OF_MEMORY_REMEDY,
    begin_answer,
    check_model_kind,
    check_template,
    reply_of,
)
from gossamer.node.model.chat_request import Chat, ChatPart, ChatReply
from gossamer.node.model.choosing import choose_weights
from gossamer.node.model.last_result import stored_initial_weights, stored_pretrained
from gossamer.node.model.stored_weights import stored_weights
from gossamer.node.model.weights import ModelKind
from gossamer.node.runs.past_runs import PastRun
from gossamer.node.runs.stored_run import StoredRun
from gossamer.node.runs.trained_data import read_trained_data
from gossamer.node.runs.trained_precision import trained_precision
from gossamer.training.chat.decoding import Decoder, with_weights
from gossamer.training.chat.memory import choose_frozen_base
from gossamer.training.chat.prompts import ChatFormat
from gossamer.training.devices.capabilities import detect_capabilities
from gossamer.training.devices.selection import resolve_device
from gossamer.training.layout import ParameterLayout
from gossamer.training.models import huggingface
from gossamer.training.models.definition.host_tables import restore_weight
from gossamer.training.models.definition.pretrained_config import PretrainedError, unusable
from gossamer.training.models.description import as_trained
from gossamer.training.models.loading.adapter_folder import ADAPTER_CONFIG, ADAPTER_WEIGHTS, AdapterFolder
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.models.streaming.loading import BaseDtype, load_frozen
from gossamer.training.models.tuning.tuned_model import TunedModel
from gossamer.training.spec.models import HuggingFaceSpec

_DTYPES: dict[str, BaseDtype] = {"fp32": "fp32", "bf16": "bf16", "4bit": "nf4"}
"""By the value of the setting ``base_precision``."""


class LoadedModel:
    """A model in this process. Its cache carries over from one answer to the next. Call ``close`` when done."""

    def __init__(
        self, chat_format: ChatFormat, model: Any, which: ModelKind | None = None, base: Any = None
    ) -> None:
        """``base`` is a second model, which answers the requests for the base model."""
        self.format = chat_format
        self.which = which
        self._decoders = {which: Decoder(model)}
        if base is not None:
            self._decoders["base"] = Decoder(base)

    def answer(self, request: Chat, show: Callable[[ChatPart], None]) -> ChatReply:
        which = request.which or self.which
        answer = begin_answer(self.format, self._decoders[which], request)
        show(ChatPart(dropped=answer.prompt.dropped))
        with explain_out_of_memory("answering", remedy=OUT_OF_MEMORY_REMEDY):
            while answer.finish_reason is None:
                show(ChatPart(text=answer.step()))
        return reply_of(answer, which)

    def close(self) -> None:
        self.format.close()


async def load_last_result(
    home: Home, run: PastRun, which: ModelKind | None, config: NodeConfig, with_base: bool = False
) -> LoadedModel:
    """Load the result of a stopped node. The caller must hold the home's lock. Raises GossamerError."""
    check_model_kind(run.spec)
    pretrained = await stored_pretrained(home, run)
    stored = await StoredRun.open(home, run)
    data = await read_trained_data(stored.disk)
    assert isinstance(run.spec.model, HuggingFaceSpec)
    is_chat_run = data.is_chat_run(run.spec)
    described = as_trained(
        pretrained, context=run.spec.model.context, is_new=run.spec.is_from_scratch, chats=is_chat_run
    )
    chat_format = ChatFormat(
        described, is_chat_run=is_chat_run, may_continue=run.spec.may_chat, style=data.prompt_style
    )
    check_template(chat_format)
    target, folder = resolve_device(config.device), home.run_folder(run.id) / FOLDER
    dtype = _DTYPES.get(config.base_precision) or trained_precision(home.run_folder(run.id), target.type)
    tuned = TunedModel(
        run.spec,
        pretrained,
        chat_format.template,
        device=target,
        folder=folder,
        frozen=choose_frozen_base(pretrained, folder, detect_capabilities(target), dtype),
    )
    layout = ParameterLayout.of(tuned.model, run.spec.exchange.fragments)

    async def load(kind: ModelKind) -> Any:
        if kind != "base":
            return with_weights(tuned.model, layout.views((await stored_weights(stored, layout, kind))[0]))
        return with_weights(
            tuned.model, await stored_initial_weights(home, run, tuned, layout) if run.spec.start else {}
        )

    which, model = await choose_weights(which, stored.chosen_best, load)
    return LoadedModel(chat_format, model, which, await load("base") if with_base else None)


def load_named(name: str, base: Path | None, config: NodeConfig) -> LoadedModel:
    """Load a model's folder, a folder of adapters for ``base``, or a model on the hub. Raises GossamerError."""
    target = resolve_device(config.device)
    folder = _locate(name)
    has_adapters = (folder / ADAPTER_CONFIG).is_file()
    if base is not None and not has_adapters:
        raise PretrainedError(
            f"{name} is a whole model", why="only adapters have a base model", fix="remove --base"
        )
    weights_folder = base or (_locate_base(folder) if has_adapters else folder)
    pretrained = Pretrained.read(folder, weights_folder)
    chat_format = ChatFormat(pretrained, style=None)
    check_template(chat_format)
    frozen = choose_frozen_base(
        pretrained, weights_folder, detect_capabilities(target), _DTYPES.get(config.base_precision)
    )
    model = load_frozen(pretrained.config, pretrained.weights_in(weights_folder), frozen, target)
    if has_adapters:
        _load_adapters(model, folder)
    return LoadedModel(chat_format, model.eval())


def _locate(name: str) -> Path:
    path = Path(name).expanduser()
    if path.is_dir():
        return path
    if path.suffix == ".gguf":
        raise PretrainedError(
            f"{name} is a GGUF file",
            why="gossamer chats with Hugging Face folders; GGUF files are for llama.cpp and Ollama",
            fix=["export a folder: gossamer export --out FOLDER", "then: gossamer chat --model FOLDER"],
        )
    if path.exists() or not _is_hub_name(name):
        raise PretrainedError(
            f"{name} is not a folder",
            why="--model takes the folder of an exported model, or OWNER/NAME for a model on the Hugging Face hub",
            fix="export one: gossamer export --out FOLDER",
        )
    try:
        return trio.run(_from_hub, name, None)
    except AdaptersOnHub as adapters:
        return trio.run(adapters.download)
    except hub.HubError as error:
        error.fixes = [fix.replace("--base DIRECTORY", "--model DIRECTORY") for fix in error.fixes]
        raise


def _locate_base(adapters: Path) -> Path:
    """Return the folder of the base model that the adapters name, downloading it if it is on the hub."""
    adapter = AdapterFolder.read(adapters)
    if adapter.has_hub_base:
        return trio.run(_from_hub, adapter.base, adapter.revision)
    if adapter.local_base is None:
        raise adapter.base_not_found(
            f"pass its folder: gossamer chat --model {shell.quote(str(adapters))} --base DIRECTORY"
        )
    return adapter.local_base


def _is_hub_name(name: str) -> bool:
    return name.count("/") == 1 and not name.startswith(("/", ".", "~")) and not name.endswith("/")


async def _from_hub(name: str, revision: str | None) -> Path:
    """Return the folder of a model on the hub. If it is already in the cache, the network is not used."""
    cached = hub.downloaded(name, revision)
    if cached is not None and _is_complete(cached):
        return cached
    model, folder, weights = await download_metadata(
        name, revision, partial(huggingface.inspect_config, context=1)
    )
    await hub.download_large(model, weights)
    return folder


def _is_complete(folder: Path) -> bool:
    try:
        return all(file.is_file() for file in Pretrained.read(folder).weights_in(folder))
    except PretrainedError:
        return False


def _load_adapters(model: Any, folder: Path) -> None:
    if not (folder / ADAPTER_WEIGHTS).is_file():
        raise unusable(str(folder), f"it has no {ADAPTER_WEIGHTS}", fix="export the adapters again")
    fix = "pass the model that they were trained on: --base DIRECTORY"
    restore_weight(model.get_input_embeddings())  # peft reads it for trained tokens.
    try:
        report = model.load_adapter(str(folder))
    except (ImportError, OSError, RuntimeError, ValueError, KeyError, TypeError) as error:
        raise unusable(f"the adapters in {folder}", huggingface.first_line(error), fix=fix) from error
    for name in sorted({*report.missing_keys, *report.unexpected_keys}):
        raise unusable(f"the adapters in {folder}", f"they differ from the base model in {name}", fix=fix)

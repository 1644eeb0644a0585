"""Loads a model to chat with when no node holds it: an export, a model on the hub, or a stopped node's result."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

from gossamer.common.out_of_memory import explain_out_of_memory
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
from gossamer.node.model.last_result import stored_base_weights, stored_pretrained
from gossamer.node.model.named_models import NamedModel, check_has_adapters
from gossamer.node.model.stored_weights import stored_weights
from gossamer.node.model.weights import ModelKind
from gossamer.node.runs.past_runs import PastRun
from gossamer.node.runs.stored_run import StoredRun
from gossamer.node.runs.trained_data import read_trained_data
from gossamer.node.runs.trained_precision import trained_precision
from gossamer.training.chat.decoding import Decoder, with_weights
from gossamer.training.chat.graph import allow_graphs
from gossamer.training.chat.memory import frozen_base_on
from gossamer.training.chat.prompts import ChatFormat
from gossamer.training.devices.selection import resolve_device
from gossamer.training.layout import ParameterLayout
from gossamer.training.models.description import as_trained, with_template_marked
from gossamer.training.models.formats.table import dtype_of
from gossamer.training.models.tuning.learned_template import chats_after, has_learned_template
from gossamer.training.models.tuning.tuned_model import TunedModel
from gossamer.training.spec.models import HuggingFaceSpec


class LoadedModel:
    """A model in this process. Its cache carries over from one answer to the next. Call ``close`` when done."""

    def __init__(
        self, chat_format: ChatFormat, model: Any, which: ModelKind | None = None, base: Any = None
    ) -> None:
        """``base`` is a second model, which answers the requests for the base model."""
        self.format = chat_format
        self.which = which
        self.decoder = Decoder(model)
        self._decoders = {which: self.decoder}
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
    home: Home,
    run: PastRun,
    which: ModelKind | None,
    config: NodeConfig,
    with_base: bool = False,
    *,
    must_chat: bool = True,
) -> LoadedModel:
    """Load the result of a stopped node. The caller must hold the home's lock. Raises GossamerError."""
    check_model_kind(run.spec)
    pretrained = await stored_pretrained(home, run)
    stored = await StoredRun.open(home, run)
    data = await read_trained_data(stored.disk)
    assert isinstance(run.spec.model, HuggingFaceSpec)
    is_chat_run, folder = data.is_chat_run(run.spec), home.run_folder(run.id) / FOLDER
    chats = chats_after(run.spec, pretrained, folder, has_conversations=is_chat_run)
    described = as_trained(
        pretrained, context=run.spec.model.context, is_new=run.spec.is_from_scratch, chats=chats
    )
    chat_format = ChatFormat(
        described, is_chat_run=is_chat_run, may_continue=run.spec.may_chat, style=data.prompt_style
    )
    if must_chat:
        check_template(chat_format)
    target = resolve_device(config.device)
    dtype = dtype_of(config.base_precision) or trained_precision(home.run_folder(run.id), target.type)
    tuned = TunedModel(
        run.spec,
        pretrained,
        chat_format.template,
        device=target,
        folder=folder,
        frozen=frozen_base_on(target, pretrained, folder, dtype),
    )
    allow_graphs(tuned.model, config.fast_paths)
    layout = ParameterLayout.of(tuned.model, run.spec.exchange.fragments)

    async def load(kind: ModelKind) -> Any:
        if kind != "base":
            return with_weights(tuned.model, layout.views((await stored_weights(stored, layout, kind))[0]))
        return with_weights(
            tuned.model, await stored_base_weights(home, run, tuned, layout) if run.spec.start else {}
        )

    which, model = await choose_weights(which, stored.chosen_best, load)
    return LoadedModel(chat_format, model, which, await load("base") if with_base else None)


def load_named(name: str, base: Path | None, config: NodeConfig, *, must_chat: bool = True) -> LoadedModel:
    """Load a model's folder, a folder of adapters for ``base``, or a model on the hub. Raises GossamerError."""
    target = resolve_device(config.device)
    named = NamedModel.find(name, base)
    if base is not None:
        check_has_adapters([named])
    is_learned = has_learned_template(
        named.pretrained, named.weights_folder, has_adapters=bool(named.adapters)
    )
    chat_format = ChatFormat(with_template_marked(named.pretrained, is_learned=is_learned))
    if must_chat:
        check_template(chat_format, name)
    dtype = dtype_of(config.base_precision)
    frozen = frozen_base_on(target, named.pretrained, named.weights_folder, dtype)
    allow_graphs(model := named.load(frozen, target), config.fast_paths)
    return LoadedModel(chat_format, model)

"""Loads a model for ``chat`` and ``sample`` when no node holds it: an export, one on the hub, or a run's result."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from msgspec.structs import replace
from torch import Tensor

from gossamer.common.out_of_memory import explain_out_of_memory
from gossamer.node.base.base import build_builtin_model
from gossamer.node.downloads.files import FOLDER
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home
from gossamer.node.model import answering
from gossamer.node.model.chat_request import Chat, ChatPart, ChatReply, Sample
from gossamer.node.model.choosing import choose_weights
from gossamer.node.model.compared_base import LoadRounded, compared_base
from gossamer.node.model.frozen_base import frozen_base_on
from gossamer.node.model.last_result import stored_pretrained, stored_tensors
from gossamer.node.model.named_models import NamedModel, check_has_adapters
from gossamer.node.model.stored_weights import stored_weights
from gossamer.node.model.weights import ModelKind
from gossamer.node.runs.past_runs import PastRun
from gossamer.node.runs.stored_run import StoredRun
from gossamer.node.runs.trained_data import read_trained_data
from gossamer.node.runs.trained_precision import trained_precision
from gossamer.training.chat.decoding import Decoder, with_weights
from gossamer.training.chat.graph import allow_graphs
from gossamer.training.chat.prompts import ChatFormat
from gossamer.training.devices.selection import resolve_device
from gossamer.training.layout import ParameterLayout
from gossamer.training.models.description import as_trained, with_template_marked
from gossamer.training.models.formats.table import dtype_of
from gossamer.training.models.tuning.learned_template import chats_after, has_learned_template
from gossamer.training.models.tuning.tuned_model import TunedModel
from gossamer.training.outer.model_hash import model_hash
from gossamer.training.spec.models import GptSpec, HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec


@dataclass(frozen=True, slots=True)
class LoadedModel:
    """A model in this process. Its cache carries over from one answer to the next. Call ``close`` when done."""

    format: ChatFormat | None
    """None for a byte-level model."""
    decoders: dict[ModelKind | None, Decoder]
    context: int
    chats: bool
    """The window of ``sample``, and whether it asks a question."""
    which: ModelKind | None = None
    spec: RunSpec | None = None
    weights_hash: str = ""
    """That of a run's trained weights."""

    def answer(self, request: Chat, show: Callable[[ChatPart], None]) -> ChatReply:
        if self.spec:
            answering.check_model_kind(self.spec)
        assert self.format is not None
        which = request.which or self.which
        if not request.messages:
            return ChatReply(context=self.format.context(request.context), which=which)
        answer = answering.begin_answer(self.format, self.decoders[which], request)
        show(ChatPart(dropped=answer.prompt.dropped, which=which))
        with explain_out_of_memory("answering", remedy=answering.OUT_OF_MEMORY_REMEDY):
            while answer.finish_reason is None:
                show(ChatPart(text=answer.step()))
        return answering.reply_of(answer, which)

    def sample(self, request: Sample) -> dict[str, Any]:
        """A stopped run gives the text that its node would."""
        seed = self.spec.seed if self.spec else 0
        decoder, request = self.decoders[self.which], replace(request, which=self.which)
        return answering.write_sample(self.format, decoder, request, self.context, seed, chats=self.chats)

    def close(self) -> None:
        if self.format:
            self.format.close()


async def load_last_result(
    home: Home,
    run: PastRun,
    which: ModelKind | None,
    config: NodeConfig,
    must_chat: bool,
    with_base: bool = False,
    load_rounded: LoadRounded | None = None,
) -> LoadedModel:
    """Load the result of a stopped node. The caller must hold the home's lock. Raises GossamerError.

    For a comparison ``with_base``, a model that does not fit is streamed, because rounding it would be unfair.
    """
    answering.check_model_kind(spec := run.spec, must_chat)
    assert isinstance(spec.model, HuggingFaceSpec | GptSpec)
    tuned: TunedModel | None = None
    stored, chat_format = await StoredRun.open(home, run), None
    dtype, is_rounded, judge = await compared_base(home, run, config, load_rounded)
    data = await read_trained_data(stored.disk)
    is_chat_run, folder = data.is_chat_run(spec), home.run_folder(run.id) / FOLDER
    if isinstance(spec.model, HuggingFaceSpec):
        pretrained = await stored_pretrained(home, run)
        chats = chats_after(spec, pretrained, folder, has_conversations=is_chat_run)
        described = as_trained(
            pretrained, context=spec.model.context, is_new=spec.is_from_scratch, chats=chats
        )
        chat_format = ChatFormat(
            described, is_chat_run=is_chat_run, may_continue=spec.may_chat, style=data.prompt_style
        )
        if must_chat:
            answering.check_template(chat_format)
        if judge:  # The device may have no room for a second copy.
            assert isinstance(judge.task, TunedModel)
            tuned = judge.task
        else:
            target = resolve_device(config.device)
            if not with_base:
                dtype = dtype_of(config.base_precision)
            dtype = dtype or trained_precision(home.run_folder(run.id), target.type)
            frozen = frozen_base_on(target, pretrained, folder, dtype, may_quantize=not with_base)
            tuned = TunedModel(
                spec, pretrained, chat_format.template, device=target, folder=folder, frozen=frozen
            )
        allow_graphs(tuned.model, config.fast_paths)
    model = tuned.model if tuned else build_builtin_model(spec)
    layout = ParameterLayout.of(model, spec.exchange.fragments)

    def decoder_of(weights: dict[str, Tensor]) -> Decoder:
        return (
            answering.decoder_of(model, weights, judge)
            if is_rounded
            else Decoder(with_weights(model, weights))
        )

    async def load(kind: ModelKind) -> tuple[Decoder, str]:
        if kind == "base":
            is_loaded = tuned and not (spec.start or spec.lora)
            return decoder_of(
                {} if is_loaded else await stored_tensors(home, stored, tuned, layout, kind)
            ), ""
        values, provenance = await stored_weights(stored, layout, kind)
        return decoder_of(layout.views(values)), (provenance.state or model_hash(spec, values)).hex()

    which, (decoder, digest) = await choose_weights(which, stored.chosen_best, load)
    loaded = LoadedModel(chat_format, {which: decoder}, spec.model.context, is_chat_run, which, spec, digest)
    if with_base:
        loaded.decoders["base"], _ = await load("base")
    return loaded


def load_named(
    name: str, base: Path | None, config: NodeConfig, must_chat: bool = True, may_quantize: bool = True
) -> LoadedModel:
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
        answering.check_template(chat_format, name)
    dtype = dtype_of(config.base_precision)
    frozen = frozen_base_on(target, named.pretrained, named.weights_folder, dtype, may_quantize)
    allow_graphs(model := named.load(frozen, target), config.fast_paths)
    return LoadedModel(
        chat_format, {None: Decoder(model)}, chat_format.context(None), chat_format.knows_conversations
    )

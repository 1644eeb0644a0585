"""The handlers of ``chat`` and ``sample`` on a running node. ``node.model.service`` generates the text."""

import contextlib
import itertools
from collections.abc import AsyncIterator
from functools import partial
from types import NoneType
from typing import Any

import trio
from msgspec.structs import replace
from torch import Tensor

from gossamer.common.errors import GossamerError
from gossamer.node.daemon.control.socket import SendPart, Streamed
from gossamer.node.daemon.model_access import ModelAccess
from gossamer.node.daemon.run_model import read_weights
from gossamer.node.mode import Mode
from gossamer.node.model.answering import check_model_kind
from gossamer.node.model.chat_request import Chat, ChatPart, ChatReply, Sample
from gossamer.node.model.requests import (
    AdvanceAnswer,
    BeginAnswer,
    CheckChat,
    ContinueText,
    EndAnswer,
    Generated,
)
from gossamer.node.model.weights import ModelKind
from gossamer.node.node import Node

ANSWERS_AT_ONCE = 2
"""Each answer holds a copy of the trained weights and a key-value cache. Further requests wait their turn."""
END_ANSWER_S = 2.0


class TextGenerator:
    def __init__(self, node: Node[Mode], model: ModelAccess) -> None:
        self._node = node
        self._model = model
        self._answers = trio.CapacityLimiter(ANSWERS_AT_ONCE)
        self._numbers = itertools.count()

    async def chat(self, request: Chat) -> Streamed:
        check_model_kind(self._node.spec)
        context = await self._model.ask(CheckChat(request.context, request.raw), int)
        return Streamed(partial(self._stream_answer, request, context))

    async def _stream_answer(self, request: Chat, context: int, send: SendPart) -> ChatReply:
        async with self._answers:
            which, weights = await read_weights(self._node, request.which)
            if not request.messages:
                return ChatReply(context=context, which=which)
            async with self._answer(request, which, weights.tensors) as (advance, dropped):
                await send(ChatPart(dropped=dropped))
                while True:
                    piece = await self._model.ask(advance, Generated)
                    await send(ChatPart(text=piece.text))  # Sending also detects that the client has left.
                    if piece.reply is not None:
                        return piece.reply

    async def sample(self, request: Sample) -> dict[str, Any]:
        question = request.question(chats=self._model.facts.is_chat_run)
        async with self._answers:
            which, weights = await read_weights(self._node, request.which)
            if question is None:
                continuation = ContinueText(request.prompt, request.count, request.temperature)
                generated = await self._model.ask(continuation, Generated, weights.tensors)
            else:
                generated = await self._answer_question(
                    question, weights.tensors, replace(request, which=which)
                )
        return {"text": generated.text, "cpu_s": generated.cpu_s, "question": question, "which": which}

    async def _answer_question(self, question: str, weights: dict[str, Tensor], request: Sample) -> Generated:
        """Return at most ``request.count`` bytes of the answer."""
        assert request.which is not None
        chat = request.as_chat(question, self._node.spec.seed)
        text, cpu_s, reply = b"", 0.0, None
        async with self._answer(chat, request.which, weights) as (advance, _):
            while reply is None and len(text) < request.count:
                piece = await self._model.ask(advance, Generated)
                text, cpu_s, reply = text + piece.text.encode(), cpu_s + piece.cpu_s, piece.reply
        return Generated(text[: request.count].decode(errors="ignore"), cpu_s)

    @contextlib.asynccontextmanager
    async def _answer(
        self, chat: Chat, which: ModelKind, weights: dict[str, Tensor]
    ) -> AsyncIterator[tuple[AdvanceAnswer, int]]:
        """Begin an answer. Yield the request for its next piece, and the number of messages that did not fit."""
        number = next(self._numbers)
        try:
            dropped = await self._model.ask(BeginAnswer(number, chat, which), int, weights)
            yield AdvanceAnswer(number), dropped
        finally:
            deadline_s = trio.current_time() + END_ANSWER_S
            with trio.CancelScope(deadline=deadline_s, shield=True), contextlib.suppress(GossamerError):
                await self._model.ask(EndAnswer(number), NoneType)

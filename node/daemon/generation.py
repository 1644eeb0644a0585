"""The handlers of ``chat`` and ``sample`` on a running node. ``node.model.service`` generates the text."""

import contextlib
import itertools
from functools import partial
from types import NoneType
from typing import Any

import trio
from msgspec.structs import replace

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
    EndAnswer,
    Generated,
    WriteSample,
)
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
            number = next(self._numbers)
            try:
                dropped = await self._model.ask(BeginAnswer(number, request, which), int, weights.tensors)
                await send(ChatPart(dropped=dropped, which=which))
                while True:
                    piece = await self._model.ask(AdvanceAnswer(number), Generated)
                    await send(ChatPart(text=piece.text))  # Sending also detects that the client has left.
                    if piece.reply is not None:
                        return piece.reply
            finally:
                deadline_s = trio.current_time() + END_ANSWER_S
                with trio.CancelScope(deadline=deadline_s, shield=True), contextlib.suppress(GossamerError):
                    await self._model.ask(EndAnswer(number), NoneType)

    async def sample(self, request: Sample) -> dict[str, Any]:
        async with self._answers:
            which, weights = await read_weights(self._node, request.which)
            return await self._model.ask(
                WriteSample(replace(request, which=which)), dict[str, Any], weights.tensors
            )

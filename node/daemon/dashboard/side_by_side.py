"""Puts a question to the tuned model and the base model, through a handler of ``chat``."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Literal, cast

import msgspec
import trio

from gossamer.common.errors import GossamerError
from gossamer.node.daemon.control.socket import SendPart, Streamed
from gossamer.node.daemon.dashboard.server import error_text
from gossamer.node.model.chat_request import Chat, ChatPart, ChatReply, Message

QUESTION_CHARS_MAX = 8000
ANSWER_TOKENS_MAX = 256
ANSWER_S_MAX = 1800.0
"""Enough to load a large model from a slow disk."""
WAITING_MAX = 2

Side = Literal["base", "tuned"]
SIDES: tuple[Side, ...] = ("tuned", "base")
"""The base model comes last, because it often fails to end its turn."""


class AnswerPart(msgspec.Struct, frozen=True, omit_defaults=True):
    """A piece of one model's answer. The last one has either ``finish_reason`` or ``error``."""

    side: Side
    text: str = ""
    finish_reason: str = ""
    error: str = ""


class SideBySide:
    """Generates one answer at a time, so that the page needs no more memory than ``gossamer chat``."""

    def __init__(
        self, chat: Callable[[Chat], Awaitable[object]], adapt_commands: Callable[[str], str]
    ) -> None:
        self._chat = chat
        self._adapt_commands = adapt_commands
        self._turn = trio.Lock()

    async def ask(self, body: bytes) -> Streamed:
        """Return the answers to the question in ``body``. Raises GossamerError if it is empty or too long."""
        question = body.decode(errors="replace").strip()
        if not 0 < len(question) <= QUESTION_CHARS_MAX:
            raise GossamerError(
                f"a question must have 1 to {QUESTION_CHARS_MAX:,} characters",
                fix=self._adapt_commands("for a longer one, run: gossamer chat"),
            )
        return Streamed(partial(self._answer_both, question))

    async def _answer_both(self, question: str, send: SendPart) -> None:
        if self._turn.statistics().tasks_waiting >= WAITING_MAX:
            for side in SIDES:
                await send(AnswerPart(side, error="the model is busy with other questions; ask again later"))
            return
        async with self._turn:
            for side in SIDES:
                await send(await self._answer(side, question, send))

    async def _answer(self, side: Side, question: str, send: SendPart) -> AnswerPart:
        """Send the text of an answer, and return its last part."""
        request = Chat(
            messages=(Message(role="user", content=question),),
            which="base" if side == "base" else None,
            temperature=0.0,  # The answers then differ only because the weights do.
            max_tokens=ANSWER_TOKENS_MAX,
        )
        with trio.move_on_after(ANSWER_S_MAX):
            try:
                answer = cast(Streamed, await self._chat(request))
                reply = await answer.run(lambda part: send(AnswerPart(side, cast(ChatPart, part).text)))
            except GossamerError as error:
                return AnswerPart(side, error=self._adapt_commands(error_text(error)))
            return AnswerPart(side, finish_reason=cast(ChatReply, reply).finish_reason)
        return AnswerPart(
            side, error=self._adapt_commands("the answer took too long; instead, run: gossamer chat")
        )

"""Puts a question to the tuned model and the base model, through a handler of ``chat``."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Literal, cast

import msgspec
import trio
from msgspec.structs import replace

from gossamer.common.errors import GossamerError
from gossamer.node.daemon.control.socket import SendPart, Streamed
from gossamer.node.daemon.dashboard.server import Actions, error_text
from gossamer.node.description.texts import weights_text
from gossamer.node.model.chat_request import Chat, ChatPart, ChatReply, Message
from gossamer.node.status import NodeStatus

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
    weights: str = ""
    """In the first part, which weights give the answer."""


class SideBySide:
    """Generates one answer at a time, so that the page needs no more memory than ``gossamer chat``."""

    def __init__(
        self,
        chat: Callable[[Chat], Awaitable[object]],
        status: Callable[[], Awaitable[NodeStatus]],
        adapt_commands: Callable[[str], str],
    ) -> None:
        self._chat = chat
        self._status = status
        self._adapt_commands = adapt_commands
        self._turn = trio.Lock()

    @property
    def actions(self) -> Actions:
        return {"chat": self.ask, "sample": partial(self.ask, raw=True)}

    async def ask(self, body: bytes, *, raw: bool = False) -> Streamed:
        """Answer ``body``, or with ``raw`` continue it. Raises GossamerError if it is empty or too long."""
        question = body.decode(errors="replace").strip()
        if not 0 < len(question) <= QUESTION_CHARS_MAX:
            raise GossamerError(
                f"a question must have 1 to {QUESTION_CHARS_MAX:,} characters",
                fix=f"for a longer one, run: {_command(raw)}",
            )
        request = Chat(
            messages=(Message(role="user", content=question),),
            temperature=None if raw else 0.0,  # A greedy continuation would repeat itself.
            seed=0,  # The answers then differ only because the weights do.
            max_tokens=ANSWER_TOKENS_MAX,
            raw=raw,
        )
        return Streamed(partial(self._answer_both, request))

    async def _answer_both(self, request: Chat, send: SendPart) -> None:
        if self._turn.statistics().tasks_waiting >= WAITING_MAX:
            for side in SIDES:
                await send(AnswerPart(side, error="the model is busy with other questions; ask again later"))
            return
        async with self._turn:
            for side in SIDES:
                await send(await self._answer(side, request, send))

    async def _answer(self, side: Side, request: Chat, send: SendPart) -> AnswerPart:
        """Send the text of an answer, and return its last part."""

        async def forward(part: object) -> None:
            assert isinstance(part, ChatPart)
            weights = weights_text(part.which, await self._status()) if part.which else ""
            await send(AnswerPart(side, part.text, weights=weights))

        with trio.move_on_after(ANSWER_S_MAX):
            try:
                answer = await self._chat(replace(request, which="base" if side == "base" else None))
                reply = cast(ChatReply, await cast(Streamed, answer).run(forward))
            except GossamerError as error:
                return AnswerPart(side, error=self._adapt_commands(error_text(error)))
            return AnswerPart(side, finish_reason=reply.finish_reason)
        return AnswerPart(
            side,
            error=self._adapt_commands(f"the answer took too long; instead, run: {_command(request.raw)}"),
        )


def _command(is_raw: bool) -> str:
    return "gossamer sample --raw TEXT" if is_raw else "gossamer chat"

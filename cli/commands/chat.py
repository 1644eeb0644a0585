"""``gossamer chat`` and ``sample``: talk to the model of a running node, a stopped home, an export or the hub."""

import contextlib
import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import typer
from msgspec.structs import replace
from rich.markup import escape

from gossamer.cli.commands.log import WORK_TIMEOUT_S
from gossamer.cli.common import CommandContext
from gossamer.cli.inputs.chat_input import checked_text, read_piped, read_typed, read_unedited
from gossamer.cli.inputs.model_source import ModelOptions, of_run
from gossamer.cli.inputs.weights import WEIGHTS_NAMES, model_kind, print_choice
from gossamer.cli.views.model_text import model_text
from gossamer.common.errors import GossamerError
from gossamer.common.formatting import pluralize
from gossamer.common.system import terminal
from gossamer.node.model.chat_request import (
    CONTEXT_MAX,
    CONTEXT_MIN,
    SEED_MAX,
    Chat,
    ChatPart,
    ChatReply,
    Message,
    Sample,
)

if TYPE_CHECKING:
    from gossamer.node.model.chat_models import LoadedModel
    from gossamer.node.runs.past_runs import PastRun

type Ask = Callable[[Chat, Callable[[ChatPart], None]], ChatReply]
"""Answers a request, and passes the answer's parts to a callback as they are generated."""

HELP = '''\
/clear          forget the conversation
/system TEXT    set the system prompt; without TEXT, remove it
/bye            leave, like Ctrl-D
"""             begin or end a message of several lines
Ctrl-C          stop an answer'''


@dataclass(frozen=True, slots=True, kw_only=True)
class AnswerOptions:
    system: Annotated[str, typer.Option("--system", metavar="TEXT", help="System prompt.")] = ""
    temperature: Annotated[
        float | None,
        typer.Option(
            "--temperature",
            min=0,
            max=10,
            help="Sampling temperature; 0 always picks the likeliest token. Defaults to the model's generation config.",
        ),
    ] = None
    max_tokens: Annotated[
        int | None, typer.Option("--max-tokens", min=1, help="Maximum length of an answer, in tokens.")
    ] = None
    context: Annotated[
        int | None,
        typer.Option(
            "--context",
            min=CONTEXT_MIN,
            max=CONTEXT_MAX,
            help="Tokens of the conversation that the model sees. Defaults to 4096, or the model's limit if lower.",
        ),
    ] = None
    seed: Annotated[
        int | None, typer.Option("--seed", min=0, max=SEED_MAX, help="Random seed, for repeatable answers.")
    ] = None
    think: Annotated[
        bool | None,
        typer.Option(
            "--think/--no-think",
            help="Turn a model's reasoning on or off. By default, it answers as it was trained.",
        ),
    ] = None


def chat(
    common: CommandContext,
    message: Annotated[
        str,
        typer.Argument(
            metavar="MESSAGE", help="Answer this message and exit. Piped input is placed before it."
        ),
    ] = "",
    *,
    source: ModelOptions,
    options: AnswerOptions,
) -> None:
    """Chat with the model.

    Uses this home's node, or its last result if the node is stopped. Ctrl-C stops an answer and Ctrl-D leaves.
    """
    source.check(message)
    question = _single_question(message)
    request = Chat(
        which=source.which and model_kind(source.which),
        temperature=options.temperature,
        think=options.think,
        max_tokens=options.max_tokens,
        context=options.context,
        seed=options.seed,
    )
    system = checked_text(options.system)

    def converse(ask: Ask, ready: ChatReply, owner: str) -> None:
        print_choice(common, request.which, ready.which)
        session = _Session(common, ask, request, system)
        if question is None:
            description = source.model or f"{owner} {WEIGHTS_NAMES[str(ready.which)]}"
            common.hint(f"chatting with {description}; /help lists the commands, Ctrl-D leaves")
            session.interact()
        else:
            session.answer(question)

    found = _reply_or_model(common, source, request, ChatReply)
    if isinstance(found, ChatReply):
        converse(partial(_ask_node, common), found, "the running node's")
        return
    with contextlib.closing(found):
        owner = f"{found.spec.name}'s" if found.spec and source.run else "the stopped node's"
        converse(found.answer, found.answer(request, lambda _: None), owner)


def sample(
    common: CommandContext,
    prompt: Annotated[
        str, typer.Argument(metavar="PROMPT", help="Text for the model to continue, or a question to answer.")
    ] = "",
    count: Annotated[
        int, typer.Option("--count", min=1, max=65536, help="Maximum number of bytes to generate.")
    ] = 400,
    temperature: Annotated[
        float,
        typer.Option(
            "--temperature", min=0, max=10, help="Sampling temperature. Higher values give more varied text."
        ),
    ] = 0.8,
    raw: Annotated[
        bool,
        typer.Option("--raw", help="Continue PROMPT as it is, without the chat template or stop tokens."),
    ] = False,
    *,
    source: ModelOptions,
) -> None:
    """Generate text with the model.

    Uses this home's node, or its weights on disk if the node is stopped. In a run on conversations, or with a chat
    model as --model, the model answers PROMPT and stops at the end of its turn. Otherwise it continues PROMPT.
    """
    source.check(prompt)
    which = source.which and model_kind(source.which)
    request = Sample(prompt=prompt, count=count, temperature=temperature, which=which, raw=raw)
    answer: dict[str, Any] | LoadedModel = _reply_or_model(common, source, request, dict)
    if not isinstance(answer, dict):
        with contextlib.closing(answer), common.activity("generating text"):
            answer = answer.sample(request)
    print_choice(common, which, answer.get("which"))
    if answer.get("question") and not prompt:
        common.hint(f"> {answer['question']}")
    common.print(answer, escape(model_text(answer["text"])))


def _single_question(message: str) -> str | None:
    """Return the question from the command line and standard input, or None for an interactive session."""
    is_terminal = terminal.is_terminal(sys.stdin)
    if is_terminal and not message:
        return None
    piped = "" if is_terminal or sys.stdin is None else read_piped()
    question = "\n\n".join(filter(None, [piped, checked_text(message)]))
    if not question.strip():
        raise typer.BadParameter("there is no message: pass one, pipe one in, or run this in a terminal")
    return question


def _reply_or_model[T](
    common: CommandContext, source: ModelOptions, request: Chat | Sample, reply: type[T]
) -> T | LoadedModel:
    """Send ``request`` to the node if it has the model, and otherwise load that."""
    home, must_chat = common.home, isinstance(request, Chat)
    verb, activity = ("chat", "waiting for the node") if must_chat else ("sample", "generating text")

    def ask_node() -> T | LoadedModel:
        with common.activity(activity):
            return common.request(verb, request, result_type=reply, timeout_s=WORK_TIMEOUT_S)

    def load(run: PastRun) -> T | LoadedModel:
        import trio

        with common.activity("loading the model"):
            from gossamer.node.model.chat_models import load_last_result

            return trio.run(load_last_result, home, run, request.which, source.settings(home), must_chat)

    if source.model is None:
        return of_run(
            common, source.run, ask_node, load, f"or {verb} with an export: gossamer {verb} --model FOLDER"
        )
    common.show_log()
    with common.activity("loading the model"):
        from gossamer.node.model.chat_models import load_named

        return load_named(source.model, source.base, source.settings(home), must_chat)


def _ask_node(common: CommandContext, request: Chat, show: Callable[[ChatPart], None]) -> ChatReply:
    from gossamer.node.daemon.control.socket import call

    return call(
        common.home.control_socket,
        "chat",
        request,
        result_type=ChatReply,
        timeout_s=WORK_TIMEOUT_S,
        on_part=lambda part: show(msgspec.convert(part, ChatPart)),
    )


class _Session:
    """A conversation. Answers go to standard output, and notices to standard error."""

    def __init__(self, common: CommandContext, ask: Ask, request: Chat, system: str) -> None:
        self._common = common
        self._ask = ask
        self._request = request
        self._system = system
        self._history: list[Message] = []
        self._text = ""
        """The part of the current answer that has arrived."""
        self._waiting = contextlib.ExitStack()
        """Shows that the model is working, until the first text arrives."""

    def interact(self) -> None:
        read_line = terminal.line_editor() if terminal.is_terminal(sys.stdout) else read_unedited
        while True:
            try:
                if not self._handle(checked_text(read_typed(read_line))):
                    return
            except EOFError:
                sys.stderr.write("\n")
                return
            except KeyboardInterrupt:
                self._common.hint("\nCtrl-D or /bye leaves")
            except GossamerError as error:
                self._common.warn(model_text(f"error {error.what}\nwhy   {error.why}\nfix   {error.fix}"))

    def _handle(self, line: str) -> bool:
        """Run a command or answer a message. Return whether the session continues."""
        match line.split(maxsplit=1):
            case []:
                pass
            case ["/bye" | "/exit" | "/quit"]:
                return False
            case ["/clear"]:
                self._history.clear()
                self._common.hint("the conversation is cleared")
            case ["/system", *text]:
                self._system = "".join(text)
                self._common.hint(f"the system prompt is {'set' if text else 'removed'}")
            case ["/help" | "/?"]:
                sys.stderr.write(HELP + "\n")
            case [word, *_] if word.startswith("/") and word[1:].isalpha():
                self._common.warn(f"{word} is not a command in this form; /help lists the commands")
            case _:
                with contextlib.suppress(KeyboardInterrupt):
                    self.answer(line)
                sys.stderr.write("\n")
        return True

    def answer(self, question: str) -> None:
        """Print the answer as it arrives. If it is interrupted, the history keeps what has arrived."""
        asked = Message(role="user", content=question)
        system = [Message(role="system", content=self._system)] if self._system else []
        self._text = ""
        request = replace(self._request, messages=(*system, *self._history, asked))
        try:
            with self._waiting:
                self._waiting.enter_context(self._common.activity("waiting for the model"))
                reply = self._ask(request, self._show)
        finally:
            if self._text:
                self._history += [asked, Message(role="assistant", content=self._text)]
                self._write("" if self._text.endswith("\n") else "\n")
        if self._common.json:
            self._common.print(reply, "")
        elif not reply.text:
            self._common.warn("the model ended its turn without writing anything")
        elif reply.finish_reason == "length":
            self._common.hint(f"the answer was cut off at {pluralize(reply.tokens, 'token')} by --max-tokens")
        elif reply.finish_reason == "context":
            self._common.warn(f"the answer was cut off: the context of {reply.context:,} tokens is full")

    def _show(self, part: ChatPart) -> None:
        if part.dropped:
            del self._history[: part.dropped]
            self._common.warn(
                f"the context is full: the model no longer sees the {part.dropped} oldest messages"
            )
        if part.text:
            self._waiting.close()
        self._text += part.text
        self._write(model_text(part.text))

    def _write(self, text: str) -> None:
        if not self._common.json:
            sys.stdout.write(text)
            sys.stdout.flush()

"""``gossamer chat`` and ``sample``: the session against a scripted node, and real models from every source."""

import io
import json
import sys
from functools import partial
from types import SimpleNamespace

import pytest
import trio

from gossamer.cli.commands import chat as chat_command
from gossamer.cli.exit_codes import ExitCode
from gossamer.cli.inputs.chat_input import MESSAGE_BYTES_MAX
from gossamer.common.errors import GossamerError
from gossamer.node.base.base import spec_based_on
from gossamer.node.daemon.control.socket import Streamed, ask
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.creation import prepare_home
from gossamer.node.model.answering import check_model_kind
from gossamer.node.model.chat_request import Chat, ChatPart, ChatReply, Message
from gossamer.training.spec.models import GptSpec, MlpSpec
from gossamer.training.spec.run_spec import parse_run_spec
from tests.cli import fake_node
from tests.cli.commands.model.reference_answers import transformers_answer
from tests.cli.commands.model.waiting import wait_finished
from tests.node.daemon.in_process import daemon_main
from tests.training.tiny_models import CHATML, edit_json, save_model


@pytest.fixture
def pipe(monkeypatch):
    """Return a function that pipes bytes to the command. Until it is called, the input is empty."""

    def give(data):
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(data)))

    give(b"")
    return give


@pytest.fixture
def keyboard(monkeypatch):
    """Return a function that types lines, or raises exceptions, at the prompt, and then presses Ctrl-D."""

    def type_lines(*lines):
        pending = iter([*lines, EOFError])

        def read(*_):
            if isinstance(line := next(pending), str):
                return line
            raise line

        monkeypatch.setattr(sys, "stdin", type("Terminal", (io.StringIO,), {"isatty": lambda _: True})())
        monkeypatch.setattr("builtins.input", read)

    return type_lines


@pytest.fixture
def requests(home):
    """Run a node that repeats the last message in upper case, and yield the requests that had messages."""
    received = []

    async def answer(request, send):
        if not request.messages:
            return ChatReply(context=64, which="anchor")
        received.append(request)
        text = request.messages[-1].content.upper()
        if text == "FAIL":
            raise GossamerError("it failed", why="it was asked to", fix="ask again")
        await send(ChatPart(dropped=2 if text == "FULL" else 0))
        for word in text.splitlines(keepends=True):
            await send(ChatPart(text=word))
        return ChatReply(text=text, context=64, which="anchor")

    async def handler(request):
        return Streamed(partial(answer, request))

    with fake_node.running(home, {"chat": handler}):
        yield received


def contents(requests):
    return [[message.content for message in request.messages] for request in requests]


def test_single_question_from_the_argument_and_a_pipe(gossamer, requests, pipe):
    options = ["--system", "s", "--temperature", "0", "--max-tokens", "9", "--seed", "1", "--which", "best"]
    assert gossamer("chat", "hi", *options).out == "HI\n"
    messages = (Message(role="system", content="s"), Message(role="user", content="hi"))
    assert requests == [Chat(messages=messages, which="best", temperature=0, max_tokens=9, seed=1)]
    pipe("\ufeffcafé\n".encode() + b"\xff")
    assert json.loads(gossamer("chat", "sum \udcff", "--json").out)["text"] == "CAFÉ\n\ufffd\n\nSUM \ufffd"
    assert gossamer("chat").code == ExitCode.USAGE
    pipe(b"x" * (MESSAGE_BYTES_MAX + 1))
    assert "too long" in gossamer("chat").err


def test_chat_says_when_the_best_merge_answers_by_default(gossamer, home, pipe):
    async def handler(request):
        return ChatReply(context=64, which="best")

    with fake_node.running(home, {"chat": handler}):
        assert "--which merged" in gossamer("chat", "hi").err
        assert "--which merged" not in gossamer("chat", "hi", "--which", "best").err


def test_answer_is_shown_as_text(gossamer, requests, pipe):
    shown = gossamer("chat", "\x1b]0;x\x07\x9b\u202e[/b] :smile:\r\n\t👩‍🔬\u00a0\u3000").out
    assert shown == "\ufffd]0;X\ufffd\ufffd\ufffd[/B] :SMILE:\n\t👩‍🔬\u00a0\u3000\n"


def test_session_keeps_the_history_and_runs_commands(gossamer, requests, keyboard):
    keyboard(
        *(
            "a",
            "",
            KeyboardInterrupt,
            '"""b',
            'c"""',
            "fail",
            "/typo",
            "/help",
            "/system s",
            "full",
            "/etc/d",
        ),
        *("/clear", "/system", "e", "/bye", "unread"),
    )
    result = gossamer("chat")
    assert (result.code, result.out) == (ExitCode.OK, "A\nB\nC\nFULL\n/ETC/D\nE\n")
    assert contents(requests) == [
        ["a"],
        ["a", "A", "b\nc"],
        ["a", "A", "b\nc", "B\nC", "fail"],
        ["s", "a", "A", "b\nc", "B\nC", "full"],
        ["s", "b\nc", "B\nC", "full", "FULL", "/etc/d"],
        ["e"],
    ]
    for notice in ("merged weights", "it failed", "/typo is not a command", "the 2 oldest messages"):
        assert notice in result.err


def test_ctrl_c_stops_an_answer_and_the_session_goes_on(gossamer, requests, keyboard, monkeypatch):
    show = chat_command._Session._show

    def interrupt(session, part):
        if part.text == "LATE":
            raise KeyboardInterrupt
        show(session, part)

    monkeypatch.setattr(chat_command._Session, "_show", interrupt)
    keyboard("late", "early\nlate", "next")
    result = gossamer("chat")
    assert (result.code, result.out) == (ExitCode.OK, "EARLY\nNEXT\n")
    assert contents(requests)[-1] == ["early\nlate", "EARLY\n", "next"]


@pytest.mark.parametrize(
    ("model", "why"), [(GptSpec(), "byte-level"), (MlpSpec(inputs=4, classes=2), "classifier")]
)
def test_built_in_models_cannot_chat(model, why):
    with pytest.raises(GossamerError, match=r"cannot (chat|generate text)") as refused:
        check_model_kind(SimpleNamespace(model=model, is_custom=False))
    assert why in refused.value.why


def test_missing_and_unsuitable_models_are_explained(gossamer, tmp_path, pipe):
    save_model(tmp_path / "plain")
    for arguments, code, message in [
        (["hi"], ExitCode.NO_DAEMON, "gossamer chat --model FOLDER"),
        (["plain"], ExitCode.USAGE, "--model plain"),
        (["hi", "--base", "plain"], ExitCode.USAGE, "needs --model"),
        (["hi", "--model", "plain", "--which", "best"], ExitCode.USAGE, "cannot be used with --model"),
        (["hi", "--model", "plain"], ExitCode.FAILED, "has no chat template"),
        (["hi", "--model", "plain", "--base", "plain"], ExitCode.CONFIG, "remove --base"),
        (["hi", "--model", "missing"], ExitCode.CONFIG, "is not a folder"),
        (["hi", "--model", "model.gguf"], ExitCode.CONFIG, "llama.cpp"),
    ]:
        result = gossamer("chat", *arguments)
        assert (result.code, message in result.err) == (code, True), result.err


TUNING = """
name = "chats"
init = "shared"
model = { kind = "huggingface", context = 48, lora = { rank = 4 } }
data = { source = "jsonl", held_out_bytes = 4096 }
train = { steps = 6, batch = 2, precision = "fp32" }
optimizer = { kind = "adamw", learning_rate = 0.05, warmup_steps = 1 }
schedule.preset = "final-only"
"""


@pytest.mark.system
@pytest.mark.usefixtures("preloaded")
async def test_node_home_and_exports_give_the_answer_of_transformers(gossamer, home, tmp_path, pipe):
    def run(*arguments):
        return trio.to_thread.run_sync(partial(gossamer, *arguments))

    async def reply(*arguments):
        result = await run(*arguments, "--temperature", "0", "--json")
        assert result.code == ExitCode.OK, result.err
        return json.loads(result.out.splitlines()[-1])

    chat = partial(reply, "chat", "file 7", "--max-tokens", "8")
    save_model(tmp_path / "base", "llama", chat=CHATML)
    with (tmp_path / "chats.jsonl").open("w") as file:
        for number in range(200):
            turns = [("user", f"file {number}"), ("assistant", "line line")]
            print(
                json.dumps({"messages": [{"role": role, "content": text} for role, text in turns]}), file=file
            )
    prepare_home(home)
    config = NodeConfig(
        listen=("/ip4/127.0.0.1/tcp/0",),
        threads=1,
        data_path=tmp_path / "chats.jsonl",
        base_path=tmp_path / "base",
        dashboard_port=0,
    )
    spec = await spec_based_on(parse_run_spec(TUNING), tmp_path / "base")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(daemon_main(home, config, spec))
        await wait_finished(home)
        running = await chat()
        sample = partial(reply, "sample", "file 7", "--count", "4", "--which", "anchor")
        answered, continued = await sample(), await sample("--raw")
        await run("export", "--out", "merged", "--merged")
        await run("export", "--out", "adapters")
        assert "exporting member | its own examples |" in (tmp_path / "adapters/README.md").read_text()
        await ask(home.control_socket, "stop")
    expected = transformers_answer(tmp_path / "merged", "file 7", 8)
    assert (
        expected
        != transformers_answer(tmp_path / "base", "file 7", 8)
        == (await chat("--model", "base"))["text"]
    )
    assert (running["text"], running["which"]) == (expected, "anchor")
    assert (answered["question"], continued["question"]) == ("file 7", None)
    assert answered["text"] == expected.encode()[:4].decode(errors="ignore")
    assert await chat() == running
    assert (await chat("--model", "merged"))["text"] == expected
    assert (await chat("--model", "adapters"))["text"] == expected
    edit_json(tmp_path / "adapters" / "adapter_config.json", base_model_name_or_path="/moved")
    assert "--base DIRECTORY" in (await run("chat", "hi", "--model", "adapters")).err
    assert (await chat("--model", "adapters", "--base", "base"))["text"] == expected

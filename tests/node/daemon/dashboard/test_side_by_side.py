"""One question goes to both models, within limits."""

import pytest
import trio
import trio.testing
from msgspec.structs import replace

from gossamer.common.errors import GossamerError
from gossamer.node.daemon.dashboard.side_by_side import (
    ANSWER_TOKENS_MAX,
    QUESTION_CHARS_MAX,
    WAITING_MAX,
    AnswerPart,
    SideBySide,
)
from tests.cli.fake_node import MERGE, status_of
from tests.node.daemon.dashboard.canned import EchoModel


async def status():
    return status_of(0, last_merge=replace(MERGE, height=7))


async def parts_of(comparison, question, **options):
    parts = []

    async def send(part):
        parts.append(part)

    await (await comparison.ask(question, **options)).run(send)
    return parts


async def test_both_models_get_the_same_bounded_request():
    model = EchoModel()
    assert await parts_of(SideBySide(model.chat, status, str), b" hi\xff") == [
        AnswerPart("tuned", "tuned: hi\ufffd", weights="merge 7, at 50% of the run, 50 steps taken here"),
        AnswerPart("tuned", finish_reason="stop"),
        AnswerPart("base", "base: hi\ufffd", weights="the weights before training"),
        AnswerPart("base", finish_reason="stop"),
    ]
    assert [(chat.temperature, chat.max_tokens) for chat in model.requests] == [(0, ANSWER_TOKENS_MAX)] * 2


@pytest.mark.parametrize("length", [0, QUESTION_CHARS_MAX + 1])
async def test_an_empty_or_long_question_is_refused(length):
    with pytest.raises(GossamerError, match="characters"):
        await SideBySide(EchoModel().chat, status, str).ask(b"x" * length)


async def test_one_model_answers_although_the_other_fails():
    parts = await parts_of(SideBySide(EchoModel().chat, status, lambda text: f"{text} --home h"), b"fail")
    assert parts[:2] == [
        AnswerPart("tuned", error="it is paused; gossamer resume --home h"),
        AnswerPart("base", "base: fail", weights="the weights before training"),
    ]


async def test_an_endless_answer_times_out(autojump_clock, monkeypatch):
    monkeypatch.setattr(EchoModel, "PART_S", 600)
    assert "too long" in (await parts_of(SideBySide(EchoModel().chat, status, str), b"endless"))[-1].error


async def test_only_a_few_questions_wait_for_their_turn(nursery, mock_clock):
    model = EchoModel()
    comparison = SideBySide(model.chat, status, str)
    for _ in range(1 + WAITING_MAX):
        nursery.start_soon(parts_of, comparison, b"endless")
    await trio.testing.wait_all_tasks_blocked()
    assert ["busy" in part.error for part in await parts_of(comparison, b"hi")] == [True, True]
    assert len(model.requests) == 1

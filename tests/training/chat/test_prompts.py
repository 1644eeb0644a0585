"""Prompts use the chat template, and lose their oldest turns when the context is full."""

from contextlib import closing

import pytest

from gossamer.training.chat.prompts import ChatError, ChatFormat
from gossamer.training.data.documents import ChatMessage
from gossamer.training.models.pretrained import Pretrained
from tests.training.tiny_models import CHATML, POSITIONS, save_model

SYSTEM = ChatMessage("system", "S")
REFUSES = "{%- if messages[0]['content'] == 'refused' %}{{ raise_exception('no system role') }}{%- endif %}"


@pytest.fixture(scope="module")
def chat_format(tmp_path_factory):
    folder = tmp_path_factory.mktemp("model")
    save_model(folder, "llama", chat=REFUSES + CHATML)
    with closing(ChatFormat(Pretrained.read(folder))) as result:
        yield result


def turns(texts):
    return [ChatMessage(("user", "assistant")[index % 2], text) for index, text in enumerate(texts)]


def test_prompt_has_the_template_and_all_stop_tokens(chat_format):
    prompt = chat_format.prompt(turns(["Q", "thinking<|im_start|>A", "R"]), context=99, max_tokens=None)
    assert chat_format.tokenizer.decode(prompt.tokens, skip_special_tokens=False) == (
        "<|im_start|>user\nQ<|im_end|>\n<|im_start|>assistant\nA<|im_end|>\n"
        "<|im_start|>user\nR<|im_end|>\n<|im_start|>assistant\n"
    )
    assert prompt.stop_tokens == {chat_format.tokenizer.token_to_id("<|im_end|>"), 5}


@pytest.mark.parametrize("dropped", [0, 2, 4, 6])
def test_only_as_many_old_turns_are_dropped_as_necessary(chat_format, dropped):
    history = turns("ABCDEFG")
    kept = chat_format.prompt([SYSTEM, *history[dropped:]], context=999, max_tokens=3)
    prompt = chat_format.prompt([SYSTEM, *history], context=len(kept.tokens) + 3, max_tokens=3)
    assert (prompt.tokens, prompt.dropped) == (kept.tokens, dropped)
    tighter = chat_format.prompt([SYSTEM, *history], context=prompt.context - 1, max_tokens=3)
    assert tighter.dropped == min(dropped + 2, 6)


def test_impossible_requests_are_explained(chat_format):
    assert (chat_format.context(None), chat_format.context(16)) == (POSITIONS, 16)
    with pytest.raises(ChatError, match=f"at most {POSITIONS} tokens"):
        chat_format.context(POSITIONS + 1)
    with pytest.raises(ChatError, match="too long"):
        chat_format.prompt(turns(["Q", "A", "Q" * POSITIONS]), context=POSITIONS, max_tokens=None)
    with pytest.raises(ChatError, match="no system role") as refused:
        chat_format.prompt([ChatMessage("system", "refused"), *turns("Q")], context=99, max_tokens=None)
    assert "without a system prompt" in refused.value.fix


def test_a_template_that_expects_parts_gets_them(tmp_path):
    parts = "{% for m in messages %}{{ m.role }}{% for part in m.content %}{{ part.text }}{% endfor %}{% endfor %}"
    save_model(tmp_path, "llama", chat=parts)
    with closing(ChatFormat(Pretrained.read(tmp_path))) as chat_format:
        prompt = chat_format.prompt(turns(["Where?"]), context=99, max_tokens=None)
    assert chat_format.tokenizer.decode(prompt.tokens) == "userWhere?"


def test_a_template_that_leaves_out_the_question_is_refused(tmp_path):
    save_model(tmp_path, "llama", chat="{% for m in messages %}{{ m.role }}{% endfor %}")
    with closing(ChatFormat(Pretrained.read(tmp_path))) as chat_format:
        with pytest.raises(ChatError, match="leaves out the question"):
            chat_format.prompt(turns(["Where?"]), context=99, max_tokens=None)
        assert chat_format.prompt(turns(["Where?"]), context=99, max_tokens=None, raw=True).tokens

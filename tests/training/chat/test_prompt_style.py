"""Chat, the examples and the exports ask with the tokens that came before the trained answers."""

import json
from contextlib import closing
from dataclasses import replace

import gguf
import msgspec
import pytest
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers.utils.chat_template_utils import render_jinja_template

from gossamer.training.chat.examples import _question_prompt
from gossamer.training.chat.prompts import ChatError, ChatFormat
from gossamer.training.data.documents import ChatMessage, Conversation
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.models.templates import template_process
from gossamer.training.models.templates.chat_templates import TEMPLATE_FILE, Renderer
from gossamer.training.models.templates.prompt_style import PromptStyle, for_llama_cpp
from gossamer.training.publish.companion_files import companion_files
from gossamer.training.publish.gguf.export import write_gguf
from gossamer.training.tokens.tokenization import ModelEncoder
from tests.devices.runs import make_run
from tests.training.publish.gguf_models import reasoning_template, save_model, tuned_model

OPEN, EMPTY = "<think>\n", "<think>\n\n</think>\n\n"
TEMPLATES = {
    "merged newlines": reasoning_template(stored=EMPTY, asked=OPEN),
    "other markup": reasoning_template(stored="<think></think>", asked=OPEN),
    "always thinks": reasoning_template(stored="", asked=OPEN),
    "empty block only in prompts": reasoning_template(stored="", asked=EMPTY),
    "switch in the head": "{{ 'Ponder.' if enable_thinking else '' }}"
    + reasoning_template(stored=EMPTY, asked=EMPTY),
}
HISTORY = [ChatMessage("user", "Hi"), ChatMessage("assistant", "Hello"), ChatMessage("user", "Who?")]


@pytest.fixture(autouse=True)
def _without_subprocesses(monkeypatch):
    def ask(_renderer, line, _limit_s):
        request = msgspec.json.decode(line, type=template_process.RenderRequest)
        return msgspec.json.encode(template_process._answer(request, render_jinja_template)) + b"\n"

    monkeypatch.setattr(Renderer, "_ask", ask)


def model_with(template):
    words = [*pre_tokenizers.ByteLevel.alphabet(), "ĊĊ"]
    tokenizer = Tokenizer(models.BPE({word: number for number, word in enumerate(words)}, [("Ċ", "Ċ")]))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens(["<|turn|>", "<|done|>"])
    return Pretrained("{}", tokenizer.to_str(), {TEMPLATE_FILE: template})


def rendered(template, **options):
    chat = [message.as_dict() for message in HISTORY]
    return render_jinja_template([chat], chat_template=template, add_generation_prompt=True, **options)[0][0]


@pytest.mark.parametrize(
    "style", [PromptStyle(), PromptStyle(reasons=True), PromptStyle(reasons=True, enable_thinking=True)]
)
@pytest.mark.parametrize("name", TEMPLATES)
def test_prompts_are_prefixes_of_the_trained_tokens(name, style):
    encoder = ModelEncoder(model := model_with(TEMPLATES[name]))
    answer = ChatMessage("assistant", "Marlow.", reasoning="Hm." if style.reasons else None)
    trained = encoder.encode([style.conversation(*HISTORY, answer)])[0].tokens.tolist()
    found = encoder.style_of([trained])
    chat = ChatFormat(model, style=found)
    prompt = chat.prompt(HISTORY, context=999, max_tokens=None).tokens
    assert prompt == trained[: len(prompt)]
    assert chat.tokenizer.decode(trained[len(prompt) :]).startswith(answer.reasoning or answer.content)
    assert (
        chat.tokenizer.encode(rendered(for_llama_cpp(chat.template.text, found), enable_thinking=True)).ids
        == prompt
    )


def test_an_example_is_asked_like_a_chat():
    chat = ChatFormat(model := model_with(TEMPLATES["merged newlines"]), style=PromptStyle())
    tokens, mask = ModelEncoder(model).encode([Conversation(tuple(HISTORY[:2]))])[0][:2]
    first = mask.argmax()
    expected = chat.prompt(HISTORY[:1], context=999, max_tokens=None)
    assert _question_prompt(chat, tokens[:first].tolist(), tokens[first:].tolist(), 999) == ("Hi", expected)


def test_reasoning_can_be_asked_for():
    chat = ChatFormat(model_with(TEMPLATES["merged newlines"]), style=PromptStyle())
    assert chat.tokenizer.decode(
        chat.prompt(HISTORY, context=999, max_tokens=None, think=True).tokens
    ).endswith(OPEN)
    assert rendered(chat.template.text, enable_thinking=False).endswith(EMPTY)
    with (
        closing(ChatFormat(replace(model_with(""), extra_files={}))) as plain,
        pytest.raises(ChatError, match="reasoning"),
    ):
        plain.prompt(HISTORY, context=999, max_tokens=None, think=True)


def test_an_export_can_be_tuned_again_in_another_style():
    first = ChatFormat(model_with(TEMPLATES["merged newlines"]), style=PromptStyle()).template.text
    assert ChatFormat(model_with(first), style=PromptStyle()).template.text == first
    assert rendered(ChatFormat(model_with(first), style=PromptStyle(reasons=True)).template.text).endswith(
        OPEN
    )


def test_a_task_finds_the_style_of_its_data(tmp_path):
    run = make_run(tmp_path)
    turns = "{% for m in messages %}{{ m.role[0] + ':' + m.content + '<|im_end|>' }}{% endfor %}"
    (run.base / TEMPLATE_FILE).write_text(turns + "{{ 'a:<think>' if add_generation_prompt else '' }}")
    assert rendered(companion_files(run.trainer("cpu").task)[TEMPLATE_FILE].decode()).endswith("a:")


def test_gguf_and_its_modelfile_have_the_trained_prompt(tmp_path):
    save_model(tmp_path / "base", "smollm2", template=TEMPLATES["other markup"])
    task, weights = tuned_model(tmp_path / "base")
    task.prompt_style, opening = PromptStyle(), "assistant\n<think></think>"
    written = write_gguf(tmp_path / "model.gguf", task, weights, name="parrots", run="ab12")
    template = gguf.GGUFReader(tmp_path / "model.gguf").fields["tokenizer.chat_template"].contents()
    assert rendered(template, enable_thinking=True).endswith(opening)
    assert json.dumps(opening)[1:] + " }}{{ end }}" in written.modelfile.read_text()

"""Loss masks for every kind of chat template, and the handling of bad templates."""

import contextlib
import copy
import dataclasses
import json
from collections.abc import Iterator
from pathlib import Path

import pytest
import tokenizers
import transformers

from gossamer.training.data.documents import ChatMessage, Completion, Conversation, DataError, Text, ToolCall
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.models.templates import chat_templates
from gossamer.training.tokens.dataset import TokenData
from gossamer.training.tokens.tokenization import CHUNK_CHARS, ModelEncoder
from tests.training.tiny_models import CHATML, save_model

TALK = Conversation(
    (
        ChatMessage("user", "file 1?"),
        ChatMessage("assistant", "assistant 2"),
        ChatMessage("user", "assistant 2 line"),
        ChatMessage("assistant", "line 3"),
    )
)
ANSWERS = ["assistant 2<|im_end|>", "line 3<|im_end|>"]

TURN = "<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n"
MARKED_TURN = (
    "<|im_start|>{{ m.role }}\n{% if m.role == 'assistant' %}{% generation %}{{ m.content }}CLOSED{% else %}"
    "{{ m.content }}<|im_end|>{% endif %}\n"
)
TEMPLATES = {
    "prompted": CHATML,
    "no prompt for an answer": "{% for m in messages %}" + TURN + "{% endfor %}",
    "marked": "{% for m in messages %}"
    + MARKED_TURN.replace("CLOSED", "<|im_end|>{% endgeneration %}")
    + "{% endfor %}",
    "marked without its end": "{% for m in messages %}"
    + MARKED_TURN.replace("CLOSED", "{% endgeneration %}<|im_end|>")
    + "{% endfor %}",
    "other words for roles": "{% for m in messages %}{% if m.role == 'user' %}[INST] {{ m.content }} [/INST]{% else %}"
    "{{ m.content }}<|im_end|>{% endif %}{% endfor %}",
}


def encoder_of(directory: Path, template: str) -> ModelEncoder:
    save_model(directory, chat=template)
    return ModelEncoder(Pretrained.read(directory))


def masked_text(encoder: ModelEncoder, conversation: Conversation) -> list[str]:
    """Return the text of each contiguous range of tokens in the loss mask."""
    encoded = encoder.encode([conversation])[0]
    ranges, current = [], []
    for token, learned in zip(encoded.tokens.tolist(), [*encoded.loss_mask.tolist()[1:], False], strict=True):
        current += [token] if current else []
        if learned and not current:
            current = [None]
        elif not learned and current:
            ranges.append(encoder.tokenizer.decode(current[1:], skip_special_tokens=False))
            current = []
    return ranges


@pytest.fixture
def encoder(tmp_path: Path) -> Iterator[ModelEncoder]:
    result = encoder_of(tmp_path, CHATML)
    yield result
    result.close()


def test_cut_text_has_no_end_token(encoder: ModelEncoder) -> None:
    whole, cut = (encoder.encode([Text("file 1 line 2", ends=ends)])[0] for ends in (True, False))
    assert encoder.tokenizer.id_to_token(whole.tokens[-1]) == "<|im_end|>"
    assert whole.tokens[:-1].tolist() == cut.tokens.tolist()


@pytest.mark.parametrize("template", TEMPLATES.values(), ids=TEMPLATES.keys())
def test_loss_covers_only_answers_and_their_end_tokens(tmp_path: Path, template: str) -> None:
    encoder = encoder_of(tmp_path, template)
    assert masked_text(encoder, TALK) == ANSWERS
    theirs = transformers.AutoTokenizer.from_pretrained(tmp_path, local_files_only=True)
    messages = [message.as_dict() for message in TALK.messages]
    shown = theirs.apply_chat_template(messages, tokenize=True, return_dict=False)
    assert encoder.encode([TALK])[0].tokens.tolist() == shown, "tokens are those that the model is used with"
    encoder.close()


def test_loss_covers_what_the_template_adds_to_an_answer(tmp_path: Path) -> None:
    thinking = CHATML.replace(
        "+ message['content']",
        "+ ('<think></think>' if loop.last and message['role'] == 'assistant' else '') + message['content']",
    )
    encoder = encoder_of(tmp_path, thinking)
    assert masked_text(encoder, TALK) == [ANSWERS[0], "<think></think>" + ANSWERS[1]]
    encoder.close()


def test_question_text_is_not_mistaken_for_the_answer(tmp_path: Path) -> None:
    """A reasoning model's prompt opens a thinking block, which stored answers lack."""
    reasoning = CHATML.replace(r"assistant\n", r"assistant\n<think>\n")
    assert reasoning != CHATML
    encoder = encoder_of(tmp_path, reasoning)
    review = ChatMessage("user", "line or file? The line was cold."), ChatMessage("assistant", "line")
    assert masked_text(encoder, Conversation(review)) == ["line<|im_end|>"]
    encoder.close()


def test_request_batching_does_not_change_the_tokens(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    encoder = encoder_of(tmp_path, CHATML)
    talks = [TALK, Conversation(TALK.messages * 3), TALK, TALK]
    together = encoder.encode(talks)
    monkeypatch.setattr(chat_templates, "MESSAGES_AT_ONCE", 40)
    for one, other in zip(together, encoder.encode(talks), strict=True):
        assert one.tokens.tolist() == other.tokens.tolist()
    encoder.close()


def test_fallback_template_uses_plain_role_lines(tmp_path: Path) -> None:
    save_model(tmp_path)
    encoder = ModelEncoder(Pretrained.read(tmp_path))
    assert not encoder.template.is_own
    assert masked_text(encoder, TALK) == [" assistant 2!", " line 3!"], "the end token has id 0"
    encoder.close()


def test_loss_covers_all_of_a_text_but_not_a_prompt(tmp_path: Path) -> None:
    save_model(tmp_path, chat=CHATML)
    encoder = ModelEncoder(Pretrained.read(tmp_path), plain_completions=True)
    text, completion = encoder.encode([Text("file 1 line 1"), Completion("file 1", " line 1")])
    end = encoder.tokenizer.token_to_id("<|im_end|>")
    assert text.loss_mask.all()
    assert text.tokens[-1] == completion.tokens[-1] == end
    learned = encoder.tokenizer.decode(completion.tokens[completion.loss_mask].tolist())
    encoder.close()
    assert learned == " line 1"
    assert encoder.vocabulary == end + 1


def test_chunked_tokenization_round_trips(encoder: ModelEncoder) -> None:
    for line in ("a line\n", "no line break at all. ", "\n", "caf\N{LATIN SMALL LETTER E WITH ACUTE} "):
        text = line * (3 * CHUNK_CHARS // len(line))
        encoded = encoder.encode([Text(text)])[0]
        assert encoder.tokenizer.decode(encoded.tokens.tolist()) == text
    assert len(encoder.encode([Text("")])[0].tokens) == 1


def test_digest_depends_on_the_template(tmp_path: Path, encoder: ModelEncoder) -> None:
    assert encoder_of(tmp_path / "same", CHATML).digest == encoder.digest
    assert encoder_of(tmp_path / "other", CHATML + " ").digest != encoder.digest


def test_rejected_role_is_named(tmp_path: Path) -> None:
    refusing = (
        "{% if messages[0].role == 'system' %}{{ raise_exception('no system role') }}{% endif %}" + CHATML
    )
    encoder = encoder_of(tmp_path, refusing)
    assert masked_text(encoder, TALK) == ANSWERS
    with pytest.raises(DataError, match="no system role") as caught:
        encoder.encode([Conversation((ChatMessage("system", "x"), *TALK.messages))])
    assert "system, user" in str(caught.value.why)
    assert masked_text(encoder, TALK) == ANSWERS, "the renderer survives a rejection"
    encoder.close()


@pytest.mark.parametrize(
    ("template", "expected"),
    [
        ("{{ 'a' * 30000000 }}", "characters"),
        ("{{ messages.__class__.__mro__ }}", "refuses"),
        ("{% for %}", "refuses"),
    ],
    ids=["long", "prying", "broken"],
)
def test_harmful_template_is_rejected(tmp_path: Path, template: str, expected: str) -> None:
    encoder = encoder_of(tmp_path, template)
    with pytest.raises(DataError, match=expected) as caught:
        encoder.encode([TALK])
    assert caught.value.fix
    encoder.close()


def test_endless_template_times_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chat_templates, "TIMEOUT_S", 1.0)
    many = "{% for a in range(99999) %}{% for b in range(99999) %}{% endfor %}{% endfor %}"
    encoder = encoder_of(tmp_path, many)
    with pytest.raises(DataError, match="did not finish"):
        encoder.encode([TALK])


def test_prompt_ends_with_the_generation_prompt(encoder: ModelEncoder) -> None:
    tokens = encoder.prompt(Conversation(TALK.messages[:1]))
    text = encoder.tokenizer.decode(tokens, skip_special_tokens=False)
    assert text == "<|im_start|>user\nfile 1?<|im_end|>\n<|im_start|>assistant\n"
    assert encoder.end_of_turn() == (encoder.tokenizer.token_to_id("<|im_end|>"),)


def decoded(encoder, document):
    encoded = encoder.encode([document])[0]
    return tuple(
        encoder.tokenizer.decode(tokens.tolist(), skip_special_tokens=False)
        for tokens in (encoded.tokens, encoded.tokens[encoded.loss_mask])
    )


def test_completions_become_turns_for_chat_models(tmp_path: Path) -> None:
    save_model(tmp_path, chat=CHATML)
    model, example = Pretrained.read(tmp_path), Completion("file?", "line")
    with contextlib.closing(ModelEncoder(model, plain_completions=True)) as plain:
        assert decoded(plain, example) == ("file?line<|im_end|>", "line<|im_end|>")
    with contextlib.closing(ModelEncoder(model)) as encoder:
        assert decoded(encoder, example) == (
            "<|im_start|>user\nfile?<|im_end|>\n<|im_start|>assistant\nline<|im_end|>\n",
            "line<|im_end|>",
        )
    assert plain.digest != encoder.digest


@pytest.mark.parametrize(
    ("template", "prompt"),
    [
        ("prompted", "<|im_start|>user\nfile?<|im_end|>\n<|im_start|>assistant\n"),
        ("prompted", "<|im_start|>file?"),
        ("other words for roles", "[INST] file? [/INST] "),
    ],
)
def test_formatted_prompt_stays_as_it_is(tmp_path: Path, template: str, prompt: str) -> None:
    with contextlib.closing(encoder_of(tmp_path, TEMPLATES[template])) as encoder:
        assert decoded(encoder, Completion(prompt, "line"))[0] == f"{prompt}line<|im_end|>"
        formatted, bare = encoder.encode([Completion(prompt, "line"), Completion("file?", "line")])
    assert formatted.is_chat
    assert bare.is_chat


def test_a_cache_of_another_revision_is_rebuilt(tmp_path: Path) -> None:
    records = [{"prompt": f"file {n}?", "completion": "line"} for n in range(30)]
    (tmp_path / "a.jsonl").write_text("".join(json.dumps(record) + "\n" for record in records))
    location = DataLocation(tmp_path / "a.jsonl", cache=tmp_path / "cache")
    with (
        contextlib.closing(encoder_of(tmp_path / "model", CHATML)) as encoder,
        contextlib.closing(
            ModelEncoder(Pretrained.read(tmp_path / "model"), plain_completions=True)
        ) as plain,
    ):
        released = copy.copy(plain)
        released.digest, released.revision = encoder.digest, ""
        old = TokenData.prepare("jsonl", location, released, held_out_bytes=4096)
        new, again = (TokenData.prepare("jsonl", location, encoder, held_out_bytes=4096) for _ in range(2))
        back = TokenData.prepare("jsonl", location, plain, held_out_bytes=4096)
    assert back.counts(64) == old.counts(64) != new.counts(64) == again.counts(64)
    assert (new.has_chats, new.has_plain_completions, back.has_plain_completions) == (True, False, True)


def base_model(tmp_path: Path, **config: object) -> Pretrained:
    """Return a model whose tokenizer prepends <s>, and whose texts end with another token than its turns."""
    save_model(tmp_path, chat=CHATML)
    model = Pretrained.read(tmp_path)
    tokenizer = model.open_tokenizer()
    tokenizer.add_special_tokens(["<s>", "</s>"])
    tokenizer.post_processor = tokenizers.processors.TemplateProcessing(
        single="<s> $A", special_tokens=[("<s>", tokenizer.token_to_id("<s>"))]
    )
    settings = json.dumps({"bos_token": "<s>", "eos_token": "</s>"} | config)
    return dataclasses.replace(
        model, tokenizer=tokenizer.to_str(), extra_files={"tokenizer_config.json": settings}
    )


def test_special_tokens_appear_once_and_a_base_model_stops_after_its_turn(tmp_path: Path) -> None:
    template = "{{ bos_token }}{% for m in messages %}{{ m.content }}<|im_end|>{% endfor %}"
    with contextlib.closing(ModelEncoder(base_model(tmp_path, chat_template=template))) as encoder:
        for begin, end in (("", ""), ("<s>", "</s>")):
            for document in (Text(f"{begin}file line{end}"), Completion("<s>file", f" line{end}")):
                assert decoded(encoder, document)[0] == "<s>file line</s>"
            assert decoded(encoder, Completion("file", f"line{end}"))[0] == "<s>file<|im_end|>line<|im_end|>"
            chat = Conversation((ChatMessage("user", f"{begin}file"), ChatMessage("assistant", f"line{end}")))
            assert decoded(encoder, chat) == ("<s>file<|im_end|>line<|im_end|>", "line<|im_end|>")
            assert encoder.prompt(chat).count(encoder.tokenizer.token_to_id("<s>")) == 1
        assert [encoder.tokenizer.id_to_token(token) for token in encoder.end_of_turn()] == [
            "<|im_end|>",
            "</s>",
        ]


def test_tool_template_is_used_for_tools_and_the_date_is_fixed(tmp_path: Path) -> None:
    calls = "{% for c in messages[-1].tool_calls or [] %}{{ c.function.arguments.a }}{{ c.function.name }}{% endfor %}"
    templates = [
        {"name": "default", "template": "{{ strftime_now('%d %b %Y') }}" + CHATML},
        {
            "name": "tool_use",
            "template": "{{ tools[0].name }}" + CHATML + calls,
        },
    ]
    with contextlib.closing(ModelEncoder(base_model(tmp_path, chat_template=templates))) as encoder:
        assert decoded(encoder, TALK)[0].startswith("01 Jan 2026<|im_start|>user")
        assert decoded(encoder, Conversation(TALK.messages, '[{"name": "clock"}]'))[0].startswith(
            "clock<|im_start|>"
        )
        broken = ChatMessage("assistant", None, (ToolCall("clock", '{"a": "\\ud800"}'),))
        with pytest.raises(DataError, match="surrogates"):
            encoder.encode([Conversation((TALK.messages[0], broken), '[{"name": "clock"}]')])


def test_long_conversation_is_tokenized_whole(encoder: ModelEncoder) -> None:
    long = Conversation((ChatMessage("user", "file " * CHUNK_CHARS), ChatMessage("assistant", "line")))
    text, trained = decoded(encoder, long)
    assert encoder.encode([long])[0].tokens.tolist() == encoder.tokenizer.encode(text).ids
    assert trained == "line<|im_end|>"

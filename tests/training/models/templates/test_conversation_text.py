"""What is trained for conversations with tools, reasoning and weights. Trained text is shown «like this»."""

import json
import random
import re

import pytest
from transformers.utils.chat_template_utils import render_jinja_template

from gossamer.training.data.documents import ChatMessage, Conversation, ToolCall
from gossamer.training.models.templates.conversation_text import ConversationFormatter, Refusal

SPECIAL = ["<s>", "</s>", "<end>", "<return>", "<user>", "<bot>", "<result>", "<q>"]
TOOLS = json.dumps([{"type": "function", "function": {"name": "weather"}}])

CALLS = (
    "{% for c in m.tool_calls or [] %}<call>{{ c.function.name }}"
    "{{ c.function.arguments | tojson }}</call>{% endfor %}"
)
PROMPT = "{% if add_generation_prompt %}[assistant]{% endif %}"


def turns(body: str, *, before: str = "", after: str = PROMPT) -> str:
    return before + "{% for m in messages %}" + body + "{% endfor %}" + after


PLAIN = turns("[{{ m.role }}]{{ m.content }}<end>")
WITH_TOOLS = turns(
    "[{{ m.role }}]{{ m.content + '' }}" + CALLS + "<end> ",
    before="{% for t in tools or [] %}[tools]{{ t.function.name }}{% endfor %}",
)
LAST_QUESTION = (
    "{% set ns = namespace(last=0) %}"
    "{% for m in messages %}{% if m.role == 'user' %}{% set ns.last = loop.index0 %}{% endif %}{% endfor %}"
)
THINKING = turns(
    "{% set thought, _, said = m.content.rpartition('</think>') %}[{{ m.role }}]"
    "{% if m.role == 'assistant' and loop.index0 > ns.last %}"
    "<think>{{ (m.reasoning_content or thought.replace('<think>', '')) | trim }}</think>{% endif %}"
    "{{ said | trim }}" + CALLS + "<end>",
    before=LAST_QUESTION,
    after="{% if add_generation_prompt %}[assistant]<think>{% endif %}",
)
"""Like Qwen3.5: reasoning is kept only after the last question, and the generation prompt opens it."""
RETURNING = turns(
    "[{{ m.role }}]{% if loop.last and m.thinking %}({{ m.thinking }})<end>{% endif %}{{ m.content }}"
    "{{ '<return>' if loop.last and m.role == 'assistant' else '<end>' }}"
)
"""Like gpt-oss: the last answer ends differently."""
OPEN = turns(
    "{{ {'user': '<user>', 'assistant': '<bot>', 'tool': '<result>'}[m.role] }}{{ m.content }}" + CALLS,
    after="{% if add_generation_prompt %}<bot>{% endif %}",
)
"""Like GLM: only the start of the next turn ends an answer."""
MARKED = turns(
    "[{{ m.role }}]{% if m.role == 'assistant' %}>{% generation %}{{ m.content }}{% endgeneration %}"
    "{% else %}{{ m.content }}{% endif %}<end>"
)


def user(text):
    return ChatMessage("user", text)


def bot(text, **fields):
    return ChatMessage("assistant", text, **fields)


def call(*towns, content=None, **fields):
    return bot(
        content, tool_calls=tuple(ToolCall("weather", json.dumps({"in": town})) for town in towns), **fields
    )


DRY = ChatMessage("tool", "dry")
OSLO = '<call>weather{"in": "Oslo"}</call>'


def formatted(template, *messages, **fields):
    variables = {"bos_token": "<s>", "eos_token": "</s>"}
    formatter = ConversationFormatter(
        template, render_jinja_template, variables=variables, ends=SPECIAL, added=SPECIAL
    )
    return formatter.format(Conversation(messages, **fields))


def shown(template, *messages, ignored=(), **fields):
    rendered = formatted(template, *messages, **fields)
    assert rendered.ignored == list(ignored)
    texts = []
    for sample in rendered.samples:
        text = sample.text
        for start, end in reversed(sample.answers):
            text = f"{text[:start]}«{text[start:end]}»{text[end:]}"
        texts.append(text)
    return " | ".join(texts)


@pytest.mark.parametrize("content", [None, ""])
def test_tool_calls_are_trained_and_their_results_are_not(content):
    assert shown(WITH_TOOLS, user("Rain?"), call("Oslo", content=content), DRY, bot("No."), tools=TOOLS) == (
        f"[tools]weather[user]Rain?<end> [assistant]«{OSLO}<end>» [tool]dry<end> [assistant]«No.<end>» "
    )


def test_special_tokens_inside_a_call_do_not_end_it():
    quoting = WITH_TOOLS.replace(
        "{{ c.function.arguments | tojson }}", "<q>{{ c.function.arguments.values() | first }}<q>"
    )
    assert "«Wait.<call>weather<q>Oslo<q></call><end>» [tool]" in shown(
        quoting, user("?"), call("Oslo", content="Wait."), DRY
    )


@pytest.mark.parametrize(
    "template",
    [
        WITH_TOOLS.replace("c.function.arguments | tojson", "'' + c.function.arguments"),
        WITH_TOOLS.replace("c.function.arguments | tojson", "c.function.arguments"),
        turns(
            "[{{ m.role }}]{% if m.content is none %}" + CALLS + "{% else %}{{ m.content }}{% endif %}<end>"
        ),
    ],
    ids=["concatenates arguments", "prints arguments", "needs null content"],
)
def test_calls_are_passed_in_the_form_that_the_template_expects(template):
    assert f"«{OSLO}<end>»" in shown(template, user("Rain?"), call("Oslo", content=""))


def test_text_that_follows_a_tool_result_in_the_same_turn():
    template = turns(
        "{% if m.role != 'tool' %}[{{ m.role }}]" + CALLS + "{% if m.tool_calls %}<result>"
        "{% if not loop.last %}{{ loop.nextitem.content }}<q>{% endif %}{% endif %}"
        "{% if m.content %}{{ m.content }}<end>{% endif %}{% endif %}"
    )
    assert shown(template, user("Rain?"), call("Oslo", content="No."), DRY) == (
        f"[user]Rain?<end>[assistant]«{OSLO}<result>»dry<q>«No.<end>»"
    )


@pytest.mark.parametrize(
    ("template", "messages", "refusal"),
    [
        (PLAIN, [call("Oslo"), DRY, bot("No.")], Refusal("tool calls")),
        (PLAIN, [call("Oslo", content="Let me look.")], Refusal("tool calls")),
        (
            WITH_TOOLS.replace("m.tool_calls or []", "(m.tool_calls or [])[:1]"),
            [call("Oslo", "Rome")],
            Refusal("tool calls"),
        ),
        (
            WITH_TOOLS.replace("in messages", "in messages if m.role != 'tool'"),
            [call("Oslo"), DRY, bot("No.")],
            Refusal("role", "tool"),
        ),
        (PLAIN, [bot(None, reasoning="Hm.")], Refusal("no answer")),
        (THINKING, [bot("<think>Hm.</think>\n")], Refusal("no answer")),
        (PLAIN, [bot(" \n")], Refusal("no answer")),
        (PLAIN, [bot("<end>")], Refusal("no answer")),
        (PLAIN, [bot("Go away.", train=False)], Refusal("no answer")),
    ],
)
def test_conversation_that_would_teach_something_wrong_is_refused(template, messages, refusal):
    assert formatted(template, user("Rain?"), *messages) == refusal


@pytest.mark.parametrize(
    ("template", "messages", "fields", "ignored"),
    [
        (PLAIN, [bot("No.", reasoning="No.")], {}, "reasoning"),
        (
            PLAIN.replace("m.content", "m.content.split('</think>')[-1]"),
            [bot("<think>Hm.</think>No.")],
            {},
            "reasoning",
        ),
        (PLAIN, [bot("No.")], {"tools": TOOLS}, "tools"),
        (PLAIN, [bot("No.", name="Ann")], {}, "name"),
        (
            PLAIN.replace("in messages", "in messages if m.role != 'system'"),
            [ChatMessage("system", "Rain?"), bot("No.")],
            {},
            "system",
        ),
        (
            WITH_TOOLS.replace("m.content + ''", "'' if m.tool_calls else m.content"),
            [call("Oslo", content="Wait.")],
            {},
            "text beside tool calls",
        ),
        (
            WITH_TOOLS.replace("{{ c.function.arguments | tojson }}", ""),
            [call("Oslo")],
            {},
            "tool call arguments",
        ),
        (WITH_TOOLS, [bot(None, tool_calls=(ToolCall("weather", "{}", "c1"),))], {}, "tool call ids"),
        (PLAIN, [bot("No.")], {"template_kwargs": '{"effort": 1}'}, "chat_template_kwargs.effort"),
        (PLAIN, [bot("No.")], {"template_kwargs": '{"messages": []}'}, "chat_template_kwargs.messages"),
    ],
)
def test_field_that_the_template_ignores_is_named(template, messages, fields, ignored):
    assert "«" in shown(template, user("Rain?"), *messages, ignored=[ignored], **fields)


def test_names_and_variables_reach_the_template():
    template = turns("[{{ m.role }}]{{ m.name }}{{ m.content }}<end>", before="{{ effort }}")
    messages = ChatMessage("user", "Rain?", name="Ann:"), bot("No.")
    assert (
        shown(template, *messages, template_kwargs='{"effort": "low"}')
        == "low[user]Ann:Rain?<end>[assistant]«No.<end>»"
    )


@pytest.mark.parametrize(
    "template",
    [
        PLAIN,
        MARKED,
        MARKED.replace(
            "{{ m.content }}{% endgeneration %}",
            "{{ m.content }}{% endgeneration %}{% generation %}<end>{% endgeneration %}",
        ),
    ],
)
def test_answers_marked_as_bad_and_empty_answers_are_only_context(template):
    messages = user("A?"), bot("Go away.", train=False), user("B?"), bot(""), user("C?"), bot("Sorry.")
    text = shown(template, *messages, ignored=["empty answers"]).replace("»«", "")
    assert re.findall("«(.*?)»", text) == ["Sorry.<end>"]
    assert "Go away." in text


def test_generation_markers_decide_the_mask():
    assert shown(MARKED, user("A?"), bot("Yes.")) == "[user]A?<end>[assistant]>«Yes.<end>»"


def test_answer_that_also_occurs_in_its_question():
    assert shown(THINKING, user("red or blue?"), bot("red"), user("Sure?"), bot("Sure")) == (
        "[user]red or blue?<end>[assistant]«red<end>»[user]Sure?<end>[assistant]<think>«</think>Sure<end>»"
    )


@pytest.mark.parametrize(
    "answer",
    [
        lambda text, thought: bot(text, reasoning=thought),
        lambda text, thought: bot(f"<think>\n{thought}\n</think>\n\n{text}"),
    ],
    ids=["field", "inline"],
)
def test_reasoning_that_later_turns_drop_is_trained_in_its_own_sample(answer):
    assert shown(THINKING, user("A?"), answer("a", "first"), user("B?"), answer("b", "second")) == (
        "[user]A?<end>[assistant]<think>«first</think>a<end>» | "
        "[user]A?<end>[assistant]a<end>[user]B?<end>[assistant]<think>«second</think>b<end>»"
    )


def test_one_sample_covers_a_whole_tool_loop():
    messages = (
        user("A?"),
        call("Oslo", reasoning="look"),
        DRY,
        bot("No.", reasoning="so"),
        user("B?"),
        bot("b"),
    )
    assert shown(THINKING, *messages).split(" | ") == [
        f"[user]A?<end>[assistant]<think>«look</think>{OSLO}<end>»[tool]dry<end>[assistant]<think>«so</think>No.<end>»",
        f"[user]A?<end>[assistant]{OSLO}<end>[tool]dry<end>[assistant]No.<end>[user]B?<end>[assistant]<think>«</think>b<end>»",
    ]


def test_earlier_call_is_trained_from_its_first_character():
    assert f"[assistant]«{OSLO}<end>»" in shown(THINKING, user("A?"), call("Oslo"), DRY, user("B?"), bot("b"))


def test_last_answer_may_end_differently():
    assert shown(RETURNING, user("A?"), bot("a\n"), user("B?"), bot("b", reasoning="hm")) == (
        "[user]A?<end>[assistant]«a\n<end>»[user]B?<end>[assistant]«(hm)<end>b<return>»"
    )


def test_template_without_end_tokens_learns_to_stop():
    assert shown(OPEN, user("A?"), call("Oslo"), DRY, bot("a"), user("B?"), bot("b")) == (
        f"<user>A?<bot>«{OSLO}<result>»dry<bot>«a<user>»B?<bot>«b<user>»"
    )
    assert shown(OPEN, user("A?"), call("Oslo")) == f"<user>A?<bot>«{OSLO}<result>»"
    assert (
        shown(turns("[{{ m.role }}]{{ m.content }}\n"), user("A?"), bot("a"))
        == "[user]A?\n[assistant]«a\n</s>»"
    )


def test_answer_may_end_with_several_tokens():
    assert "«a<q><end>»" in shown(PLAIN.replace("<end>", "<q><end>"), user("A?"), bot("a"))
    assert shown(PLAIN + "{{ '' if add_generation_prompt else eos_token }}", user("A?"), bot("a")).endswith(
        "«a<end>»</s>"
    )


@pytest.mark.parametrize("end", ["<end>", "</s>", "<end>\n"])
def test_end_token_in_the_data_is_not_doubled(end):
    assert shown(PLAIN, user("A?"), bot(f"a{end}")) == "[user]A?<end>[assistant]«a<end>»"


def test_system_message_that_moves_to_the_last_question():
    template = turns(
        "{% if m.role == 'user' %}[INST]{{ messages[0].content if loop.index0 == ns.last }}{{ m.content }}[/INST]"
        "{% elif m.role == 'assistant' %}{{ m.content }}</s>{% endif %}",
        before=LAST_QUESTION,
        after="",
    )
    assert shown(template, ChatMessage("system", "S."), user("a?"), bot("a"), user("b?"), bot("b")) == (
        "[INST]a?[/INST]«a</s>»[INST]S.b?[/INST]«b</s>»"
    )


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        ("m.content | upper", "[user]A?<end>[assistant]«A<end>»[user]B/<end>[assistant]«B<end>»"),
        ("m.content.removesuffix('/')", "[user]a?<end>[assistant]«a<end>»[user]b<end>[assistant]«b<end>»"),
        ("m.content | tojson", '[user]"a?"<end>[assistant]«"a"<end>»[user]"b/"<end>[assistant]«"b"<end>»'),
    ],
)
def test_template_that_transforms_the_content(content, expected):
    assert shown(PLAIN.replace("m.content", content), user("a?"), bot("a"), user("b/"), bot("b")) == expected


@pytest.mark.parametrize("template", [PLAIN, WITH_TOOLS, THINKING, RETURNING, OPEN, MARKED])
def test_random_conversations_train_each_answer_once_and_nothing_else(template):
    """Messages are made of the same few words, including tags and what the tracer's markers look like."""
    rng = random.Random(0)
    words = ["red", " ", "\n", "Zq0Q", "Zqx21Q", "[assistant]", "<end>", "<think>", "gossamer", "é"]
    for _ in range(30):
        messages = [
            ChatMessage(
                ("user", "assistant")[n % 2],
                "".join(rng.choices(words, k=3)) + f"#{n}#",
                train=n == 1 or rng.random() < 0.6,
            )
            for n in range(rng.randrange(2, 8))
        ]
        trained = re.findall("«(.*?)»", shown(template, *messages), re.DOTALL)
        answers = [
            message.content.strip().removeprefix("<think>") for message in messages if message.is_trained
        ]
        assert len(trained) == len(answers)
        assert all(
            answer in text and text.count("#") == 2 for answer, text in zip(answers, trained, strict=True)
        )

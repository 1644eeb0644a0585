"""Every field of a record is used or reported, in all the usual formats."""

import csv
import json

import pyarrow
import pyarrow.parquet
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gossamer.training.data.documents import (
    ChatMessage,
    Completion,
    Conversation,
    DataError,
    Text,
    ToolCall,
    document_bytes,
)
from gossamer.training.data.files.text_files import find_files
from gossamer.training.data.parsing.columns import Columns
from gossamer.training.data.parsing.messages import CALL_ROLES
from gossamer.training.data.parsing.record_formats import NAMES
from gossamer.training.data.parsing.record_values import UnusableExample
from gossamer.training.data.parsing.records import PreferenceData, RecordReader, record_of
from gossamer.training.data.parsing.structured_files import StructuredFiles
from gossamer.training.data.read_report import ReadReport, SkipReason
from tests.training.both_readers import read_both_ways

USER, ASSISTANT = {"role": "user", "content": "Why?"}, {"role": "assistant", "content": "So."}
QUESTION, ANSWER, SYSTEM = (
    ChatMessage("user", "Why?"),
    ChatMessage("assistant", "So."),
    ChatMessage("system", "Hm."),
)
TALK = Conversation((QUESTION, ANSWER))
FUNCTION = {"name": "weather", "parameters": {"type": "object"}}
TOOLS = json.dumps([{"type": "function", "function": FUNCTION}])
CALL = ToolCall("weather", '{"town": "Köln"}')


def convert(record, columns=""):
    report = ReadReport()
    mapping = Columns.parse(filter(None, columns.split(",")))
    return RecordReader(mapping, report).document(record), report


def read(path, columns=()):
    read_both_ways(path, columns=Columns.parse(columns))
    report = ReadReport()
    files = StructuredFiles(path, find_files(path, None, report), Columns.parse(columns))
    return list(files.documents(report)), report


def write_lines(path, records):
    path.write_text("".join(json.dumps(record) + "\n" for record in records))
    return path


def turns(*pairs):
    return [{"from": speaker, "value": value} for speaker, value in pairs]


@pytest.mark.parametrize(
    "record",
    [
        {"instruction": "Why?", "input": "", "output": "So."},
        {"instruction": "", "input": "Why?", "output": "So."},
        {"instruction": "Why?", "input": float("nan"), "output": "So.", "history": []},
        {"Instruction": "Why?", "Context": None, "RESPONSE": "So."},
        {"input": "Why?", "output": "So."},
        {"question": "Why?", "answer": "So."},
        {"prompt": "Why?", "response": "So."},
        {"problem": "Why?", "solution": "So."},
        {"conversations": turns(("human", "Why?"), ("gpt", "So.")), "system": "", "tools": "[]"},
        {"Conversations": [{"From": "Human", "Value": "Why?"}, {"FROM": "GPT", "VALUE": "So."}]},
        {"contents": [{"role": "user", "parts": [{"text": "Why?"}]}, {"role": "model", "parts": ["So."]}]},
        {"messages": [USER | {"weight": 0.0}, ASSISTANT | {"weight": 1, "tool_calls": None}]},
        {"messages": repr([USER, ASSISTANT])},
        {"messages": [json.dumps(USER), json.dumps(ASSISTANT)]},
        {"prompt": json.dumps([USER]), "completion": json.dumps([ASSISTANT])},
    ],
)
def test_usual_formats_give_the_same_conversation(record):
    document, report = convert(record)
    assert (document, report.ignored) == (TALK, {})


@pytest.mark.parametrize(
    ("record", "messages"),
    [
        (
            {"instruction": "Add.", "input": "1, 2", "output": 3},
            (ChatMessage("user", "Add.\n\n1, 2"), ChatMessage("assistant", "3")),
        ),
        ({"instruction": "Why?", "output": "So.", "history": [["Why?", "So."]]}, TALK.messages * 2),
        ({"System Prompt": "Hm.", "question": "Why?", "response": "So."}, (SYSTEM, QUESTION, ANSWER)),
        ({"system": "Hm.", "prompt": "Why?", "completion": "So."}, (SYSTEM, QUESTION, ANSWER)),
        ({"system": "Hm.", "messages": [USER, ASSISTANT]}, (SYSTEM, QUESTION, ANSWER)),
        (
            {"question": "Why?", "thinking": "Hm.", "answer": "So."},
            (QUESTION, ANSWER._replace(reasoning="Hm.")),
        ),
        (
            {"prompt": [USER, ASSISTANT, USER], "completion": [ASSISTANT]},
            (QUESTION, ANSWER._replace(train=False), QUESTION, ANSWER),
        ),
        *(
            ({"messages": [USER, ASSISTANT | {key: "Hm."}]}, (QUESTION, ANSWER._replace(reasoning="Hm.")))
            for key in ("reasoning_content", "reasoning", "thinking")
        ),
        *(
            ({"messages": [ASSISTANT | mark, ASSISTANT]}, (ANSWER._replace(train=False), ANSWER))
            for mark in ({"weight": 0}, {"train": False}, {"loss": "false"})
        ),
        ({"messages": [USER | {"name": "Ann"}, ASSISTANT]}, (QUESTION._replace(name="Ann"), ANSWER)),
    ],
)
def test_optional_fields_are_used(record, messages):
    document, report = convert(record)
    assert (document, report.ignored) == (Conversation(messages), {})
    assert convert(record_of(document))[0] == document


@pytest.mark.parametrize("content", [None, ""])
@pytest.mark.parametrize("arguments", [CALL.arguments, {"town": "Köln"}])
def test_openai_tool_calls_are_kept(content, arguments):
    call = {"id": "c1", "type": "function", "function": {"name": "weather", "arguments": arguments}}
    messages = [
        USER,
        {"role": "assistant", "content": content, "tool_calls": [call]},
        {"role": "tool", "tool_call_id": "c1", "content": {"rain": 0}},
        ASSISTANT,
    ]
    record = {"messages": messages, "tools": json.loads(TOOLS), "chat_template_kwargs": {"a": 1}}
    document, report = convert(record)
    called = ChatMessage("assistant", content, (CALL._replace(id="c1"),))
    result = ChatMessage("tool", '{"rain": 0}', tool_call_id="c1")
    assert document == Conversation((QUESTION, called, result, ANSWER), TOOLS, '{"a": 1}')
    assert not report.ignored
    assert convert(record_of(document))[0] == document


def test_sharegpt_function_calls_become_tool_calls():
    call = json.dumps({"name": "weather", "arguments": {"town": "Köln"}})
    said = [("human", "Why?"), *[("function_call", call)] * 2, ("observation", "dry"), ("gpt", "So.")]
    document, report = convert(
        {"conversations": turns(*said), "system": "Hm.", "tools": json.dumps([FUNCTION])}
    )
    called = ChatMessage("assistant", "", (CALL, CALL))
    assert document == Conversation((SYSTEM, QUESTION, called, ChatMessage("tool", "dry"), ANSWER), TOOLS)
    assert not report.ignored


def test_anthropic_content_blocks_are_kept():
    use = {"type": "tool_use", "id": "c1", "name": "weather", "input": {"town": "Köln"}}
    messages = [
        {"role": "assistant", "content": [{"type": "thinking", "thinking": "Hm.", "signature": "x"}, use]},
        {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "c1", "content": "dry"}]},
    ]
    document, report = convert({"messages": messages})
    assert document.messages == (
        ChatMessage("assistant", None, (CALL._replace(id="c1"),), "Hm."),
        ChatMessage("tool", "dry", tool_call_id="c1"),
    )
    assert report.ignored == {"messages.content.signature": 1}


@pytest.mark.parametrize(
    ("record", "ignored"),
    [
        ({"text": "a", "id": 0, "note": None, "system": "Hm."}, ["id", "system"]),
        ({"problem": "a", "solution": "b", "answer": "c", "source": "d"}, ["answer", "source"]),
        ({"question": "a", "Question": "b", "answer": "c", "label": 0}, ["Question", "label"]),
        ({"messages": [USER | {"time": 1}, ASSISTANT | {"time": 2}]}, ["messages.time"]),
        ({"messages": [USER, ASSISTANT | {"weight": 0.5}]}, ["messages.weight"]),
        (
            {"messages": [USER | {"train": True, "thinking": "a"}, ASSISTANT]},
            ["messages.train", "messages.thinking"],
        ),
        ({"messages": [{"role": "system", "content": "a"}, ASSISTANT], "system": "b"}, ["system"]),
        ({"messages": [ASSISTANT], "tools": "a hammer", "template_kwargs": 1}, ["template_kwargs", "tools"]),
        ({"messages": [USER, ASSISTANT], "chosen": "a", "rejected": "b"}, ["chosen", "rejected"]),
        ({"prompt": "a", "completion": "b", "label": True}, ["label"]),
        ({"user": "ann", "target": 4, "text": "a"}, ["user", "target"]),
    ],
)
def test_unused_fields_are_reported_once_per_record(record, ignored):
    assert convert(record)[1].ignored == dict.fromkeys(ignored, 1)


def test_summary_counts_ignored_fields_and_is_bounded(tmp_path):
    records = [{"text": f"a{number}", "id": number, f"key{number}": 1} for number in range(1000)]
    summary = read(write_lines(tmp_path / "a.jsonl", records))[1].summary("")
    assert "ignored fields: id (1,000 records), key0 (1 record)" in summary
    assert summary.endswith("other fields (969 records)")


@pytest.mark.parametrize(
    "part",
    [{"type": "image"}, {"type": "image_url", "image_url": {"url": "a"}}, {"inline_data": {"data": "a"}}],
)
def test_examples_with_media_are_counted_however_many_there_are(tmp_path, part):
    shown = {"messages": [USER | {"content": [part, {"type": "text", "text": "Why?"}]}, ASSISTANT]}
    documents, report = read(write_lines(tmp_path / "a.jsonl", [shown, shown, record_of(TALK)]))
    assert (documents, report.skipped_counts) == ([TALK], {SkipReason.MEDIA.value[1]: 2})
    with pytest.raises(DataError, match="line 1: message 1 has a part that is not text"):
        read(write_lines(tmp_path / "a.jsonl", [shown]))


def test_conversation_with_only_bad_answers_is_skipped():
    with pytest.raises(UnusableExample) as caught:
        convert({"messages": [USER, ASSISTANT | {"weight": 0}]})
    assert caught.value.reason is SkipReason.NOT_TRAINED


@pytest.mark.parametrize(
    ("record", "trainer", "columns"),
    [
        ({"prompt": "Why?", "chosen": "So.", "rejected": "No."}, "DPO", "question=prompt,answer=chosen"),
        ({"chosen": [USER, ASSISTANT], "rejected": [USER, ASSISTANT]}, "DPO", "messages=chosen"),
        (
            {"prompt": [USER], "chosen": [ASSISTANT], "rejected": "No."},
            "DPO",
            "question=prompt,answer=chosen",
        ),
        (
            {"conversations": [USER], "chosen": {"from": "gpt", "value": "So."}, "rejected": "No."},
            "DPO",
            "question=conversations,answer=chosen",
        ),
        ({"prompt": [USER], "completion": [ASSISTANT], "label": False}, "KTO", "ignore=label"),
        ({"prompt": [USER], "completion": [ASSISTANT], "label": "0"}, "KTO", "ignore=label"),
        ({"instruction": "Why?", "output": "So.", "kto_tag": False}, "KTO", "ignore=kto_tag"),
    ],
)
@pytest.mark.parametrize("suffix", [".jsonl", ".parquet"])
def test_preference_data_is_refused_with_advice_that_works(tmp_path, record, trainer, columns, suffix):
    file = write_lines(tmp_path / f"a{suffix}", [record])
    if suffix == ".parquet":
        pyarrow.parquet.write_table(pyarrow.Table.from_pylist([record]), file)
    with pytest.raises(PreferenceData, match="preference data") as caught:
        read(file)
    assert f"{trainer}Trainer" in caught.value.fix
    assert ("DPO and GRPO" in caught.value.fix) == (trainer == "DPO")
    assert caught.value.fix.endswith(f"--columns {columns}")
    assert read(file, columns.split(","))[0] == [TALK]


def test_bad_answers_among_unlabelled_records_are_left_out(tmp_path):
    bad = {"prompt": "Why?", "completion": "No.", "label": False}
    documents, report = read(write_lines(tmp_path / "a.jsonl", [record_of(TALK), bad]))
    assert documents == [TALK]
    assert report.skipped == "1 answer that its label marks as bad (a.jsonl line 2)"
    with pytest.raises(PreferenceData, match=r"line 2: .* KTO"):
        read(write_lines(tmp_path / "a.jsonl", [bad | {"label": True}, bad]))


def test_preference_file_among_others_is_left_out_by_name(tmp_path):
    write_lines(tmp_path / "dpo.jsonl", [{"prompt": "Why?", "chosen": "So.", "rejected": "No."}])
    write_lines(tmp_path / "sft.jsonl", [record_of(TALK)])
    documents, report = read(tmp_path)
    assert (documents, report.skipped) == ([TALK], "1 file of preference data (dpo.jsonl)")


@pytest.mark.parametrize(
    ("record", "columns", "expected", "ignored"),
    [
        ({"Frage": "Why?", "Antwort": "So."}, "question=frage,answer=ANTWORT", TALK, []),
        ({"a": "Why?", "b": "So."}, "prompt=a,completion=b", Completion("Why?", "So."), []),
        ({"a": "Why?", "b": "So."}, "prompt=a,answer=b", TALK, []),
        ({"question": "Why?", "output": "No.", "b": "So."}, "answer=b", TALK, ["output"]),
        ({"question": "So.", "answer": "Why?"}, "question=answer,answer=question", TALK, []),
        ({"question": "a", "answer": "b", "body": "c"}, "text=body", Text("c"), ["question", "answer"]),
        ({"question": "Why?", "answer": "So.", "context": "c"}, "ignore=context", TALK, ["context"]),
    ],
)
def test_mapping_takes_precedence_over_the_usual_names(record, columns, expected, ignored):
    document, report = convert(record, columns)
    assert (document, list(report.ignored)) == (expected, ignored)


def test_mapped_column_must_exist(tmp_path):
    file = write_lines(tmp_path / "a.jsonl", [{"question": "a", "answer": "b", "Rolle": "c"}])
    with pytest.raises(DataError, match=r"no record has the column Role; .* question, answer, Rolle"):
        read(file, ["system=Role"])


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("question", "not FIELD=COLUMN"),
        ("Frage=question", "the field comes first: question=frage"),
        ("anwser=a", "did you mean answer"),
        ("text=a,text=b", "field text is given twice"),
        ("question=a,answer=A", "column 'A' is given twice"),
    ],
)
def test_invalid_mapping_is_explained(text, expected):
    with pytest.raises(ValueError, match=expected):
        Columns.parse(text.split(","))


def test_a_question_and_answer_are_preferred_to_their_rendered_text():
    assert convert({"instruction": "Why?", "output": "So.", "text": "### Why? So."})[0] == TALK


def test_parquet_and_csv_hold_the_same_tool_calls_as_json(tmp_path):
    def record(arguments):
        call = {"function": {"name": "weather", "arguments": arguments}}
        tool = {"function": {"name": "weather", "parameters": dict.fromkeys(arguments, "any")}}
        return {
            "messages": [USER, {"role": "assistant", "content": None, "tool_calls": [call]}],
            "tools": [tool],
        }

    records = [record({"town": "Köln"}), record({"day": 3})]
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(records), tmp_path / "a.parquet")
    with (tmp_path / "a.csv").open("w", newline="") as file:
        csv.writer(file).writerows([records[0], *(map(json.dumps, row.values()) for row in records)])
    expected, _ = read(write_lines(tmp_path / "a.jsonl", records))
    assert expected[0].messages[1].tool_calls == (CALL,)
    for name in ("a.parquet", "a.csv"):
        documents, report = read(tmp_path / name)
        assert (documents, report.ignored) == (expected, {})


def test_records_after_a_json_array_are_not_dropped(tmp_path):
    (tmp_path / "a.json").write_text('\n[{"text": "a"}]\n[{"text": "b"}] {"text": "c"} the end')
    documents, report = read(tmp_path / "a.json")
    assert documents == [Text("a"), Text("b"), Text("c")]
    assert report.skipped == "1 stray text (a.json after the last example)"


WORDS = st.sampled_from(
    [
        *("role", "from", "content", "value", "type", "text", "name", "function", "arguments", "tool_calls"),
        *(
            "weight",
            "thinking",
            "tool_use",
            "tool_result",
            "user",
            "assistant",
            "tool",
            "system",
            *CALL_ROLES,
        ),
        *("", "[", "[1]", "{'a': 1}", "\ud83d"),
    ]
)
VALUES = st.recursive(
    st.none() | st.booleans() | st.sampled_from([0, 1, 0.5, float("nan")]) | WORDS,
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(WORDS, inner, max_size=3),
    max_leaves=6,
)
MESSAGES = st.lists(
    st.builds(
        lambda base, more: base | more,
        st.sampled_from([USER, ASSISTANT]),
        st.dictionaries(WORDS, VALUES, max_size=2),
    ),
    max_size=2,
)


@settings(max_examples=150, derandomize=True, deadline=None)
@given(
    st.sampled_from([("messages",), ("conversation",), ("prompt", "completion"), ("question", "answer")]),
    st.lists(st.sampled_from([names[0] for names in NAMES.values()]), max_size=2),
    st.data(),
)
def test_any_record_gives_a_document_or_a_reason(required, optional, data):
    record = {key: data.draw(MESSAGES | VALUES) for key in (*required, *optional)}
    try:
        document, _ = convert(record)
    except (UnusableExample, PreferenceData) as error:
        reason = str(error)
        assert reason
    else:
        assert document_bytes(document)
        assert {document}

"""Prepared documents are those of the user's files, and no line from a peer can break their reader."""

import json
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossamer.training.data.documents import ChatMessage, Completion, Conversation, DataError, Text, ToolCall
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.loading.user_data import UserData
from gossamer.training.data.prepared import conversion
from gossamer.training.data.prepared.lines import PART_CHARACTERS_MAX, line_of, parse_document
from gossamer.training.data.read_report import ReadReport
from gossamer.training.data.shards import documents as shards
from gossamer.training.data.shards.documents import ShardedData
from tests.node.shared_data.written import write_records

CALL = ChatMessage("assistant", None, (ToolCall("f", '{"a":  1}', "id"),), "hm", "Ada", None, False)
DOCUMENTS = [
    Text("a\r\n\u2028é"),
    Text(" ", ends=False),
    Completion("", "b"),
    Conversation(
        (CALL, ChatMessage("tool", "", tool_call_id="id"), ChatMessage("assistant", "c")), "[{}]", "{}"
    ),
]


def location(path):
    return DataLocation(path)


def prose(seed, lines):
    rng = random.Random(seed)
    return "".join(f"Line {rng.random()} of café {seed}.\r\n" for _ in range(lines))


def json_lines(records):
    return "".join(json.dumps(record) + "\n" for record in records)


def in_shards(source, path, cache):
    data = ShardedData(source, location(path), cache, ReadReport())
    found = [each for shard in range(len(data.train)) for each in data.train.documents(shard, ReadReport())]
    return sorted(found, key=repr), data.has_records


@pytest.mark.parametrize("document", DOCUMENTS)
def test_a_line_gives_its_document_back(document):
    assert parse_document(line_of(document)) == (document, False)


@given(st.sampled_from(DOCUMENTS), st.integers(0, 200), st.integers(0, 8), st.binary(max_size=8))
def test_a_damaged_line_is_a_document_or_nothing(document, start, removed, inserted):
    line = line_of(document)
    if parsed := parse_document(line[:start] + inserted + line[start + removed :]):
        assert parse_document(line_of(parsed[0]))[0] == parsed[0]


@pytest.mark.parametrize(
    "fields", [{"tools": "{"}, {"tools": "[1]"}, {"template_kwargs": "[]"}, {"messages": []}, {"url": "a"}]
)
def test_a_line_with_anything_else_is_refused(fields):
    chat = {"messages": [{"role": "assistant", "content": "a"}]}
    assert parse_document(json.dumps(chat).encode())
    assert parse_document(json.dumps(chat | fields).encode()) is None


@pytest.mark.parametrize("has_records", [False, True])
@pytest.mark.parametrize("has_validation", [False, True])
def test_small_data_keeps_its_documents_and_its_split(tmp_path, has_records, has_validation):
    (own := tmp_path / "own").mkdir()
    files = {"train.txt": prose(1, PART_CHARACTERS_MAX // 10), "b.txt": "a\n</s>\nb\n</s>\na\n"}
    if has_records:
        files["c.jsonl"] = json_lines({"question": f"{n % 30}?", "answer": "Yes"} for n in range(40))
    if has_validation:
        files["valid.txt"] = prose(2, 50)
    for name, text in files.items():
        (own / name).write_bytes(text.encode())

    def read(path):
        data = UserData("text", location(path), ReadReport())
        split = data.split(ReadReport())
        return (
            list(data.documents(ReadReport())),
            split.train.tolist(),
            split.held_out.tolist(),
            data.has_records,
        )

    assert read(write_records(tmp_path / "home", "text", own)) == read(own)


@pytest.fixture
def _large(monkeypatch):
    monkeypatch.setattr(shards, "TOKENIZED_WHOLE_BYTES_MAX", 0)
    monkeypatch.setattr(conversion, "BATCH_BYTES", 32 << 10)


def texts_with_oddities():
    records = [{"text": prose(n, 3), "url": "secret"} for n in range(2000)]
    records[500]["text"], records[900]["text"] = " ", "\ud800"
    records[1300] |= {"question": "Why?", "answer": "Because"}
    return json_lines(records) + '{"secret\n'


@pytest.mark.usefixtures("_large")
@pytest.mark.parametrize(
    ("source", "name", "content"),
    [("text", "a.txt", lambda: prose(1, 40_000) + "</s>\nEnd"), ("jsonl", "a.jsonl", texts_with_oddities)],
)
def test_large_data_keeps_its_documents(tmp_path, source, name, content):
    (own := tmp_path / name).write_bytes(content().encode())
    shared = write_records(tmp_path / "home", source, own)
    assert in_shards(source, shared, tmp_path / "a") == in_shards(source, own, tmp_path / "b")
    assert not any(b"secret" in file.read_bytes() for file in shared.iterdir())


@pytest.mark.usefixtures("_large")
def test_a_large_file_with_many_malformed_records_is_refused(tmp_path):
    (own := tmp_path / "a.jsonl").write_text(
        json_lines({"text": prose(n, 3)} for n in range(900)) + "{\n" * 200
    )
    with pytest.raises(DataError, match="200 examples of 1,100"):
        write_records(tmp_path / "home", "jsonl", own)

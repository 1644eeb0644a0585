"""Only the intended data is learned: more layouts are read, and the rest is left out with its cause."""

import json
import random

import pyarrow.parquet
import pytest

from gossamer.node.planning.data_files import inspect_data
from gossamer.training.data.batches.corpus import Corpus
from gossamer.training.data.documents import ChatMessage, Conversation, DataError, ToolCall
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.parsing.columns import Columns
from tests.training.both_readers import read_both_ways

USER, ASSISTANT = {"role": "user", "content": "Why?"}, {"role": "assistant", "content": "So."}
CHAT = {"messages": [USER, ASSISTANT]}
QUESTION, ANSWER = ChatMessage("user", "Why?"), ChatMessage("assistant", "So.")
PHOTO = random.Random(0).randbytes(50_000)


@pytest.fixture
def read(tmp_path):
    def inspect(*records, columns=None):
        (tmp_path / "a.jsonl").write_text("".join(json.dumps(record) + "\n" for record in records))
        read_both_ways(tmp_path / "a.jsonl", columns=columns or Columns.parse([]))
        return inspect_data(tmp_path / "a.jsonl", columns)

    return inspect


def parts(role, **values):
    return {"role": role, "content": [{"type": kind, "value": value} for kind, value in values.items()]}


@pytest.mark.parametrize(
    "answer",
    [
        {"box": 1, "room": "Küche"},
        ["a", "b"],
        [],
        [{"name": "Al", "role": "user"}],
        {"from": "Al", "text": "Hi"},
    ],
)
def test_structured_answers_are_learned_as_json(read, answer):
    text = json.dumps(answer, ensure_ascii=False)
    assert read({"instruction": "Why?", "output": answer}).sample[0].messages[1].content == text
    assert read({"prompt": "Why?", "completion": answer}).sample[0].completion == text


@pytest.mark.parametrize(
    ("record", "messages"),
    [
        ([USER, ASSISTANT], [QUESTION, ANSWER]),
        ({"data": [CHAT]}, [QUESTION, ANSWER]),
        ({"messages": [USER, {"role": "Chatbot", "content": "So."}]}, [QUESTION, ANSWER]),
        (
            {"messages": [USER, ASSISTANT | {"content": {"a": 1}}]},
            [QUESTION, ChatMessage("assistant", '{"a": 1}')],
        ),
        (
            {"messages": [USER, ASSISTANT | {"loss_weight": 0.0}, USER, ASSISTANT]},
            [QUESTION, ANSWER._replace(train=False), QUESTION, ANSWER],
        ),
        (
            {
                "messages": [
                    parts("user", text="Why?"),
                    parts("assistant", reasoning="Hm.", tool_call='{"name": "f"}'),
                    parts("tool", text="1"),
                ]
            },
            [
                QUESTION,
                ChatMessage("assistant", None, (ToolCall("f", "{}"),), "Hm."),
                ChatMessage("tool", "1"),
            ],
        ),
        (
            CHAT | {"systemInstruction": {"parts": [{"text": "Hm."}]}},
            [ChatMessage("system", "Hm."), QUESTION, ANSWER],
        ),
        (
            {"instruction": "Say.", "context": "Rain.", "question": "Why?", "answer": "So."},
            [ChatMessage("user", "Say.\n\nRain.\n\nWhy?"), ANSWER],
        ),
    ],
)
def test_layouts_are_read_completely(read, record, messages):
    summary = read(record, record)
    assert summary.sample == (Conversation(tuple(messages)),) * 2
    assert ";" not in summary.description


@pytest.mark.parametrize(
    "record",
    [
        CHAT | {"images": ["a.jpg"]},
        CHAT | {"audios": ["a.wav"]},
        {"question": "What?", "answer": "Red.", "Image URL": "a.jpg"},
        {"messages": [USER | {"images": ["a.jpg"]}, ASSISTANT]},
    ],
)
def test_records_about_media_are_left_out(read, record):
    summary = read(record, CHAT | {"images": []}, {"text": "News.", "image": "a.jpg"})
    assert len(summary.sample) == 2
    assert "1 example with an image, audio or a file (a.jsonl line 1)" in summary.description


def test_media_column_can_be_empty_or_ignored(read, tmp_path):
    records = [CHAT | {"images": ["a.jpg"]}, CHAT | {"images": []}]
    with pytest.raises(DataError, match="--columns ignore=images"):
        read(records[0])
    assert len(read(*records, columns=Columns.parse(["ignore=images"])).sample) == 2
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(records), tmp_path / "a.parquet")
    assert len(inspect_data(tmp_path / "a.parquet").sample) == 1


@pytest.mark.parametrize("role", ["human.", "usr", "uesr", "asistant", "assitant:", "sytem", "gtp"])
def test_mistyped_roles_are_left_out(read, role):
    summary = read(CHAT, {"messages": [USER | {"role": role}, ASSISTANT]})
    assert len(summary.sample) == 1
    assert "mistyped role (a.jsonl line 2)" in summary.description


@pytest.mark.parametrize("role", ["narrator", "user2", "kai"])
def test_other_roles_are_pointed_out(read, role):
    assert f'unknown role "{role}"' in read({"messages": [USER | {"role": role}, ASSISTANT]}).description


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("conversations.json", json.dumps([{"current_node": "a", "mapping": {}}])),
        ("result.json", json.dumps({"messages": [{"from": "Al", "text": "Hi"}]})),
        ("faq.csv", "Frage,Antwort\nWo?,Da.\n"),
        ("messages.html", "<p>Hi</p>"),
    ],
)
def test_folder_of_an_export_is_refused(tmp_path, name, content):
    (tmp_path / name).write_text(content)
    (tmp_path / "chat.html").write_text("<script></script>" * 100)
    (tmp_path / "style.css").write_text("p {}" * 100)
    (tmp_path / "photo.jpg").write_bytes(PHOTO)
    with pytest.raises(DataError) as caught:
        inspect_data(tmp_path)
    assert name in caught.value.what + caught.value.why


def test_markup_among_prose_is_left_out(tmp_path):
    (tmp_path / "notes.txt").write_text("".join(f"Line {n}.\n" for n in range(500)))
    (tmp_path / "user.json").write_text('{"email": "owner@example.org"}')
    corpus = Corpus.load("text", DataLocation(tmp_path))
    assert b"owner@" not in corpus.train.tobytes() + corpus.held_out.tobytes()
    assert "user.json" in corpus.summary


@pytest.mark.parametrize(
    ("text", "page"),
    [
        ("Kutu çat\u0131 kat\u0131nda.", "WINDOWS-1254"),
        ("Krabice je na půdě u dveří.", "WINDOWS-1250"),
        ("A doboz a tetőtérben van a fűtő mögött.", "WINDOWS-1250"),
        ("Dėžė yra palėpėje už durų.", "WINDOWS-1257"),
        ("Müller and Muñoz met Søren at the café.", "WINDOWS-1252"),
        ("Die Tür ist größer.", "MACINTOSH"),
        ("Le café est fermé.", "MACINTOSH"),
    ],
)
def test_code_pages_are_refused_by_name(tmp_path, text, page):
    (tmp_path / "a.csv").write_bytes(f"text\n{text}\n".encode(page))
    with pytest.raises(DataError, match=r"a\.csv: line 2 is not UTF-8"):
        inspect_data(tmp_path)

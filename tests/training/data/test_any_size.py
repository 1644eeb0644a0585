"""Files mean the same whether they are read whole or in shards, and an intact file is never called broken."""

import json
import re

import pyarrow
import pyarrow.parquet
import pytest

from gossamer.node.planning.data_files import inspect_data
from gossamer.training.data.documents import DataError
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.parsing.columns import Columns
from gossamer.training.data.shards import review
from gossamer.training.data.shards.documents import is_sharded
from tests.training.both_readers import read_both_ways
from tests.training.sharded_data import Member, encoded, shrink_shards

ROWS = [{"question": f"Where is box <{n}>?", "answer": "In the attic."} for n in range(400)]
PAIR = {"prompt": "Why?", "chosen": "So.", "rejected": "No."}
ASKED, ANSWERED = {"role": "user", "content": "Why?"}, {"role": "assistant", "content": "So."}


def lines(rows):
    return "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in rows)


def table(rows):
    return "question,answer\n" + "".join(f"{row['question']},{row['answer']}\n" for row in rows)


@pytest.fixture
def write(tmp_path, monkeypatch):
    shrink_shards(monkeypatch)
    (folder := tmp_path / "data").mkdir()

    def write_files(files):
        for name, content in files.items():
            (folder / name).write_bytes(content.encode() if isinstance(content, str) else content)
        return folder

    return write_files


READABLE = {
    "pages": {f"{n}.json": lines([{"data": ROWS[n : n + 50]}]) for n in range(0, 400, 50)},
    "one page": {"a.jsonl": lines(ROWS[20:]), "b.json": lines([{"data": ROWS[:20]}])},
    "wrapped messages": {"a.jsonl": lines({"data": [ASKED, ANSWERED]} for _ in ROWS)},
    "open wrapper": {"a.json": '{"data": [\n' + ",\n".join(map(json.dumps, ROWS)) + "\n]}"},
    "next to preferences": {"a.jsonl": lines(ROWS), "b.jsonl": lines([PAIR] * 1000)},
    "next to unknown keys": {"a.jsonl": lines(ROWS), "b.jsonl": lines([{"frage": "a" * 99}] * 500)},
    "a few bad rows": {"a.csv": table(ROWS) + "a,b,c\n" * 5},
}
REFUSED = {
    "example 100 is not JSON": {"a.json": json.dumps(ROWS, indent=1).replace("<99>", '12"')},
    "400 examples of 800": {"a.csv": table(ROWS) + "a,b,c\n" * 400},
    "is not UTF-8 text": {
        "a.jsonl": lines(ROWS * 3 + [{"text": "Коробка лежит на чердаке."}] * 900).encode("cp1251")
    },
    "line 2 is not UTF-8": {
        "a.csv": table([{"question": "箱子在哪里", "answer": "在阁楼上"}] * 900).encode("gbk")
    },
}


@pytest.mark.parametrize("case", READABLE)
def test_all_records_are_read(write, case):
    assert read_both_ways(write(READABLE[case]))[0].total() == len(ROWS)


@pytest.mark.parametrize("problem", REFUSED)
def test_a_refusal_holds_at_any_size_and_from_the_cache(write, tmp_path, monkeypatch, problem):
    folder = write(REFUSED[problem])
    assert problem in read_both_ways(folder)
    monkeypatch.setattr(review, "REREAD_BYTES_MAX", 0)
    for _ in range(2):
        with pytest.raises(DataError, match=problem):
            Member(tmp_path / "home", folder)


def test_rows_that_unpacking_drops_are_in_the_status_after_a_restart(write, tmp_path):
    folder = write({"a.csv": table(ROWS * 2) + "a,b,c\n" * 5})
    for _ in range(2):
        assert "5 malformed examples (a.csv line 802" in Member(tmp_path / "home", folder).reader.left_out()


@pytest.mark.parametrize("count", [3, 4, 5])
def test_long_rows_may_leave_the_first_shard_empty(write, tmp_path, count):
    rows = [{"text": f"<{n}>", "scan": str(n) * 9000} for n in range(count)]
    pyarrow.parquet.write_table(
        pyarrow.Table.from_pylist(rows), path := write({}) / "a.parquet", compression="none"
    )
    member = Member(tmp_path / "home", path)
    assert member.held_out | set(member.finish_epoch()) == set(range(count))


def test_unused_files_do_not_make_data_large(write):
    folder = write({"a.jsonl": encoded(range(91)), "b.pdf": b"%PDF-" * 9000})
    assert not is_sharded("jsonl", DataLocation(folder, may_shard=True))
    assert is_sharded("jsonl", DataLocation(write({"c.jsonl": encoded(range(900))}), may_shard=True))


TELEGRAM = {"name": "Bo", "type": "personal_chat", "id": 1, "messages": [{"from": "Bo", "text": "Hi"}]}
INTACT = {
    "result.json": (json.dumps(TELEGRAM, indent=1), "Telegram.*chat_export.py"),
    "general.json": (
        json.dumps({"guild": {}, "channel": {}, "messages": [{"content": "Hi"}]}),
        "Discord.*chat_export.py",
    ),
    "general.csv": ("AuthorID,Author,Date,Content\n1,Bo,2024,Hi\n", "Discord.*as JSON"),
    "conversations.json": (json.dumps([{"mapping": {}, "current_node": "a"}]), "ChatGPT.*convert"),
    "book.epub": (b"PK\3\4" + bytes(99), "pandoc"),
    "paper.pdf": (b"%PDF-1.7", "pdftotext"),
    "long.jsonl.zst": (b"\x28\xb5\x2f\xfd\x00\xa8\x11\x00\x00{}", "zstd -d --long=31"),
    "long.txt.zst": (b"\x28\xb5\x2f\xfd\x00\xa8\x11\x00\x00Hi", "zstd -d --long=31"),
}


@pytest.mark.parametrize("name", INTACT)
def test_an_intact_file_is_named_for_what_it_is(write, name):
    content, advice = INTACT[name]
    with pytest.raises(DataError) as caught:
        inspect_data(write({name: content}) / name)
    text = f"{caught.value.what} {caught.value.why} {caught.value.fix}"
    assert re.search(advice, text)
    assert not re.search("repair|damaged", text)


@pytest.mark.parametrize("stamp", ["1/31/24, 9:05\u202fPM -", "[31.01.24, 21:05:33]"])
def test_a_whatsapp_export_is_pointed_out(write, stamp):
    assert "WhatsApp" in inspect_data(write({"chat.txt": f"{stamp} Bo: Hi\n" * 5})).description


@pytest.mark.parametrize("prompt", ["Why?", [ASKED]])
@pytest.mark.parametrize("chosen", [[ANSWERED], [ASKED, ANSWERED], json.dumps([ASKED, ANSWERED])])
def test_a_chosen_conversation_asks_its_question_once(write, prompt, chosen):
    folder = write({"a.jsonl": lines([PAIR | {"prompt": prompt, "chosen": chosen}])})
    (chat,) = read_both_ways(folder, columns=Columns.parse(["question=prompt", "answer=chosen"]))[0]
    assert [message.content for message in chat.messages] == ["Why?", "So."]


def test_the_advice_for_compared_transcripts_works(write):
    folder = write({"a.jsonl": lines([{"chosen": "\n\nHuman: Why?\n\nAssistant: So.", "rejected": "No."}])})
    advice = read_both_ways(folder).rpartition("--columns ")[2]
    assert read_both_ways(folder, columns=Columns.parse([advice]))[0].total() == 1

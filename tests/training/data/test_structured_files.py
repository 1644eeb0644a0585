"""Every file format yields the same documents, and errors name the file and line."""

import csv
import gzip
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pyarrow
import pyarrow.parquet
import pytest

import gossamer.training.data.parsing.structured_files
from gossamer.node.planning.data_files import inspect_data
from gossamer.training.data.documents import ChatMessage, Completion, Conversation, DataError, Document, Text
from gossamer.training.data.files.text_files import find_files
from gossamer.training.data.parsing.structured_files import StructuredFiles
from gossamer.training.data.read_report import ReadReport
from tests.training.both_readers import read_both_ways

TEXTS = [f'Grüße, Nr. {number}: "so"; und\nnoch\teine Zeile' for number in range(40)]
ROWS = [{"id": number, "text": text, "note": None} for number, text in enumerate(TEXTS)]
Write = Callable[[Path], None]


def read(path: Path) -> tuple[list[Document], ReadReport]:
    read_both_ways(path)
    report = ReadReport()
    files = StructuredFiles(path, find_files(path, None, report))
    documents = list(files.documents(report))
    assert list(files.documents(ReadReport())) == documents
    return documents, report


def lines(rows: list[Any], **how: Any) -> str:
    return "".join(json.dumps(row, **how) + "\n" for row in rows)


def refusal(path: Path) -> str:
    with pytest.raises(DataError) as caught:
        read(path)
    assert caught.value.why
    assert caught.value.fix
    return caught.value.what


def spreadsheet(encoding: str, delimiter: str, title: bool = False) -> Write:
    def write(path: Path) -> None:
        with path.open("w", encoding=encoding, newline="") as file:
            writer = csv.writer(file, delimiter=delimiter)
            if title:
                writer.writerows([["My export", "", ""], []])
            writer.writerow(["Id", " Text ", "Note"])
            writer.writerows([*row.values()] for row in ROWS)
            writer.writerow(["", "", ""])

    return write


def packed(write: Write) -> Write:
    def pack(path: Path) -> None:
        write(path)
        path.write_bytes(gzip.compress(path.read_bytes()))

    return pack


def parquet(path: Path) -> None:
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(ROWS), path, row_group_size=7)


def zstandard(path: Path) -> None:
    with pyarrow.output_stream(str(path), compression="zstd") as stream:
        stream.write(lines(ROWS).encode())


LINES = ['"Come here, all of you.', 'I said now."', '"Hello there," she said.', 'He said "no"', "Nothing."]


def test_quotation_marks_in_unquoted_tsv_are_text(tmp_path: Path) -> None:
    """Online spreadsheets export TSV this way."""
    file = tmp_path / "a.tsv"
    for head, start in (("page\ttext", "7\t"), ("text", "")):
        file.write_text("\n".join([head, *(start + line for line in LINES)]) + "\n")
        assert read(file)[0] == [Text(line) for line in LINES]


def test_single_column_tsv_may_contain_commas_and_newlines(tmp_path: Path) -> None:
    (tmp_path / "a.tsv").write_text('text\nOne, two\n"Three\nfour"\n')
    assert read(tmp_path / "a.tsv")[0] == [Text("One, two"), Text("Three\nfour")]


@pytest.mark.parametrize(
    ("name", "write"),
    [
        ("a.jsonl", lambda path: path.write_text(lines(ROWS))),
        ("a.jsonl.txt", lambda path: path.write_text(lines(ROWS))),
        ("blank.jsonl", lambda path: path.write_text("\n" + lines(ROWS).replace("\n", "\n\n"))),
        (
            "bom.jsonl",
            lambda path: path.write_text(lines(ROWS, ensure_ascii=False), "utf-8-sig", newline="\r\n"),
        ),
        ("utf16.ndjson", lambda path: path.write_text(lines(ROWS, ensure_ascii=False), "utf-16")),
        ("list.json", lambda path: path.write_text(json.dumps(ROWS))),
        ("pretty.json", lambda path: path.write_text(json.dumps(ROWS, indent=2, ensure_ascii=False))),
        ("lines.json", lambda path: path.write_text(lines(ROWS))),
        ("objects.json", lambda path: path.write_text(lines(ROWS, indent=1))),
        ("a.csv", spreadsheet("utf-8", ",")),
        ("excel.csv", spreadsheet("utf-8-sig", ";", title=True)),
        ("semicolons.csv", spreadsheet("utf-8", ";")),
        ("unicode.csv", spreadsheet("utf-16", "\t")),
        ("a.tsv", spreadsheet("utf-8", "\t")),
        ("a.parquet", parquet),
        ("a.parquet.gz", packed(parquet)),
        ("A.CSV.GZ", packed(spreadsheet("utf-8", ","))),
        ("a.jsonl.zst", zstandard),
    ],
)
def test_every_format_gives_the_same_documents(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, write: Write
) -> None:
    monkeypatch.setattr(gossamer.training.data.parsing.structured_files, "BLOCK", 100)
    write(tmp_path / name)
    documents, report = read(tmp_path / name)
    assert documents == [Text(text) for text in TEXTS]
    assert (report.files, report.documents, report.skipped) == (1, 40, "")


@pytest.mark.parametrize(("name", "delimiter"), [("a.tsv", "\t"), ("a.csv", ";")])
def test_data_rows_are_not_mistaken_for_a_header(tmp_path: Path, name: str, delimiter: str) -> None:
    long = "word " * 40_000
    rows = [
        ("prompt", "completion"),
        ("What do people type into?", "images, text, and forms"),
        ("More?", long),
    ]
    (tmp_path / name).write_text("".join(f"{delimiter.join(row)}\n" for row in rows))
    documents, _ = read(tmp_path / name)
    assert documents == [Completion(*row) for row in rows[1:]]


def test_example_is_a_conversation_a_completion_or_a_text(tmp_path: Path) -> None:
    asked, answered = {"role": "user", "content": "Why?"}, {"role": "assistant", "content": "So."}
    parts = {"role": "User", "content": [{"type": "text", "text": "Wh"}, {"type": "text", "text": "y?"}]}
    talk = Conversation((ChatMessage("user", "Why?"), ChatMessage("assistant", "So.")))
    cases: list[tuple[dict[str, Any], Document]] = [
        ({"messages": [asked, answered], "text": "the same, written out"}, talk),
        ({"messages": [{"role": "system", "content": None}, parts, answered], "prompt": "p"}, talk),
        ({"messages": json.dumps([asked, answered])}, talk),
        ({"prompt": [asked], "completion": [answered]}, talk),
        ({"prompt": "Why?", "completion": [answered]}, talk),
        ({"prompt": "Why? ", "completion": "So.", "text": None}, Completion("Why? ", "So.")),
        (
            {"text": "half of \ud83d a pair", "messages": None},
            Text("half of \N{REPLACEMENT CHARACTER} a pair"),
        ),
    ]
    file = tmp_path / "a.jsonl"
    file.write_text(lines([example for example, _ in cases]))
    assert read(file)[0] == [document for _, document in cases]
    messages = [{"messages": [asked, answered]}, {"messages": [parts | {"content": "Why?"}, answered]}]
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(messages), tmp_path / "a.parquet")
    assert read(tmp_path / "a.parquet")[0] == [talk, talk]


def test_a_few_malformed_examples_are_skipped_and_reported(tmp_path: Path) -> None:
    file = tmp_path / "a.jsonl"
    tool = {"messages": [{"role": "user", "content": "?"}, {"role": "assistant", "content": None}]}
    file.write_text(lines(ROWS) + '{"text": "torn\n{"text": " "}\n' + lines([tool]))
    documents, report = read(file)
    assert len(documents) == 40
    assert (
        report.skipped
        == "2 malformed examples (a.jsonl line 41, a.jsonl line 43), 1 empty example (a.jsonl line 42)"
    )


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("a.jsonl", '{"frage": "a", "antwort": "b"}\n' * 9, "the keys frage, antwort"),
        ("a.csv", "My sheet\nFrage;Antwort\na;b\n", "its header would have the keys Frage, Antwort"),
        (
            "a.jsonl",
            lines(ROWS[:4]) + "{'text': 1}\n",
            "1 example of 5 in a.jsonl cannot be used, line 5: not JSON",
        ),
        ("a.jsonl", '{"text": 5}\n', "line 1: its text is a number"),
        ("a.jsonl", "[1, 2]\n", "example 1: a number"),
        ("a.jsonl", '{"messages": [{"content": "a"}]}\n', "message 1 has no role"),
        ("a.jsonl", '{"messages": [{"role": "user", "content": "a"}]}\n', "no assistant message"),
        ("a.jsonl", '{"prompt": "a", "completion": {"messages": []}}\n', "not an object"),
        ("a.jsonl", "{" + '"a":{' * 100_000, "nested too deeply"),
        ("a.json", json.dumps(ROWS)[:-9], "a.json: example 40 is not JSON"),
        ("a.csv", "id,prompt,completion\n1,,b\n", "line 2: its prompt is empty"),
        (
            "a.csv",
            'text,n\na,1\n"b\nc,2\n',
            "line 3 is never closed",
        ),
        ("a.csv", "text\na, b\n", "line 2: it has 2 columns but the header has 1"),
        ("a.csv", "id,text\n", "a.csv is empty"),
        ("a.parquet", "PAR1", "a.parquet is not a Parquet"),
        ("a.txt", "text", "a.txt is not a .jsonl"),
        ("a.json", "", "1 empty file (a.json)"),
    ],
)
def test_malformed_file_is_rejected_with_the_reason(
    tmp_path: Path, name: str, text: str, expected: str
) -> None:
    (tmp_path / name).write_text(text)
    assert expected in refusal(tmp_path / name)


def test_parquet_error_lists_the_columns_found(tmp_path: Path) -> None:
    pyarrow.parquet.write_table(
        pyarrow.Table.from_pylist([{"frage": "a", "antwort": "b"}]), tmp_path / "a.parquet"
    )
    assert "a.parquet has the keys frage, antwort" in refusal(tmp_path / "a.parquet")


def test_other_files_in_a_folder_are_skipped_and_reported(tmp_path: Path) -> None:
    (tmp_path / "train.jsonl").write_text(lines(ROWS[:20]))
    (tmp_path / "more.csv").write_text("text\nanother\n")
    (tmp_path / "README.md").write_text("# Data")
    (tmp_path / "dataset_info.json").write_text(json.dumps({"features": {}}, indent=1))
    documents, report = read(tmp_path)
    assert len(documents) == 21
    assert report.files == 2
    assert "2 files without examples (README.md, dataset_info.json)" in report.skipped


def test_unterminated_example_is_not_read_into_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gossamer.training.data.parsing.structured_files, "EXAMPLE_CHARACTERS_MAX", 1000)
    monkeypatch.setattr(gossamer.training.data.parsing.structured_files, "BLOCK", 100)
    for name, text, expected in [
        ("a.jsonl", '{"text": "' + "a" * 2000, "line 1 is longer than 1,000 characters"),
        ("a.json", '[{"text": "' + "a" * 2000, "example 1 is longer than 1,000 characters"),
        ("a.csv", 'text\n"' + "a" * 2000, "in line 2 is never closed"),
    ]:
        (tmp_path / name).write_text(text)
        with pytest.raises(DataError, match=expected):
            inspect_data(tmp_path / name)

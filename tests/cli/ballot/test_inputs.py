"""The questions and the page's words, as people save them."""

import json

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from gossamer.cli.ballot.inputs import read_questions
from gossamer.cli.ballot.page import resource, untranslated, words_of
from gossamer.common.errors import GossamerError
from gossamer.training.data.parsing.columns import Columns
from gossamer.training.data.read_report import ReadReport

QUESTIONS = ["¿Qué es la vida?", 'Di "hola", por favor.', "2. Weltkrieg: wann?"]
ONE, TWO, THREE = QUESTIONS
QUOTED = '"Di ""hola"", por favor."'


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("q.txt", f"\ufeff{ONE}\r\n\r\n {TWO} \r\n{THREE}\r\n{ONE.upper()}"),
        ("q.txt", f"1. {ONE}\n2) {TWO}\n3. {THREE}\n"),
        ("q.txt", f"Questions\n```\n{ONE.replace(' ', '\xa0')}\n{TWO}\n{THREE}\n```"),
        ("q.txt", f"1.\t{ONE}\r\n2.\t{TWO}\r\n3.\t{THREE}\r\n"),
        ("q.txt", f"Mis preguntas\n\n\uf0b7\t{ONE}\n•\t{TWO}\n- {THREE}"),
        ("q.csv", f"{ONE}\n{QUOTED}\n{THREE}\n"),
        ("q.csv", f"question\n{ONE}\n{QUOTED}\n{THREE}\n"),
        ("q.csv", f"Our list;\n;\nid;Question\n1;{ONE}\n2;{QUOTED}\n;\n3;{THREE}\n4;\n"),
        ("q.tsv", f"prompt\ttopic\n{ONE}\ta\n{TWO}\tb\n{THREE}\tc\n"),
        (
            "q.json",
            f'[{{"question": "{ONE}"}}, {{"question": "{TWO.replace('"', r"\"")}"}}, {{"prompt": "{THREE}"}}]',
        ),
    ],
)
def test_lists_and_tables_give_the_same_questions(tmp_path, name, text):
    (tmp_path / name).write_bytes(text.encode())
    assert read_questions(tmp_path / name, ReadReport()) == QUESTIONS


@pytest.mark.parametrize(
    ("name", "data", "cause"),
    [
        ("q.txt", b"\n", "0 questions"),
        ("q.txt", "\n".join(map(str, range(301))).encode(), "301 questions"),
        ("q.txt", ONE.encode("cp1252"), "not UTF-8"),
        ("q.docx", b"PK\3\4", "document"),
        ("q.csv", b"id,pregunta\n1,Hola?\n2,Bien?\n", "several columns"),
        ("q.txt", b"?" * (2 << 20), "larger than"),
    ],
    ids=range(6),
)
def test_other_files_are_refused_with_the_cause(tmp_path, name, data, cause):
    (tmp_path / name).write_bytes(data)
    with pytest.raises(GossamerError) as error:
        read_questions(tmp_path / name, ReadReport())
    assert cause in error.value.why


@pytest.mark.parametrize("suffix", [".jsonl", ".csv", ".parquet"])
def test_records_keep_their_input_and_name_the_unused_fields(tmp_path, suffix):
    record, file = {"instruction": "Translate.", "input": "Da iawn", "topic": "x"}, tmp_path / f"q{suffix}"
    if suffix == ".parquet":
        pq.write_table(pa.Table.from_pylist([record]), file)
    else:
        file.write_text(
            json.dumps(record) if "json" in suffix else f"{','.join(record)}\n{','.join(record.values())}"
        )
    assert read_questions(file, report := ReadReport()) == ["Translate.\n\nDa iawn"]
    assert list(report.remarks()) == ["ignored fields: topic (1 record)"]


def test_the_export_of_a_form_needs_the_name_of_its_column(tmp_path):
    (file := tmp_path / "form.csv").write_text(
        f"Marca temporal,¿Qué preguntarías?\n9/1/2027,{QUOTED}\n", "utf-8"
    )
    with pytest.raises(GossamerError) as error:
        read_questions(file, ReadReport())
    assert ("¿Qué preguntarías?" in error.value.why, "--columns" in error.value.fix) == (True, True)
    assert read_questions(file, ReadReport(), Columns.parse(["question=¿Qué preguntarías?"])) == [TWO]


def test_greek_keeps_its_question_mark(tmp_path):
    (file := tmp_path / "q.csv").write_text('Τι είναι το Python;\n"Πού είσαι;";;\n', "utf-8")
    assert read_questions(file, ReadReport()) == ["Τι είναι το Python;", "Πού είσαι;"]


def test_the_words_may_have_direction_marks_and_those_that_are_missing_are_named():
    words = words_of("\u200f# تعليق\n\u200fdirection\u200e = \u202bRTL\u202c\nnext\u200f = التالي")
    assert (words["direction"], words["next"]) == ("rtl", "التالي")
    assert {"back", "next", "contact"}.intersection(untranslated(words)) == {"back"}


def test_a_translation_replaces_only_its_words():
    assert words_of(resource("words.txt")) == words_of()
    assert words_of("Next = 1 = 2\nback =") == words_of() | {"next": "1 = 2"}
    for wrong in ("siguiente = Next", "direction = left"):
        with pytest.raises(GossamerError, match="line 2"):
            words_of(f"\n{wrong}")

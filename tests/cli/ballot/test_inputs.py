"""The questions and the page's words, as people save them."""

import pytest

from gossamer.cli.ballot.inputs import read_questions
from gossamer.cli.ballot.page import resource, words_of
from gossamer.common.errors import GossamerError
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


def test_a_translation_replaces_only_its_words():
    assert words_of(resource("words.txt")) == words_of()
    assert words_of("Next = 1 = 2\nback =") == words_of() | {"next": "1 = 2"}
    for wrong in ("siguiente = Next", "direction = left"):
        with pytest.raises(GossamerError, match="line 2"):
            words_of(f"\n{wrong}")

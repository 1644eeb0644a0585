"""A table of sentence pairs is understood or refused."""

import contextlib
import gzip
import json
import random
import unicodedata

import pyarrow
import pyarrow.parquet
import pytest

from gossamer.training.data.documents import DataError, Text
from gossamer.training.data.evaluation.pair_columns import PairColumns
from gossamer.training.data.evaluation.pairs import pairs_to_bytes, read_pairs, stored_pairs
from gossamer.training.data.evaluation.sample import training_documents
from gossamer.training.data.evaluation.variants import are_variants
from gossamer.training.data.loading.location import DataLocation

PAIRS = [("Mae hi, yn wir.", "Maen hi, yn wir."), ('"Ŵy" yw e.', '"Ŵy" ydyn e.')]
(R1, W1), (R2, W2) = PAIRS
Q2, V2 = (f'"{each.replace(chr(34), 2 * chr(34))}"' for each in PAIRS[1])
RECORDS = [{"id": 1, "sentence_bad": wrong, "sentence_good": right} for right, wrong in PAIRS]
REVERSED = f"{W1}\t{R1}\n{W2}\t{R2}\n"
TABLES = {
    "multiblimp.tsv": f"\tsen\tverb\twrong_sen\n0\t{R1}\tMae\t{W1}\n1\t{Q2}\tyw\t{V2}\n",
    "typed.tsv": f"{R1}\t{W1}\r\n\r\n{R2} \t{W2}\r\n",
    "reversed.tsv": f"Wrong\tRight\n{REVERSED}",
    "teacher.tsv": f"Incorrect sentence\tCorrect sentence\n{REVERSED}",
    "starred.tsv": f"right\twrong\n{R1}\t*{W1}\n{R2}\t?* {W2}\n",
    "labelled.tsv": f"True\t{R1}\nFalse\t{W1}\nFALSE\t{W2}\nTRUE\t{R2}\n",
    "judged.csv": f"{W1};wrong\n{R1};right\n{Q2};right\n{V2};wrong\n",
    "blank.tsv": f"right\twrong\n{R1}\t{W1}\n  \n{Q2}\t{V2}\n",
    "curled.tsv": f"right\twrong\n{R1}\t{W1}\n{R2}\t“Ŵy” ydyn e.\n",
    "decomposed.tsv": unicodedata.normalize("NFD", f"bad\tgood\n{REVERSED}"),
    "commas.csv": f'\ufeffright,wrong\n"{R1}","{W1}"\n{Q2},{V2}\n',
    "semicolons.csv": f"{R1};{W1}\n{Q2};{V2}\n",
    "blimp.jsonl": "".join(json.dumps(record) + "\n" for record in RECORDS),
}


@pytest.fixture
def read(tmp_path):
    def run(text, name="a.tsv", columns=None):
        (tmp_path / name).write_bytes(text.encode())
        return read_pairs(tmp_path / name, columns and PairColumns.parse(columns))

    return run


@pytest.mark.parametrize("name", TABLES)
def test_tables_give_their_pairs(read, name):
    table = read(TABLES[name], name)
    assert table == (PAIRS, [])
    assert f'"{R1}" is right and "{W1}" is wrong' in table.first_text


def test_title_rows_are_named_and_do_not_hide_the_header(read):
    pairs, (remark,) = read(f"Treigladau;\n\nWrong sentence;Right sentence\n{W1};{R1}\n{V2};{Q2}\n", "a.csv")
    assert (pairs, "a.csv line 1" in remark) == (PAIRS, True)


def test_a_pair_counts_once_in_any_format(tmp_path):
    (tmp_path / "a.tsv").write_bytes(TABLES["typed.tsv"].encode("utf-16"))
    (tmp_path / "b.csv.gz").write_bytes(gzip.compress(TABLES["commas.csv"].encode()))
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(RECORDS), tmp_path / "c.parquet")
    (tmp_path / "d.jsonl").write_text(json.dumps({"Right": "“Ŵy”  yw e.", "Wrong": "*“Ŵy” ydyn e."}))
    pairs, (remark,) = read_pairs(tmp_path)
    assert (pairs, "counted once" in remark) == (PAIRS, True)
    (tmp_path / "stored").write_bytes(pairs_to_bytes([*PAIRS, *PAIRS, (R1, f"*{W1}")]))
    assert stored_pairs(tmp_path / "stored") == PAIRS


def test_signs_that_both_sentences_have_are_text_and_pairs_may_test_the_spelling(read):
    pairs = [("2 * 3 is six.", "2 * 3 are six."), ("It's red.", "Its red."), ("It's red.", "it's red.")]
    table = "".join(f"{right}\t{wrong}\n" for right, wrong in [*pairs, ("Y gath.", "Y *cath.")])
    assert read(table).pairs == [*pairs, ("Y gath.", "Y cath.")]


@pytest.mark.parametrize(
    "row", ["Same.,Same.", "Alone.,", "A,b,c", "Total,2", "A b.,A c.\0", "*Y cath.,Y gath.", '"A"b,c']
)
def test_a_row_that_is_no_pair_is_named(read, row):
    pairs, (remark,) = read(f"right,wrong\nA b.,A c.\n{row}\n", "a.csv")
    assert (pairs, "left out" in remark, "a.csv line 3" in remark) == ([("A b.", "A c.")], True, True)


@pytest.mark.parametrize(
    ("name", "text", "columns"),
    [
        ("a.tsv", f"anghywir\tcywir\n{REVERSED}", "right=Cywir,wrong=anghywir"),
        (
            "a.tsv",
            f"Brawddeg anghywir\tBrawddeg gywir\n{REVERSED}",
            "wrong=brawddeg anghywir,right=brawddeg gywir",
        ),
        ("a.tsv", f"1\t{W1}\t{R1}\n2\t{W2}\t{R2}\n", "right=3,wrong=2"),
        ("a.tsv", f"*{W1}\t{R1}\n*{W2}\t{R2}\n", "right=2,wrong=1"),
        ("a.jsonl", "".join(json.dumps({"a": w, "b": r}) + "\n" for r, w in PAIRS), "right=b,wrong=a"),
    ],
)
def test_uncertain_columns_are_refused_until_the_option_settles_them(read, name, text, columns):
    with pytest.raises(DataError) as refused:
        read(text, name)
    assert "--pair-columns" in refused.value.fix
    assert read(text, name, columns).pairs == PAIRS


def test_a_header_above_numbered_columns_is_no_pair(read):
    assert read(f"Brawddeg anghywir\tBrawddeg gywir\n{REVERSED}", columns="right=2,wrong=1").pairs == PAIRS


@pytest.mark.parametrize(
    ("name", "text", "why"),
    [
        ("a.tsv", "one\ttwo\tthree\nA b.\tA c.\tx\n", "one, two, three"),
        ("a.tsv", "right\twrong\twrong\nA b.\tA c.\tA d.\n", "right, wrong, wrong"),
        ("a.tsv", "1\tDie Kisten stehen.\n0\tDie Kisten steht.\n", "columns"),
        ("a.tsv", "True\tDie Kisten stehen.\nTrue\tDie Kiste steht.\n", "missing"),
        ("a.tsv", "sentence\tincorrect\nDie Kisten stehen.\tFalse\n", "not variants"),
        ("a.tsv", "right\twrong\n*A b.\tA c.\n", "asterisk"),
        ("a.txt", "A b.\tA c.\n", ".tsv"),
        ("a.csv", "right,wrong\n", "no row"),
        ("a.jsonl", "[1]\n", "object"),
        ("a.jsonl", '{"right": "A b\\ud800.", "wrong": "A c\\ud800."}\n', "not valid"),
        ("a.parquet", "right,wrong\n", "Parquet"),
    ],
)
def test_an_unusable_table_is_refused_with_the_expected_form(read, name, text, why):
    with pytest.raises(DataError) as refused:
        read(text, name)
    assert why in refused.value.why
    assert "right and wrong" in refused.value.fix


@pytest.mark.parametrize("text", ["right=a", "right=a,wrong=A", "good=a,bad=b", "right=,wrong=b"])
def test_the_option_needs_two_columns(text):
    with pytest.raises(ValueError, match="column"):
        PairColumns.parse(text)


@pytest.mark.parametrize(
    ("one", "other", "expected"),
    [
        ("I am.", "I is.", True),
        ("Heute gehe ich nach Hause.", "Nach Hause heute ich gehe.", True),
        ("Las casas blancas son bonitas.", "Los casas blancos es bonito.", True),
        ("我吃饭了", "饭吃我了", True),
        ("Mae'r gath yn cysgu.", "The cat is asleep.", False),
        ("The train leaves at noon.", "She bought three apples.", False),
        ("12", "13", False),
    ],
)
def test_variants_of_one_sentence_are_told_from_other_cells(one, other, expected):
    assert are_variants(one, other) == expected


def test_damaged_tables_give_valid_pairs_or_an_error(tmp_path):
    rng = random.Random(0)
    for name, text in [*TABLES.items(), ("stored", pairs_to_bytes(PAIRS).decode())] * 40:
        data = bytearray(text.encode())
        for _ in range(rng.randint(1, 4)):
            at = rng.randrange(len(data))
            data[at : at + rng.randint(0, 5)] = rng.choice(
                [b'"', b"\t", b"\n", b",", b"\0", b"\xff", b"\r", b" "]
            )
        (file := tmp_path / name).write_bytes(data)
        with contextlib.suppress(DataError):
            pairs = stored_pairs(file) if name == "stored" else read_pairs(file).pairs
            assert all(isinstance(right + wrong, str) for right, wrong in pairs)


@pytest.mark.parametrize("name", TABLES)
def test_a_table_among_the_texts_is_not_trained(tmp_path, name):
    (tmp_path / name).write_bytes(TABLES[name].encode())
    (tmp_path / "book.txt").write_text("A book.")
    assert list(training_documents("text", DataLocation(tmp_path))) == [Text("A book.")]

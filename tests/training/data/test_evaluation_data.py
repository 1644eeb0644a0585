"""Reading what models are only scored on: sentence pairs, and a sample of any data."""

import contextlib
import gzip
import json
import random

import pyarrow
import pyarrow.parquet
import pytest

from gossamer.training.data.documents import DataError, Text, document_bytes
from gossamer.training.data.evaluation.occurrences import occurring
from gossamer.training.data.evaluation.pairs import pairs_to_bytes, read_pairs, stored_pairs
from gossamer.training.data.evaluation.sample import sample_documents, training_documents
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.read_report import ReadReport

PAIRS = [("Mae hi, yn wir.", "Maen hi, yn wir."), ('"Ŵy" yw e.', '"Ŵy" ydyn e.')]
(R1, W1), (R2, W2) = PAIRS
Q2, V2 = (f'"{each.replace(chr(34), 2 * chr(34))}"' for each in PAIRS[1])
RECORDS = [{"id": 1, "sentence_bad": wrong, "sentence_good": right} for right, wrong in PAIRS]
TABLES = {
    "multiblimp.tsv": f"\tsen\tverb\twrong_sen\n0\t{R1}\tMae\t{W1}\n1\t{Q2}\tyw\t{V2}\n",
    "typed.tsv": f"{R1}\t{W1}\r\n\r\n{R2} \t{W2}\r\n",
    "reversed.tsv": f"Wrong\tRight\n{W1}\t{R1}\n{W2}\t{R2}\n",
    "own-header.tsv": f"cywir\tanghywir\n{R1}\t{W1}\n{R2}\t{W2}\n",
    "commas.csv": f'\ufeffright,wrong\n"{R1}","{W1}"\n{Q2},{V2}\n',
    "semicolons.csv": f"{R1};{W1}\n{Q2};{V2}\n",
    "blimp.jsonl": "".join(json.dumps(record) + "\n" for record in RECORDS),
}


@pytest.mark.parametrize("name", TABLES)
def test_tables_give_their_pairs(tmp_path, name):
    (tmp_path / name).write_bytes(TABLES[name].encode())
    pairs, remarks = read_pairs(tmp_path / name)
    assert pairs == PAIRS
    assert bool(remarks) == (name == "own-header.tsv")


def test_a_folder_may_hold_other_encodings_and_formats(tmp_path):
    (tmp_path / "a.tsv").write_bytes(TABLES["typed.tsv"].encode("utf-16"))
    (tmp_path / "b.csv.gz").write_bytes(gzip.compress(TABLES["commas.csv"].encode()))
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(RECORDS), tmp_path / "c.parquet")
    assert read_pairs(tmp_path).pairs == 3 * PAIRS


def test_rows_without_two_different_sentences_are_named(tmp_path):
    (file := tmp_path / "a.csv").write_text("right,wrong\nA b.,A c.\nSame.,Same.\nAlone.,\nA,b,c\n")
    pairs, (remark,) = read_pairs(file)
    assert pairs == [("A b.", "A c.")]
    assert "a.csv pair 2" in remark


@pytest.mark.parametrize(
    ("name", "content", "why"),
    [
        ("a.tsv", b"one\ttwo\tthree\nA b.\tA c.\tx\n", "one, two, three"),
        ("a.txt", b"A b.\tA c.\n", ".tsv"),
        ("a.csv", b"right,wrong\n", "no row"),
        ("a.jsonl", b"[1]\n", "object"),
        ("a.parquet", b"right,wrong\n", "Parquet"),
    ],
)
def test_an_unusable_table_is_refused_with_the_expected_form(tmp_path, name, content, why):
    (tmp_path / name).write_bytes(content)
    with pytest.raises(DataError) as refused:
        read_pairs(tmp_path / name)
    assert why in refused.value.why
    assert "right and wrong" in refused.value.fix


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


def test_sentences_are_found_in_any_script_and_across_line_breaks():
    present = ["The same beginning, and one end.", "ฉันชอบกินข้าวผัด", "At the very end of all"]
    absent = ["The same beginning, and another end.", "Too short.", "one document and the next"]
    texts = [
        "Too short. The same beginning,\nand  one end. one document",
        f"and the next กข{present[1]}ค {present[2]}",
    ]
    assert occurring([*present, *absent], map(Text, texts)) == set(present)
    assert occurring(present, []) == set()


def sampled(path, bytes_max, source="text"):
    report = ReadReport()
    return sample_documents(source, DataLocation(path), bytes_max, report), "; ".join(report.remarks())


def test_a_text_is_scored_whole_if_it_fits_and_else_in_pieces_from_all_over(tmp_path):
    text = "".join(f"line {number}\n" for number in range(20_000))
    (tmp_path / "book.txt").write_text(text)
    assert sampled(tmp_path, len(text)) == ([Text(text)], "")
    documents, remarks = sampled(tmp_path, 20_000)
    assert 19_000 < sum(len(document_bytes(each)) for each in documents) <= 20_000
    assert {4 * text.index(each.text) // len(text) for each in documents} == {0, 1, 2, 3}
    assert "--bytes" in remarks


def test_validation_files_are_scored_instead_of_trained_ones(tmp_path):
    for name in ("train", "valid", "test"):
        (tmp_path / f"{name}.jsonl").write_text(json.dumps({"text": name}))
    documents, remarks = sampled(tmp_path, 1000, "jsonl")
    assert (documents, "validation" in remarks) == ([Text("valid")], True)
    assert sampled(tmp_path / "test.jsonl", 1000, "jsonl")[0] == [Text("test")]


def test_large_data_is_sampled_from_its_excerpts(tmp_path, monkeypatch):
    monkeypatch.setattr("gossamer.training.data.shards.documents.READ_WHOLE_BYTES_MAX", 1000)
    texts = [f"record number {number}" for number in range(2000)]
    (file := tmp_path / "a.jsonl").write_text("".join(json.dumps({"text": each}) + "\n" for each in texts))
    location = DataLocation(file, may_shard=True)
    documents = sample_documents("jsonl", location, 2000, ReadReport())
    assert 100 < len(documents) < 130
    assert {each.text for each in documents} < {each.text for each in training_documents("jsonl", location)}

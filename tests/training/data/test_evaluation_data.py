"""Reading what models are only scored on: a sample of any data, and whether sentences were trained."""

import json
import unicodedata

import pytest

from gossamer.training.data.documents import Text, document_bytes
from gossamer.training.data.evaluation.occurrences import occurring
from gossamer.training.data.evaluation.sample import sample_documents, training_documents
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.read_report import ReadReport


def test_sentences_are_found_in_any_script_and_across_line_breaks():
    present = ["The same beginning, and one end.", "ฉันชอบกินข้าวผัด", "At the very end of all"]
    absent = ["The same beginning, and another end.", "Too short.", "one document and the next"]
    texts = [
        "Too short. The same beginning,\nand  one end. one document",
        f"and the next กข{present[1]}ค {present[2]}",
    ]
    assert occurring([*present, *absent], map(Text, texts)) == set(present)
    assert occurring(present, []) == set()


@pytest.mark.parametrize(
    ("typed", "trained"),
    [
        ("Mae’r blwch yn yr atig.", "Mae'r blwch yn yr atig."),
        ("„Příliš žluťoučký kůň“ – řekl…", unicodedata.normalize("NFD", '"Příliš žluťoučký kůň" - řekl...')),
        ("Où est la gare ?", "OÙ EST LA GARE\u00a0?"),
        ("Die Straßenbahn kommt.", "Die Stra\u00adßen-\nbahn kommt."),
        ("Ştiu că ţara e mică.", "Știu că țara e mică."),
        ("나는 학교에 갑니다.", unicodedata.normalize("NFD", "나는 학교에 갑니다.")),
    ],
)
def test_sentences_are_found_however_they_were_typed(typed, trained):
    assert occurring([typed, f"Not {typed}"], [Text(f"Before. {trained} After.")]) == {typed}
    assert occurring([trained], [Text(typed)]) == {trained}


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

"""Corpora are read in the layouts in which they are published."""

import bz2
import gzip
import io
import json
import lzma
import random
import tarfile

import pyarrow
import pyarrow.parquet
import pytest

from gossamer.node.planning.data_files import inspect_data
from gossamer.training.data.documents import DataError, Text
from gossamer.training.data.loading.corpus_files import SERIES_PROBES
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.loading.user_data import UserData
from gossamer.training.data.read_report import ReadReport
from gossamer.training.data.splits.held_out import Split
from tests.node.shared_data.written import write_records
from tests.training.both_readers import read_both_ways
from tests.training.sharded_data import write

TEXTS = [f"Việt Nam {number}\n" for number in range(20)]
ROWS = [{"id": "1", "text": text} for text in TEXTS]
LINES = "".join(json.dumps(row) + "\n" for row in ROWS).encode()
WET = "WARC/1.0\nWARC-Type: warcinfo\nContent-Length: 9\n\nSoftware-Info: x\nisPartOf: y\n\n\n" + "".join(
    f"WARC/1.0\nWARC-Type: conversion\nWARC-Target-URI: http://a.example\nContent-Length: 12\n\n{text}\n\n"
    for text in TEXTS
)
STORIES = "<|endoftext|>\n".join(TEXTS).encode()


def parquet(rows):
    out = io.BytesIO()
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), out)
    return out.getvalue()


def learned(folder, source=None, **options):
    documents, *_ = read_both_ways(folder, source or inspect_data(folder).source, **options)
    assert all(document.ends for document in documents)
    return sorted(document.text for document in documents.elements())


LAYOUTS = {
    "AA/wiki_00": LINES,
    "AA/wiki_00.bz2": bz2.compress(LINES[:100]) + bz2.compress(LINES[100:]),
    "vi.jsonl.xz": lzma.compress(LINES),
    "vi.txt.gz": gzip.compress(LINES),
    "array": json.dumps(ROWS, indent=1).encode(),
    "part-0": parquet(ROWS),
    "vi.parquet.xz": lzma.compress(parquet(ROWS)),
    "stories.txt": STORIES,
    "stories.txt.xz": lzma.compress(STORIES.replace(b"\n", b"\r\n")),
    "CC-MAIN-00000.warc.wet.gz": gzip.compress(WET.replace("\n", "\r\n").encode()),
    "wrapped.txt": "".join(f"<s>\n{text}</s>\n" for text in TEXTS).encode(),
    "AB/wiki_00": "".join(f'<doc id="1" title="a">\n{text}\n</doc>\n' for text in TEXTS).encode(),
}


@pytest.mark.parametrize("name", LAYOUTS)
def test_the_founder_and_those_who_download_the_files_learn_only_the_texts(tmp_path, name):
    own = write(tmp_path / "own", {name: LAYOUTS[name]})
    assert learned(own) == sorted(TEXTS)
    source = inspect_data(own).source
    assert learned(write_records(tmp_path / "home", source, own), source) == sorted(TEXTS)


def test_a_long_series_of_files_is_read_alike(tmp_path):
    count = SERIES_PROBES + 2
    write(tmp_path, {f"wiki_{number}": LINES.splitlines()[number] for number in range(count)})
    assert learned(tmp_path) == sorted(TEXTS[:count])


@pytest.mark.parametrize(
    "text", ['END = "<|endoftext|>"\n', "User: Hi</s>\nBot: Ho</s>\n", '{"a": 1}\n', "BZh1 is it\n"]
)
def test_text_that_only_resembles_a_layout_is_learned_whole(tmp_path, text):
    assert learned(write(tmp_path, {"a.txt": text.encode()})) == [text]
    assert ";" not in inspect_data(tmp_path).description


def test_a_book_beside_records_is_learned_but_a_readme_and_a_download_are_not(tmp_path):
    write(tmp_path, {"a.jsonl": LINES, "a.jsonl.xz": lzma.compress(LINES), "README": b"About"})
    assert learned(tmp_path) == sorted(TEXTS)
    assert learned(write(tmp_path, {"book.txt": b"A book"})) == sorted(["A book", *TEXTS])


@pytest.mark.parametrize(
    ("files", "advice"),
    [
        ({"train.bin": bytes(1000), "prepare.py": b"import os", "readme.md": b"About"}, "token ids"),
        ({"a.jsonl": b'{"input_ids": [1, 2]}\n'}, "token ids"),
        ({"a.parquet": parquet([{"input_ids": [1, 2]}])}, "token ids"),
        ({"a.lz4": bytes(1000)}, "decompress"),
        ({"a.xz": lzma.compress(STORIES)[:30] + bytes(200)}, "decompress"),
        ({"part-0": b'{"raw_content": "a"}\n'}, "--columns"),
        ({"a.txt": b"<|endoftext|>\n"}, "text files"),
    ],
)
def test_what_cannot_be_read_has_a_way_forward(tmp_path, files, advice):
    with pytest.raises(DataError) as refusal:
        inspect_data(write(tmp_path, files))
    assert advice in refusal.value.fix


@pytest.mark.parametrize(
    "names",
    [
        ("train", "valid"),
        ("childes.train", "childes.dev"),
        ("train.txt.xz", "val.txt.bz2"),
        ("training-news/en-00001-of-00100", "heldout-news/en.heldout-00000-of-00050"),
    ],
)
def test_splits_are_found_under_any_suffix(tmp_path, names):
    write(tmp_path, dict.fromkeys(names, b"text"))
    readers = UserData("text", DataLocation(tmp_path), ReadReport()).readers()
    assert [file.name for split, reader in readers if split == "validation" for file in reader.files] == [
        names[1]
    ]


@pytest.mark.parametrize(("stride", "share"), [(50, 0.9), (300, 0)])
def test_overlap_is_found_without_punctuation(stride, share):
    text = "".join(random.Random(0).choices("กขคงจฉชซญดตถทนบปผพมยรลวสหอ", k=30_000))
    windows = [Text(text[at : at + 300]) for at in range(0, len(text), stride)]
    # The excerpts at both ends of a window are in no other.
    assert Split.of(windows).overlap.trained == pytest.approx(share, abs=0.05)


def remarks(folder, source):
    report = ReadReport()
    list(UserData(source, DataLocation(folder), report).documents(report))
    return "; ".join(report.remarks())


SECRET = b'{"text": "secret"}\n'
COPIES = {
    **dict.fromkeys(
        [
            "test (1).jsonl",
            "test(2).jsonl",
            "test - Copy.jsonl",
            "test - Kopie (2).jsonl",
            "test copy 2.jsonl",
            "Copy of test.jsonl",
            "test (Ada's conflicted copy 2026-01-02).jsonl",
            "test.jsonl.1",
            "test.jsonl.bak",
            "test (1)/part.jsonl",
        ],
        2 * SECRET,
    ),
    "more.jsonl": SECRET,
}


@pytest.mark.parametrize("name", COPIES)
def test_a_copy_of_the_test_split_is_not_learned(tmp_path, name):
    write(tmp_path, {"train.jsonl": LINES, "test.jsonl": SECRET, name: COPIES[name]})
    assert learned(tmp_path, "jsonl") == sorted(TEXTS)
    assert name in remarks(tmp_path, "jsonl")


def test_the_only_training_file_is_learned_even_if_it_is_a_copy(tmp_path):
    write(tmp_path, {"train.jsonl": LINES, "test.jsonl": LINES})
    assert learned(tmp_path, "jsonl") == sorted(TEXTS)
    assert "learned, although it is a copy" in remarks(tmp_path, "jsonl")


@pytest.mark.parametrize(
    "sentence", ["Việt Nam {}\n", "第{}个箱子在阁楼里。\n", "กล่องที่{}อยู่ในห้อง\n", "好{}\n"]
)
def test_only_the_sentences_of_a_leipzig_corpus_are_learned(tmp_path, sentence):
    texts = [sentence.format(number) for number in range(20)]
    files = {
        "sentences.txt": "".join(f"{number}\t{text}" for number, text in enumerate(texts)),
        "words.txt": "1\t的\t300\n2\tvà\t200\n3\tViệt Nam\t9\n4\t.\t7\n",
        "word_pos_base.txt": "1\tboxes\tNOUN\tbox\n",
        "co_n.txt": "1\t2\t3\t4.5\n",
        "inv_so.txt": "1\t2\n",
        "sources.txt": "1\thttps://a.example/news.html\t2020-01-01\n",
        "import.sql": "USE news;\n",
    }
    write(tmp_path, {f"news_10K-{name}": text.encode() for name, text in files.items()})
    assert learned(tmp_path, "text") == ["".join(texts)]
    assert "5 index tables" in remarks(tmp_path, "text")


def test_only_the_languages_of_a_parallel_corpus_are_learned(tmp_path):
    ids = b"cy/2001/1.xml.gz\ten/2001/2.xml.gz\t1 2\t3\n" * 9
    write(tmp_path, {"a.cy-en.cy": b"Blwch", "a.cy-en.en": b"Box", "a.cy-en.ids": ids, "LICENSE": b"Free"})
    assert learned(tmp_path) == ["Blwch", "Box"]
    assert "1 index table without sentences (a.cy-en.ids)" in remarks(tmp_path, "text")


MEMORY = '<?xml version="1.0"?>\n<tmx><tu><seg>Blwch\nglas</seg></tu></tmx>\n'


@pytest.mark.parametrize(
    ("name", "data"),
    [
        ("a.tmx", MEMORY.encode()),
        ("a.xliff", MEMORY.encode("utf-16")),
        ("a.tmx.gz", gzip.compress(MEMORY.encode("utf-8-sig"))),
        ("a.sgm", b'<refset>\n<seg id="1">Blwch</seg>\n</refset>\n'),
        ("page", b"\n<!DOCTYPE html>\nBlwch\n"),
    ],
)
def test_markup_is_left_out_under_any_name(tmp_path, name, data):
    assert learned(write(tmp_path, {name: data, "story": b"A story"})) == ["A story"]
    assert f"markup or unrecognized records ({name})" in remarks(tmp_path, "text")


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.tmx.txt", MEMORY),
        ("a.md", '<p align="center">\n</p>\n\n# Title\n\nText\n'),
        ("a.en", "<s> A box </s>\n<s> A key </s>\n"),
        ("a.txt", "1\tcmn\t你好！\n2\tcmn\t箱子在阁楼里\n"),
        ("a.txt", "12\t3\tIn the beginning\n"),
        ("a.txt", "blwch\tbox\tnoun\n"),
    ],
)
def test_text_that_only_resembles_scaffolding_is_learned(tmp_path, name, text):
    assert learned(write(tmp_path, {name: text.encode(), "story": b"A story"})) == sorted(["A story", text])


@pytest.mark.parametrize(("name", "pack"), [("urlsf_subset00-1_data.xz", lzma.compress), ("data", bytes)])
def test_a_tar_archive_is_recognized_under_any_name(tmp_path, name, pack):
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        entry = tarfile.TarInfo("0.txt")
        entry.size = len(STORIES)
        tar.addfile(entry, io.BytesIO(STORIES))
    with pytest.raises(DataError) as refused:
        remarks(write(tmp_path, {name: pack(archive.getvalue())}), "text")
    assert ("tar archive" in refused.value.why, "tar -xf" in refused.value.fix) == (True, True)

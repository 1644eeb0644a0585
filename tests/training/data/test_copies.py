"""Identical files and texts count once at any size, and near copies stay on one side of the split in any script."""

import gzip
import json
import random
import textwrap
from collections import Counter

import pytest

from gossamer.node.planning.data_files import inspect_data
from gossamer.training.data.corpus_check import check_corpus
from gossamer.training.data.documents import Text
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.loading.user_data import UserData
from gossamer.training.data.read_report import ReadReport
from gossamer.training.data.shards import documents, repeats
from gossamer.training.data.splits.held_out import Split
from tests.node.shared_data.written import write_records
from tests.training.sharded_data import Member, encoded, shrink_shards, write

SCRIPTS = {
    "Chinese": ([chr(0x4E00 + number) for number in range(2000)], "", "。"),
    "Thai": ("กขคงจฉชซญดตถทนบปผพมยรลวสหอ", "", " "),
    "Hindi": ("कखगघचछजझटठडढणतथदधनपफबभम", " ", "। "),
    "Amharic": ([chr(0x1200 + number) for number in range(70)], "፡", "። "),
    "Welsh": ("abcdefghilmnoprstuwy", " ", ". "),
}


def page(number, script="Welsh", sentences=6):
    (letters, space, stop), draw = SCRIPTS[script], random.Random(number)
    words = (["".join(draw.choices(letters, k=5)) for _ in range(10)] for _ in range(sentences))
    return "".join(space.join(each) + stop for each in words)


@pytest.fixture(autouse=True)
def small_shards(monkeypatch):
    shrink_shards(monkeypatch)


def facts_of(path, source="text"):
    return check_corpus(source, DataLocation(path))


@pytest.mark.parametrize("count", [100, 700])
@pytest.mark.parametrize("suffix", [".jsonl", ".jsonl.gz", ".csv", ".parquet"])
def test_a_repeated_text_is_read_once_and_never_on_both_sides(tmp_path, monkeypatch, count, suffix):
    monkeypatch.setattr(repeats, "ENTRIES_AT_ONCE", 200)
    numbers = [*range(count), *range(0, count, 2), *range(10)]
    random.Random(0).shuffle(numbers)
    data = write(
        tmp_path / "data",
        {f"a{suffix}": encoded(numbers[:50], suffix), f"b{suffix}": encoded(numbers[50:], suffix)},
    )
    member = Member(tmp_path / "home", data)
    assert Counter([*member.finish_epoch(), *member.held_out]) == Counter(range(count))
    assert facts_of(data, "jsonl").identical_texts == count // 2 + 10


@pytest.mark.parametrize("count", [100, 700])
def test_planted_copies_change_neither_what_is_held_out_nor_what_is_trained(tmp_path, count):
    clean = Member(tmp_path / "a", write(tmp_path / "clean", {"a.jsonl": encoded(range(count))}))
    files = {"a.jsonl": encoded(range(count)), "b/a.jsonl": encoded(range(count))}
    planted = Member(
        tmp_path / "b", write(tmp_path / "planted", files | {"c.jsonl": encoded(clean.held_out)})
    )
    trained = planted.finish_epoch()
    assert not planted.held_out & set(trained)
    assert sorted([*trained, *planted.held_out]) == list(range(count))
    if count == 100:  # Larger data holds out records of its first excerpts.
        assert planted.tokens.held_out.held_out_digest == clean.tokens.held_out.held_out_digest
        assert planted.tokens.sequences.digest() == clean.tokens.sequences.digest()


@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize("layout", ["{}<|endoftext|>\n", '<doc id="1">\n{}</doc>\n', "{}\n</s>\n\n"])
def test_texts_between_separators_are_compared_across_pieces(tmp_path, layout, is_shared):
    numbers = [*range(60), *random.Random(0).choices(range(60), k=40)]
    texts = (
        "".join(f"<{n * 100 + line}> {page(n, sentences=1)}\n" for line in range(1 + n % 40)) for n in numbers
    )
    data = write(tmp_path / "data", {"a.txt": "".join(map(layout.format, texts)).encode()})
    data = write_records(tmp_path / "founder", "text", data) if is_shared else data
    assert facts_of(data).identical_texts == 40
    assert max(Counter(Member(tmp_path / "home", data, source="text").finish_epoch()).values()) == 1


def test_identical_files_count_once_under_their_shortest_name(tmp_path):
    book = page(1, sentences=100).encode()
    files = {"old/book (1).txt": book, "new/book.txt": book, "new/edited.txt": book[:-2] + b"! "}
    write(tmp_path, files | {"a.png": bytes(99), "b.png": bytes(99), "book.txt.gz": gzip.compress(book)})
    report = ReadReport()
    list(UserData("text", DataLocation(tmp_path), report).documents(report))
    assert "1 copy of another file (old/book (1).txt), 2 non-text files" in report.skipped
    facts = facts_of(tmp_path)
    assert (facts.identical_files, facts.identical_texts, facts.dropped_bytes) == (1, 1, 2 * len(book))


def test_the_plan_lists_copies_and_subfolders(tmp_path):
    files = {
        f"all/{name}.txt": name.encode().ljust(size, b".")
        for name, size in (("news/a", 600), ("books/old/a", 300), ("a", 100))
    }
    rows = dict(
        inspect_data(write(tmp_path, files | {"all/news/b.txt": files["all/news/a.txt"]})).corpus.rows()
    )
    assert rows["copies"].startswith("1 identical file dropped (600 B)")
    assert rows["folders"] == "all/news/ 600 B (60%), all/books/ 300 B (30%), outside subfolders 100 B (10%)"


def test_data_that_is_too_large_to_compare_says_so(tmp_path, monkeypatch):
    monkeypatch.setattr(documents, "COMPARED_BYTES_MAX", 100)
    facts = facts_of(write(tmp_path, {"a.jsonl": encoded([*range(9)] * 2)}), "jsonl")
    assert facts.identical_texts is None
    assert "only whole files are compared" in dict(facts.rows())["copies"]


def test_long_records_are_compared_without_unpacking_their_file(tmp_path, monkeypatch):
    monkeypatch.setattr(documents, "unpack", None)
    lines = (json.dumps({"text": page(number % 3, sentences=1200)}) + "\n" for number in range(5))
    assert facts_of(write(tmp_path, {"a.jsonl": "".join(lines).encode()}), "jsonl").identical_texts == 2


def test_a_node_reads_large_data_whole_only_once(tmp_path, monkeypatch):
    data = write(tmp_path / "data", {"a.jsonl": encoded([*range(500)] * 2)})
    first = Member(tmp_path / "home", data)
    monkeypatch.setattr(documents, "find_repeats", None)
    monkeypatch.setattr(documents, "_found_repeats", {})
    assert Member(tmp_path / "home", data).reader.digest == first.reader.digest


@pytest.mark.parametrize("script", SCRIPTS)
@pytest.mark.parametrize(
    "repost", ["www.two.example: {}".format, "{} (a.b)".format, lambda text: textwrap.fill(text, 20)]
)
def test_reposts_stay_on_one_side(script, repost):
    pages = [page(number, script) for number in range(60)]
    split = Split.of(
        [Text(f"www.one.example {each}") for each in pages] + [Text(repost(each)) for each in pages]
    )
    first, second = split.held_out.reshape(2, -1)
    assert first.any()
    assert (first == second).all()


@pytest.mark.parametrize("count", [40, 400])
@pytest.mark.parametrize(("script", "sentences"), [("Chinese", 1), ("Welsh", 1), ("Welsh", 2)])
def test_held_out_lines_are_cut_out_of_a_text_that_has_them_again(tmp_path, script, sentences, count):
    numbers = [*range(count)] * 2
    random.Random(0).shuffle(numbers)
    text = "".join(f"<{number}>{page(number, script, sentences)}\n" for number in numbers)
    member = Member(tmp_path / "home", write(tmp_path / "data", {"a.txt": text.encode()}), source="text")
    trained = set(member.finish_epoch())
    assert member.held_out
    assert not member.held_out & trained
    assert len(trained) > 0.7 * count


def test_repeated_conversations_keep_their_weight(tmp_path):
    rows = [
        json.dumps({"prompt": f"<{number}>", "completion": "Yes."}) + "\n" for number in [*range(900), 7, 7]
    ]
    data = write(tmp_path / "data", {"a.jsonl": "".join(rows).encode()})
    assert Member(tmp_path / "home", data).finish_epoch().count(7) == 3

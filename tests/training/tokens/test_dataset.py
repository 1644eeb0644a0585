"""Documents become tokens once; each is learned once an epoch, and never with another document in view."""

from __future__ import annotations

import gc
import json
import os
import tempfile
from collections import Counter
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path

import numpy as np
import pytest

import gossamer.training.tokens.cache_builder
from gossamer.training.data.corpus import Corpus, DataPlace
from gossamer.training.data.documents import Completion, DataError, Document, Encoded, RefusedDocument, Text
from gossamer.training.data.windows import NOT_LEARNED
from gossamer.training.tokens.dataset import Packed, PackedBatches, TokenData
from tests.training.data_files import ByteEncoder, story, write_stories

CONTEXT = 100


def prepare(path: Path, encoder: ByteEncoder | None = None, **keys: Path) -> TokenData:
    source = "jsonl" if path.suffix == ".jsonl" else "text"
    return TokenData.prepare(source, DataPlace(path, **keys), encoder or ByteEncoder(), held_out_bytes=4096)


def batches(data: TokenData, part: tuple[int, int] | None = None, **keys: int) -> PackedBatches:
    return data.batches(part=part, seed=b"seed", **({"context": CONTEXT, "batch": 4} | keys))


def documents(packed: Packed) -> list[bytes]:
    """What follows each other without a break, padding left out."""
    found = []
    for tokens, positions, targets in zip(*packed, strict=True):
        starts = [*np.flatnonzero(positions == 0), len(tokens)]
        for start, end in pairwise(starts):
            assert positions[start:end].tolist() == list(range(end - start))
            learned = targets[start : end - 1] != NOT_LEARNED
            assert np.array_equal(targets[start : end - 1][learned], tokens[start + 1 : end][learned])
            if (targets[start:end] != NOT_LEARNED).any():
                found.append(bytes(token for token in tokens[start:end].tolist() if token < 256))
    return found


def epoch(found: PackedBatches) -> list[bytes]:
    return [document for packed in found.once() for document in documents(packed)]


def records(path: Path, count: int = 60) -> Path:
    rows = [{"prompt": f"What is {number}?", "completion": f"{number} it is."} for number in range(count)]
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


def test_every_document_is_in_an_epoch_once_and_whole(tmp_path: Path) -> None:
    data = prepare(records(tmp_path / "a.jsonl"))
    learned = epoch(batches(data))
    held_out = [
        document for packed in data.held_out(context=CONTEXT, rows=3) for document in documents(packed)
    ]
    expected = [b"What is %d?%d it is." % (number, number) for number in range(60)]
    assert sorted(learned + held_out) == sorted(expected)
    assert 3 < len(held_out) < 12
    assert data.summary.startswith("1 file, 60 documents: ")


def test_only_completions_are_learned(tmp_path: Path) -> None:
    packed = batches(prepare(records(tmp_path / "a.jsonl"))).at(0)
    row = packed.targets[0][packed.positions[0].argmin() :]
    end = int(np.flatnonzero(row == 256)[0])
    first = packed.tokens[0].tolist()
    question = first.index(ord("?"))
    assert set(row[:question].tolist()) == {NOT_LEARNED}
    assert bytes(row[question:end].tolist()) == bytes(first[question + 1 : end + 1])
    assert row[end + 1] == NOT_LEARNED
    assert [array.dtype for array in packed] == [np.int32, np.int32, np.int64]


def test_the_answer_to_a_question_longer_than_a_row_is_learned_from_its_end(tmp_path: Path) -> None:
    answers = {250: "Yes.", 330: "No. " * 40}
    rows = [
        {"prompt": f"{number:02} ".ljust(length, "?"), "completion": answer}
        for number in range(20)
        for length, answer in answers.items()
    ]
    (tmp_path / "a.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    found = epoch(batches(prepare(tmp_path / "a.jsonl")))
    begun = [document for document in found if b"?" in document]
    assert {document.count(b"?") for document in begun} == {CONTEXT - len("Yes.") - 1, CONTEXT // 2}
    assert all(len(document) >= CONTEXT - 1 for document in begun)


def test_each_token_of_a_long_text_is_learned_once(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text(story(0, 300))
    data = prepare(tmp_path / "a.txt")
    targets = np.concatenate([packed.targets.ravel() for packed in batches(data, context=64).once()])
    text = Corpus.load("text", tmp_path / "a.txt").train.tobytes()
    learned = Counter(targets[(targets != NOT_LEARNED) & (targets != 256)].tolist())
    missing = Counter(text) - learned
    assert not learned - Counter(text)
    assert sum(missing.values()) < 10, "the first token of each document"


def test_batches_are_a_pure_function_of_seed_and_number(tmp_path: Path) -> None:
    data = prepare(write_stories(tmp_path / "texts"))
    first, second = batches(data), batches(data)
    far = second.at(1000)
    for number in (0, 7, 3, 1000):
        assert all(np.array_equal(*pair) for pair in zip(first.at(number), second.at(number), strict=True))
    assert np.array_equal(first.at(1000).tokens, far.tokens)
    assert not np.array_equal(first.at(0).tokens, first.at(1).tokens)
    other = data.batches(part=None, context=CONTEXT, batch=4, seed=b"other")
    assert not np.array_equal(first.at(0).tokens, other.at(0).tokens)


def test_batches_go_through_all_rows_again_and_again(tmp_path: Path) -> None:
    found = batches(prepare(write_stories(tmp_path / "texts", 3)), batch=1)
    rows = [found.at(number).tokens.tobytes() for number in range(2 * len(found))]
    assert set(rows[: len(found)]) == set(rows[len(found) :])
    assert rows[: len(found)] != rows[len(found) :]


def test_less_text_than_a_row_or_a_batch_is_enough(tmp_path: Path) -> None:
    found = batches(prepare(records(tmp_path / "a.jsonl", 3)), context=4096, batch=5)
    assert len(found) == 1
    assert found.at(2).tokens.shape == (5, 4096)
    assert (found.at(2).targets != NOT_LEARNED).any(axis=1).all()


@pytest.mark.parametrize("name", ["a.txt", "a.jsonl"])
def test_parts_are_disjoint_and_together_everything(tmp_path: Path, name: str) -> None:
    if name == "a.txt":
        (tmp_path / name).write_text(story(0, 300))
    data = prepare(tmp_path / name if name == "a.txt" else records(tmp_path / name))
    parts = [epoch(batches(data, (k, 4), context=1 << 15)) for k in range(1, 5)]
    sizes = [len(b"".join(part)) for part in parts]
    whole = epoch(batches(data, context=1 << 15))
    assert sum(sizes) == len(b"".join(whole))
    assert max(sizes) < 1.4 * min(sizes)
    if name == "a.jsonl":
        assert sorted(document for part in parts for document in part) == sorted(whole)


def test_a_share_without_text_is_refused(tmp_path: Path) -> None:
    data = prepare(records(tmp_path / "a.jsonl", 3))
    with pytest.raises(DataError, match="no token to learn"):
        batches(data, (1, 1 << 20))


@pytest.mark.parametrize(("encoding", "newline"), [("utf-16", "\r\n"), ("cp1252", "\r"), ("utf-8-sig", "\n")])
def test_what_is_held_out_is_that_of_the_same_text_saved_another_way(
    tmp_path: Path, encoding: str, newline: str
) -> None:
    data = prepare(write_stories(tmp_path / "a"))
    other = prepare(write_stories(tmp_path / "b", encoding=encoding, newline=newline))
    corpus = Corpus.load("text", tmp_path / "a").evaluated_on(4096)
    assert data.held_out_digest == other.held_out_digest == corpus.held_out_digest
    assert data.held_out_bytes == other.held_out_bytes == len(corpus.held_out)
    assert np.array_equal(batches(data).at(3).tokens, batches(other).at(3).tokens)


def test_the_standard_library_is_split_as_for_a_model_of_bytes() -> None:
    data = TokenData.prepare("stdlib", DataPlace(None), ByteEncoder(), held_out_bytes=10_000)
    corpus = Corpus.load("stdlib", None)
    assert data.held_out_digest == corpus.evaluated_on(10_000).held_out_digest
    assert data.held_out_bytes == 10_000
    measured = [
        document for packed in data.held_out(context=1 << 15, rows=9) for document in documents(packed)
    ]
    assert b"".join(sorted(measured)).isascii()
    assert len(b"".join(measured)) == 10_000
    assert all(document in corpus.held_out.tobytes() for document in measured)


# --- on disk ----------------------------------------------------------------------------------------------------------


def folders(cache: Path) -> list[Path]:
    return sorted(path for path in cache.iterdir() if path.is_dir())


def test_a_restart_makes_no_tokens(tmp_path: Path) -> None:
    texts, cache = write_stories(tmp_path / "texts"), tmp_path / "home" / "cache"
    data = prepare(texts, cache=cache)
    encoder = ByteEncoder()
    again = prepare(texts, encoder, cache=cache)
    assert encoder.documents == 0
    assert (again.summary, again.held_out_digest) == (data.summary, data.held_out_digest)
    assert np.array_equal(batches(again).at(5).tokens, batches(data).at(5).tokens)


def test_names_may_be_any_bytes(tmp_path: Path) -> None:
    texts = write_stories(tmp_path / os.fsdecode(b"caf\xe9"), 2)
    (texts / os.fsdecode(b"\xff.txt")).write_text(story(7))
    (texts / os.fsdecode(b"\xfe.jpg")).write_bytes(bytes(9))
    summary = prepare(texts, cache=tmp_path / "cache").summary
    assert summary.startswith("3 files: ")
    assert summary.endswith("1 file that is no text (\N{REPLACEMENT CHARACTER}.jpg)")


def test_other_data_are_read_anew_and_their_old_tokens_go(tmp_path: Path) -> None:
    texts, cache = write_stories(tmp_path / "texts"), tmp_path / "cache"
    before = prepare(texts, cache=cache)
    TokenData.prepare("text", DataPlace(texts, cache), ByteEncoder(), held_out_bytes=5000)
    assert len(folders(cache)) == 2
    (texts / "more.txt").write_text(story(99))
    encoder = ByteEncoder()
    prepare(texts, encoder, cache=cache)
    assert encoder.documents
    assert len(folders(cache)) == 1
    assert epoch(batches(before)), "whoever still reads the old ones can go on"


@pytest.mark.parametrize("name", ["tokens", "learned", "documents", "about.json"])
@pytest.mark.parametrize("damage", ["truncated", "changed", "missing"])
def test_damaged_tokens_are_made_anew(tmp_path: Path, name: str, damage: str) -> None:
    texts, cache = write_stories(tmp_path / "texts", 4), tmp_path / "cache"
    expected = batches(prepare(texts, cache=cache)).at(1).tokens
    file = folders(cache)[0] / name
    whole = file.read_bytes()
    file.unlink()
    if damage != "missing":
        middle = len(whole) // 2
        file.write_bytes(whole[:middle] + (b"\xff" + whole[middle + 1 :] if damage == "changed" else b""))
    assert np.array_equal(batches(prepare(texts, cache=cache)).at(1).tokens, expected)
    assert len(folders(cache)) == 1


def test_what_a_killed_process_has_begun_is_removed(tmp_path: Path) -> None:
    class Killed(ByteEncoder):
        def encode(self, documents: object) -> list[Encoded]:
            raise KeyboardInterrupt

    texts, cache = write_stories(tmp_path / "texts"), tmp_path / "cache"
    with pytest.raises(KeyboardInterrupt):
        prepare(texts, Killed(), cache=cache)
    assert not folders(cache)
    (cache / "a-b-c.unfinished").mkdir()
    prepare(texts, cache=cache)
    assert len(folders(cache)) == 1


def test_without_a_cache_nothing_is_left(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "tmp"))
    (tmp_path / "tmp").mkdir()
    data = prepare(write_stories(tmp_path / "texts"))
    assert len(os.listdir(tmp_path / "tmp")) == 1
    del data
    gc.collect()
    assert not os.listdir(tmp_path / "tmp")


def test_a_cache_that_cannot_be_written_is_named(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(DataError, match="cannot keep tokens"):
        prepare(write_stories(tmp_path / "texts"), cache=tmp_path / "file")


def test_tokens_that_the_tokenizer_does_not_know_are_refused(tmp_path: Path) -> None:
    class Odd(ByteEncoder):
        vocabulary = 200

    with pytest.raises(DataError, match="beyond the 200"):
        prepare(write_stories(tmp_path / "texts"), Odd())


def test_a_few_conversations_that_the_template_refuses_are_left_out(tmp_path: Path) -> None:
    class Strict(ByteEncoder):
        refused = "7"

        def encode(self, documents: Sequence[Document]) -> list[Encoded]:
            for document in documents:
                if isinstance(document, Completion) and document.completion.startswith(self.refused):
                    raise RefusedDocument("no sevens")
            return super().encode(documents)

    file = records(tmp_path / "a.jsonl", 70)
    data = prepare(file, Strict())
    assert data.summary.endswith("left out: 1 conversation that the chat template refuses")
    Strict.refused = ""
    with pytest.raises(DataError, match="no sevens"):
        prepare(file, Strict())


def test_documents_of_one_token_teach_nothing(tmp_path: Path) -> None:
    class Short(ByteEncoder):
        def encode(self, documents: list[Text]) -> list[Encoded]:  # type: ignore[override]
            return [Encoded(np.zeros(1, np.int32), np.ones(1, np.bool_)) for _ in documents]

    with pytest.raises(DataError, match="too little text: 0 tokens"):
        prepare(write_stories(tmp_path / "texts"), Short())


def test_tokens_are_made_in_batches(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    texts = write_stories(tmp_path / "texts")
    expected = batches(prepare(texts)).at(2).tokens
    monkeypatch.setattr(gossamer.training.tokens.cache_builder, "BYTES_AT_ONCE", 1)
    assert np.array_equal(batches(prepare(texts)).at(2).tokens, expected)

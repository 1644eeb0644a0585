"""Documents are tokenized once, cached, and each seen once per epoch."""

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
from gossamer.training.data.batches.corpus import Corpus
from gossamer.training.data.batches.windows import IGNORE_INDEX
from gossamer.training.data.documents import (
    DataError,
    Document,
    RefusedDocument,
    Text,
    TokenizedDocument,
)
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.read_report import SkipReason
from gossamer.training.models.templates.chat_templates import UnlearnableDocument
from gossamer.training.tokens.dataset import PackedBatches, PackedSequences, TokenData
from tests.training.data_files import ByteEncoder, story, write_stories

CONTEXT = 100


def prepare(path: Path, encoder: ByteEncoder | None = None, **keys: Path) -> TokenData:
    source = "jsonl" if path.suffix == ".jsonl" else "text"
    return TokenData.prepare(
        source, DataLocation(path, **keys), encoder or ByteEncoder(), held_out_bytes=4096
    )


def batches(data: TokenData, part: tuple[int, int] | None = None, **keys: int) -> PackedBatches:
    return data.batches(part=part, seed=b"seed", **({"context": CONTEXT, "batch": 4} | keys))


def documents(packed: PackedSequences) -> list[bytes]:
    """Return the documents in a packed batch, without the padding."""
    result = []
    for tokens, positions, targets in zip(*packed, strict=True):
        starts = [*np.flatnonzero(positions == 0), len(tokens)]
        for start, end in pairwise(starts):
            assert positions[start:end].tolist() == list(range(end - start))
            learned = targets[start : end - 1] != IGNORE_INDEX
            assert np.array_equal(targets[start : end - 1][learned], tokens[start + 1 : end][learned])
            if (targets[start:end] != IGNORE_INDEX).any():
                result.append(bytes(token for token in tokens[start:end].tolist() if token < 256))
    return result


def epoch(result: PackedBatches) -> list[bytes]:
    return [document for packed in result.once() for document in documents(packed)]


def write_examples(path: Path, count: int = 60) -> Path:
    rows = [{"prompt": f"What is {number}?", "completion": f"{number} it is."} for number in range(count)]
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


def test_every_document_is_in_an_epoch_once_and_whole(tmp_path: Path) -> None:
    data = prepare(write_examples(tmp_path / "a.jsonl"))
    learned = epoch(batches(data))
    held_out = [
        document for packed in data.held_out(context=CONTEXT, rows=3) for document in documents(packed)
    ]
    expected = [b"What is %d?%d it is." % (number, number) for number in range(60)]
    assert sorted(learned + held_out) == sorted(expected)
    assert 3 < len(held_out) < 12
    assert data.summary.startswith("1 file, 60 documents: ")


def test_loss_covers_only_completions(tmp_path: Path) -> None:
    packed = batches(prepare(write_examples(tmp_path / "a.jsonl"))).at(0)
    row = packed.targets[0][packed.positions[0].argmin() :]
    end = int(np.flatnonzero(row == 256)[0])
    first = packed.tokens[0].tolist()
    question = first.index(ord("?"))
    assert set(row[:question].tolist()) == {IGNORE_INDEX}
    assert bytes(row[question:end].tolist()) == bytes(first[question + 1 : end + 1])
    assert row[end + 1] == IGNORE_INDEX
    assert [array.dtype for array in packed] == [np.int32, np.int32, np.int64]


def test_long_prompt_is_truncated_from_the_left(tmp_path: Path) -> None:
    answers = {250: "Yes.", 330: "No. " * 40}
    rows = [
        {"prompt": f"{number:02} ".ljust(length, "?"), "completion": answer}
        for number in range(20)
        for length, answer in answers.items()
    ]
    (tmp_path / "a.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    result = epoch(batches(prepare(tmp_path / "a.jsonl")))
    with_prompt = [document for document in result if b"?" in document]
    assert {document.count(b"?") for document in with_prompt} == {CONTEXT - len("Yes.") - 1, CONTEXT // 2}
    assert all(len(document) >= CONTEXT - 1 for document in with_prompt)


def test_each_token_of_a_long_text_is_a_target_once(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text(story(0, 300))
    data = prepare(tmp_path / "a.txt")
    targets = np.concatenate([packed.targets.ravel() for packed in batches(data, context=64).once()])
    text = Corpus.load("text", tmp_path / "a.txt").train.tobytes()
    learned = Counter(targets[(targets != IGNORE_INDEX) & (targets != 256)].tolist())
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


def test_epochs_cover_all_sequences_in_different_orders(tmp_path: Path) -> None:
    result = batches(prepare(write_stories(tmp_path / "texts", 3)), batch=1)
    rows = [result.at(number).tokens.tobytes() for number in range(2 * len(result))]
    assert set(rows[: len(result)]) == set(rows[len(result) :])
    assert rows[: len(result)] != rows[len(result) :]


def test_less_text_than_a_row_or_a_batch_is_enough(tmp_path: Path) -> None:
    result = batches(prepare(write_examples(tmp_path / "a.jsonl", 3)), context=4096, batch=5)
    assert len(result) == 1
    assert result.at(2).tokens.shape == (5, 4096)
    assert (result.at(2).targets != IGNORE_INDEX).any(axis=1).all()


@pytest.mark.parametrize("name", ["a.txt", "a.jsonl"])
def test_parts_are_disjoint_and_complete(tmp_path: Path, name: str) -> None:
    if name == "a.txt":
        (tmp_path / name).write_text(story(0, 300))
    data = prepare(tmp_path / name if name == "a.txt" else write_examples(tmp_path / name))
    parts = [epoch(batches(data, (k, 4), context=1 << 15)) for k in range(1, 5)]
    sizes = [len(b"".join(part)) for part in parts]
    whole = epoch(batches(data, context=1 << 15))
    assert sum(sizes) == len(b"".join(whole))
    assert max(sizes) < 1.4 * min(sizes)
    if name == "a.jsonl":
        assert sorted(document for part in parts for document in part) == sorted(whole)


def test_a_share_without_text_is_refused(tmp_path: Path) -> None:
    data = prepare(write_examples(tmp_path / "a.jsonl", 3))
    with pytest.raises(DataError, match="no tokens"):
        batches(data, (1, 1 << 20))


@pytest.mark.parametrize(("encoding", "newline"), [("utf-16", "\r\n"), ("utf-8", "\r"), ("utf-8-sig", "\n")])
def test_held_out_text_does_not_depend_on_the_encoding(tmp_path: Path, encoding: str, newline: str) -> None:
    data = prepare(write_stories(tmp_path / "a"))
    other = prepare(write_stories(tmp_path / "b", encoding=encoding, newline=newline))
    corpus = Corpus.load("text", tmp_path / "a").limit_held_out(4096)
    assert data.held_out_digest == other.held_out_digest == corpus.held_out_digest
    assert data.held_out_bytes == other.held_out_bytes == len(corpus.held_out)
    assert np.array_equal(batches(data).at(3).tokens, batches(other).at(3).tokens)


def test_standard_library_split_matches_the_byte_level_corpus() -> None:
    data = TokenData.prepare("stdlib", DataLocation(None), ByteEncoder(), held_out_bytes=10_000)
    corpus = Corpus.load("stdlib", None)
    assert data.held_out_digest == corpus.limit_held_out(10_000).held_out_digest
    assert data.held_out_bytes == 10_000
    measured = [
        document for packed in data.held_out(context=1 << 15, rows=9) for document in documents(packed)
    ]
    assert b"".join(sorted(measured)).isascii()
    assert len(b"".join(measured)) == 10_000
    assert all(document in corpus.held_out.tobytes() for document in measured)


# --- the cache --------------------------------------------------------------------------------------------------------


def folders(cache: Path) -> list[Path]:
    return sorted(path for path in cache.iterdir() if path.is_dir())


def test_restart_reuses_the_cache(tmp_path: Path) -> None:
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
    assert summary.endswith("1 non-text file (\N{REPLACEMENT CHARACTER}.jpg)")


def test_changed_data_replace_their_cache_entry(tmp_path: Path) -> None:
    texts, cache = write_stories(tmp_path / "texts"), tmp_path / "cache"
    before = prepare(texts, cache=cache)
    TokenData.prepare("text", DataLocation(texts, cache), ByteEncoder(), held_out_bytes=5000)
    assert len(folders(cache)) == 2
    (texts / "more.txt").write_text(story(99))
    encoder = ByteEncoder()
    prepare(texts, encoder, cache=cache)
    assert encoder.documents
    assert len(folders(cache)) == 1
    assert epoch(batches(before)), "readers of the old files can continue"


@pytest.mark.parametrize("name", ["tokens", "learned", "documents", "about.json"])
@pytest.mark.parametrize("damage", ["truncated", "changed", "missing"])
def test_damaged_cache_is_rebuilt(tmp_path: Path, name: str, damage: str) -> None:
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


def test_a_cache_of_another_revision_is_rebuilt_once(tmp_path: Path) -> None:
    path, cache = write_stories(tmp_path / "texts"), tmp_path / "cache"
    earlier, first, second = ByteEncoder(), ByteEncoder(), ByteEncoder()
    earlier.revision = ""
    for encoder in (earlier, first, second):
        prepare(path, encoder, cache=cache)
    assert (first.documents, second.documents) == (earlier.documents, 0)
    assert len(folders(cache)) == 1


def test_unlearnable_documents_and_ignored_fields_are_counted(tmp_path: Path) -> None:
    class Limited(ByteEncoder):
        skipped = tuple("12345")

        def try_encode(self, documents):
            refusal = UnlearnableDocument(SkipReason.TOOL_CALLS, "omits tool calls", why="", fix="")
            return [
                refusal
                if document.completion.startswith(self.skipped)
                else one._replace(earlier=(one,), ignored=("reasoning",))
                for document, one in zip(documents, super().try_encode(documents), strict=True)
            ]

    file = write_examples(tmp_path / "a.jsonl", 100)
    data = prepare(file, Limited())
    assert "55 conversations with tool calls that the chat template omits" in data.summary
    assert "reasoning (45 records)" in data.summary
    assert set(Counter(epoch(batches(data))).values()) == {2}
    Limited.skipped = ""
    with pytest.raises(DataError, match="omits tool calls"):
        prepare(file, Limited())


def test_unfinished_cache_entries_are_removed(tmp_path: Path) -> None:
    class Killed(ByteEncoder):
        def try_encode(self, documents: object) -> list[TokenizedDocument]:
            raise KeyboardInterrupt

    texts, cache = write_stories(tmp_path / "texts"), tmp_path / "cache"
    with pytest.raises(KeyboardInterrupt):
        prepare(texts, Killed(), cache=cache)
    assert not folders(cache)
    (cache / "a-b-c.unfinished").mkdir()
    prepare(texts, cache=cache)
    assert len(folders(cache)) == 1


def test_temporary_cache_is_deleted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "tmp"))
    (tmp_path / "tmp").mkdir()
    data = prepare(write_stories(tmp_path / "texts"))
    assert len(os.listdir(tmp_path / "tmp")) == 1
    del data
    gc.collect()
    assert not os.listdir(tmp_path / "tmp")


def test_unwritable_cache_is_reported(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(DataError, match="cannot store tokens"):
        prepare(write_stories(tmp_path / "texts"), cache=tmp_path / "file")


def test_tokens_beyond_the_vocabulary_are_rejected(tmp_path: Path) -> None:
    class Odd(ByteEncoder):
        vocabulary = 200

    with pytest.raises(DataError, match="vocabulary of 200"):
        prepare(write_stories(tmp_path / "texts"), Odd())


def test_a_few_rejected_conversations_are_skipped(tmp_path: Path) -> None:
    class Strict(ByteEncoder):
        refused = "7"

        def try_encode(self, documents: Sequence[Document]) -> list[TokenizedDocument]:
            return [
                RefusedDocument("no sevens") if document.completion.startswith(self.refused) else encoded
                for document, encoded in zip(documents, super().try_encode(documents), strict=True)
            ]

    file = write_examples(tmp_path / "a.jsonl", 70)
    data = prepare(file, Strict())
    assert data.summary.endswith("left out: 1 conversation that the chat template refuses")
    Strict.refused = ""
    with pytest.raises(DataError, match="no sevens"):
        prepare(file, Strict())


def test_single_token_documents_are_too_little_text(tmp_path: Path) -> None:
    class Short(ByteEncoder):
        def try_encode(self, documents: list[Text]) -> list[TokenizedDocument]:  # type: ignore[override]
            return [TokenizedDocument(np.zeros(1, np.int32), np.ones(1, np.bool_)) for _ in documents]

    with pytest.raises(DataError, match="too little text: 0 tokens"):
        prepare(write_stories(tmp_path / "texts"), Short())


def test_tokenizer_batch_size_does_not_change_the_result(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    texts = write_stories(tmp_path / "texts")
    expected = batches(prepare(texts)).at(2).tokens
    monkeypatch.setattr(gossamer.training.tokens.cache_builder, "BYTES_AT_ONCE", 1)
    assert np.array_equal(batches(prepare(texts)).at(2).tokens, expected)


def test_digest_and_numbering_depend_only_on_the_content(tmp_path: Path) -> None:
    records = [json.dumps({"text": f"record {number} " * (1 + number % 7)}) + "\n" for number in range(200)]
    edited = [record.replace("record", "Record") for record in records]
    for name, lines in {"a": records, "reversed": records[::-1], "edited": edited}.items():
        (tmp_path / f"{name}.jsonl").write_text("".join(lines))
    first, same, other = (
        batches(prepare(tmp_path / f"{name}.jsonl")) for name in ("a", "reversed", "edited")
    )
    half = batches(prepare(tmp_path / "a.jsonl"), part=(1, 2))
    assert first.digest() == same.digest()
    assert len({first.digest(), other.digest(), half.digest()}) == 3
    numbers = np.arange(len(first))
    assert documents(first.select(numbers)) == documents(same.select(numbers + len(first)))
    assert sorted(documents(first.select(numbers))) == sorted(epoch(first))

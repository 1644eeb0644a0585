"""A corpus depends only on its text, batches are deterministic, and unusable text raises a helpful error."""

import json
from pathlib import Path

import numpy as np
import pytest

import gossamer.training.data.batches.corpus
from gossamer.training.data.batches.corpus import (
    UNIT_BYTES,
    WHOLE_FILE_BYTES_MAX,
    Corpus,
    DataError,
    TextBatches,
    held_out_windows,
)
from gossamer.training.data.loading.location import DataLocation
from tests.training.data_files import story, write_stories

TEXTS = [b"text number %d. " % index * 50 for index in range(60)]


def test_the_standard_library_is_megabytes_with_at_least_200_kb_held_out() -> None:
    corpus = Corpus.load("stdlib", None)
    assert len(corpus.train) > 5_000_000
    assert len(corpus.held_out) > 200_000


def test_corpus_does_not_depend_on_file_paths(tmp_path: Path) -> None:
    for index, text in enumerate(TEXTS):
        folder = tmp_path / "a" / str(index % 7)
        folder.mkdir(parents=True, exist_ok=True)
        (folder / f"{index}.txt").write_bytes(text)
    (tmp_path / "a" / ".hidden").write_bytes(b"not text")
    (tmp_path / "a" / "empty").touch()
    (tmp_path / "b").mkdir()
    for index, text in enumerate(TEXTS[::-1] + TEXTS[:5]):
        (tmp_path / "b" / f"{index}.txt").write_bytes(text)
    one, other = Corpus.load("text", tmp_path / "a"), Corpus.load("text", tmp_path / "b")
    assert one.train.tobytes() == other.train.tobytes()
    assert one.held_out_digest == other.held_out_digest
    assert one.summary.startswith("60 files: ")
    assert one.summary.endswith("left out: 1 empty file (empty)")


def test_units_do_not_depend_on_their_order() -> None:
    one, other = Corpus.of(TEXTS), Corpus.of(TEXTS[::-1] + TEXTS[:5])
    assert one.train.tobytes() == other.train.tobytes()
    assert one.held_out_digest == other.held_out_digest


def test_held_out_split_is_stable() -> None:
    """All versions must evaluate on the same part of the standard library."""
    assert (
        Corpus.of(TEXTS).held_out_digest.hex()
        == "f87a57c3696ee96749e5b2a395986b7f08750493ce587173beb1058cc470b5b4"
    )


def test_held_out_text_is_never_trained_on() -> None:
    corpus = Corpus.of(TEXTS)
    train, held_out = corpus.train.tobytes(), corpus.held_out.tobytes()
    for text in TEXTS:
        assert (text in train) != (text in held_out)
    assert held_out


def test_long_file_is_cut_into_units() -> None:
    corpus = Corpus.of([np.random.default_rng(0).bytes(WHOLE_FILE_BYTES_MAX + 1)])
    assert len(corpus.train) + len(corpus.held_out) == WHOLE_FILE_BYTES_MAX + 1
    assert len(corpus.held_out) >= UNIT_BYTES or len(corpus.held_out) == 1


def test_one_short_file_is_enough(tmp_path: Path) -> None:
    file = tmp_path / "diary.txt"
    file.write_text(story(0, 1200))
    corpus = Corpus.load("text", file)
    assert len(corpus.train) + len(corpus.held_out) == file.stat().st_size
    assert 0.08 < len(corpus.held_out) / file.stat().st_size < 0.2


def test_examples_are_read_as_plain_text(tmp_path: Path) -> None:
    turns = [{"role": "user", "content": "Why?"}, {"role": "assistant", "content": "So."}]
    examples = [
        {"text": "a text"},
        {"messages": turns},
        {"prompt": "2 + 2 = ", "completion": "4"},
        {"text": "b"},
    ]
    file = tmp_path / "a.jsonl"
    file.write_text("".join(json.dumps(example) + "\n" for example in examples))
    corpus = Corpus.load("jsonl", file)
    text = corpus.train.tobytes() + corpus.held_out.tobytes()
    assert sorted(text.decode().split("\n")) == sorted(
        ["a text", "user: Why?", "assistant: So.", "", "2 + 2 = 4", "b", ""]
    )


def test_too_much_text_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gossamer.training.data.batches.corpus, "TEXT_BYTES_MAX", 1000)
    with pytest.raises(DataError, match="too much text"):
        Corpus.load("text", write_stories(tmp_path / "texts"))


def test_corpus_excludes_the_nodes_home(tmp_path: Path) -> None:
    home = write_stories(tmp_path / "home")
    (tmp_path / "a.txt").write_text(story(99))
    assert Corpus.load("text", DataLocation(tmp_path, exclude=home)).summary.startswith("1 file: ")
    with pytest.raises(DataError, match="own home"):
        Corpus.load("text", DataLocation(home, exclude=home))


def test_held_out_limit_changes_only_the_held_out_text() -> None:
    corpus = Corpus.of(TEXTS)
    capped = corpus.limit_held_out(100)
    assert capped.held_out.tobytes() == corpus.held_out.tobytes()[:100]
    assert capped.train is corpus.train
    assert capped.held_out_digest != corpus.held_out_digest
    assert corpus.limit_held_out(1 << 20).held_out_digest == corpus.held_out_digest


def test_parts_are_disjoint_and_complete() -> None:
    corpus = Corpus.of(TEXTS)
    parts = [corpus.part((k, 7)) for k in range(1, 8)]
    assert b"".join(part.tobytes() for part in parts) == corpus.train.tobytes()
    assert corpus.part(None) is corpus.train


def test_batches_are_a_pure_function_of_seed_and_number() -> None:
    text = Corpus.of(TEXTS).train
    stream = TextBatches(text, seed=b"run and peer", batch=3, context=8)
    batches = [stream.at(number) for number in range(5)]
    resumed = TextBatches(text, seed=b"run and peer", batch=3, context=8)
    assert np.array_equal(resumed.at(3), batches[3])
    assert batches[0].shape == (3, 9)
    assert all(window.tobytes() in text.tobytes() for batch in batches for window in batch)
    assert not np.array_equal(batches[0], batches[1])
    assert not np.array_equal(TextBatches(text, seed=b"other", batch=3, context=8).at(0), batches[0])


def test_batch_offsets_are_stable() -> None:
    text = np.arange(200, dtype=np.uint8)
    batch = TextBatches(text, seed=b"seed", batch=4, context=2).at(0)
    assert batch[:, 0].tolist() == [196, 187, 42, 129]


def test_missing_empty_and_short_text_raise_helpful_errors(tmp_path: Path) -> None:
    (tmp_path / "empty").mkdir()
    (tmp_path / "one.txt").write_bytes(b"short")
    cases = [
        (None, "no path"),
        (tmp_path / "missing", "cannot read"),
        (tmp_path / "empty", "no text"),
        (tmp_path / "one.txt", "too short"),
    ]
    for path, what in cases:
        with pytest.raises(DataError, match=what) as caught:
            Corpus.load("text", path)
        assert caught.value.why
        assert caught.value.fix
    with pytest.raises(DataError, match="window"):
        TextBatches(Corpus.of(TEXTS).train[:8], seed=b"", batch=1, context=8)
    with pytest.raises(DataError, match="held-out"):
        held_out_windows(Corpus.of(TEXTS).limit_held_out(8).held_out, 8)

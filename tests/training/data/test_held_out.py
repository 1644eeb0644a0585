"""About a tenth of the bytes is held out, and members hold out the same documents."""

import random

import pytest

from gossamer.training.data.documents import Completion, DataError, Document, Text, document_bytes
from gossamer.training.data.splits.held_out import Split
from tests.training.data_files import story


def split(documents: list[Document]) -> tuple[set[bytes], set[bytes]]:
    """Return the training passages and the held-out passages."""
    result = Split.of(documents)
    passages = list(result.passages(documents))
    train = {passage.text for number, passage in passages if result.train[number]}
    held_out = {passage.text for number, passage in passages if result.held_out[number]}
    assert train
    assert held_out
    assert not train & held_out
    assert b"".join(passage.text for _, passage in passages) == b"".join(map(document_bytes, documents))
    return train, held_out


def share(documents: list[Document]) -> float:
    train, held_out = split(documents)
    return sum(map(len, held_out)) / sum(map(len, train | held_out))


def short_texts(count: int, characters: int) -> list[Document]:
    return [Text(f"{number:04}" + "x" * (characters - 4)) for number in range(count)]


@pytest.mark.parametrize(
    "documents",
    [
        [Text(story(1, 1200))],
        [Text(story(1, 20))],
        [Text(story(1, 30_000))],
        [Text(story(1, 1800)), *short_texts(3, 60)],
        [Text("".join(map(str, range(30_000))))],
        [Text("今日は雨" * 10 + str(number)) for number in range(200)] + [Text("abc" * 1000)],
        short_texts(12, 900),
        short_texts(3000, 50),
        [Text(story(number, 3 + number**2 % 97)) for number in range(60)],
    ],
    ids=["80 KiB", "1 KiB", "2 MiB", "book and notes", "no lines", "two alphabets", "dozen", "many", "mixed"],
)
def test_about_a_tenth_is_held_out_in_every_case(documents: list[Document]) -> None:
    assert 0.08 <= share(documents) <= 0.2


def test_documents_that_cannot_be_cut_are_held_out_whole() -> None:
    long = Completion("a" * 100_000, "b")
    assert share([long, Completion("c", "d")]) < 0.001
    assert share([long, *(Completion(f"{number}", "d" * 2000) for number in range(20))]) < 0.2
    assert share([Completion("c", "d"), Completion("e", "f"), Completion("g", "h")]) == pytest.approx(1 / 3)


def test_order_and_repetition_change_nothing() -> None:
    documents: list[Document] = [Text(story(number)) for number in range(50)]
    mixed = documents + documents[:20]
    random.Random(0).shuffle(mixed)
    assert split(mixed) == split(documents)


def test_members_with_overlapping_data_hold_out_nearly_the_same_documents() -> None:
    rng = random.Random(0)
    documents = short_texts(4000, 200)
    mine, yours = rng.sample(documents, 2500), rng.sample(documents, 3000)
    (train, held), (train_too, held_too) = split(mine), split(yours)
    assert len(held & train_too) + len(held_too & train) < 0.1 * len(held & held_too)


def test_only_the_last_passage_ends_a_text() -> None:
    for ends in (True, False):
        text = Text(story(0, 400), ends=ends)
        result = Split.of([text])
        passages = [passage.document for _, passage in result.passages([text])]
        assert len(passages) > 10
        assert [passage.ends for passage in passages if isinstance(passage, Text)] == [False] * (
            len(passages) - 1
        ) + [ends]


def test_one_short_document_is_refused() -> None:
    for documents in ([Text("short")], [Completion("a", "b" * 100_000)], [Text("twice")] * 2):
        with pytest.raises(DataError, match="too short") as caught:
            Split.of(documents)
        assert caught.value.fix


def test_data_that_change_while_they_are_read_are_refused() -> None:
    documents = short_texts(30, 100)
    result = Split.of(documents)
    for changed in (documents[:-1], [*documents, Text("more")], [Text("other"), *documents[1:]]):
        with pytest.raises(DataError, match="changed"):
            list(result.passages(changed))

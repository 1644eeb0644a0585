"""Held-out text is unseen at any size and in a continued run, or else its overlap is measured."""

import json
import random
import shutil

import pytest
from msgspec.structs import replace

from gossamer.node.home.folder import SPEC_FILE, Home
from gossamer.node.result.comparison import compare
from gossamer.node.runs.unfinished import inherit_data_notes
from gossamer.training.data.documents import ChatMessage, Conversation, Text
from gossamer.training.data.sample_chats import sample_chats
from gossamer.training.data.shards import documents as sharding
from gossamer.training.data.splits.held_out import HeldOutSize, Split
from gossamer.training.data.splits.overlap import NO_OVERLAP, Overlap
from gossamer.training.inner.document_losses import DocumentLosses
from gossamer.training.spec.defaults import default_run
from gossamer.training.spec.run_spec import canonical_bytes, run_id
from tests.training.data_files import story
from tests.training.sharded_data import Member, encoded, shrink_shards


def chat(*numbers, question="?"):
    pairs = ((("user", question), ("assistant", f"<{n}> lies on a shelf in the attic.")) for n in numbers)
    return Conversation(tuple(ChatMessage(*turn) for pair in pairs for turn in pair))


def windows(chats, length, width=4):
    starts = (first * length + at for first in range(chats) for at in range(length - width + 1))
    return [chat(*range(start, start + width)) for start in starts]


def split(documents, *validation):
    return Split.of(documents, validation, size=HeldOutSize(0.1, 32 << 10))


def test_the_windows_of_a_chat_stay_on_one_side():
    documents = windows(30, 12)
    result = split(documents)
    assert set(result.held_out.reshape(30, 9).sum(1)) == {0, 9}
    assert (result.overlap.trained, result.overlap.copies) == (0, pytest.approx(3, abs=0.1))
    assert 0.09 < result.held_out_share < 0.15
    random.Random(0).shuffle(documents)
    assert split(documents).withheld == result.withheld


def test_the_windows_of_a_text_stay_on_one_side():
    documents = [Text(story(n)[start : start + 900]) for n in range(30) for start in range(0, 1500, 300)]
    assert split(documents).overlap.trained == 0
    assert split(documents[::2], *documents[1::2]).overlap.trained > 0


def test_one_long_chat_is_divided_and_its_overlap_measured():
    result = split(windows(1, 120))
    assert 0.09 < result.held_out_share < 0.12
    assert result.overlap.trained > 0.9


def test_a_fact_in_many_wordings_is_not_withheld():
    facts = [chat(n, question=f"wording {k}") for n in range(30) for k in range(8)]
    assert split(facts).overlap.trained == 1
    assert not split(facts + [chat(n) for n in range(100, 600)]).held_out[: len(facts)].any()


def test_short_answers_and_the_sample_data_do_not_overlap():
    labels = [[("user", f"Is {n} even?"), ("assistant", "No." if n % 2 else "Yes.")] for n in range(99)]
    for chats in (labels, [map(dict.values, messages) for messages in sample_chats()]):
        assert (
            split([Conversation(tuple(ChatMessage(*turn) for turn in each)) for each in chats]).overlap
            == NO_OVERLAP
        )


def test_validation_data_is_measured_too():
    assert split([chat(1, 2)], chat(2, 3)).overlap.trained == 0.5


def test_a_long_text_has_enough_held_out_passages_for_a_verdict():
    assert split([Text(story(1, 12_000))]).evaluated(32 << 10).sum() >= 8


@pytest.mark.parametrize(
    ("after", "overlap", "verdict"),
    [
        (1.2, NO_OVERLAP, "improved"),
        (1.2, Overlap(0.1), "improved"),
        (1.2, Overlap(0.9), "unclear"),
        (3.6, NO_OVERLAP, "improved"),
        (3.6, Overlap(copies=4), "unclear"),
        (4.1, Overlap(0.9), "worse"),
    ],
)
def test_the_verdict_discounts_overlap(after, overlap, verdict):
    trained = DocumentLosses([after - 0.1, after + 0.1] * 5, [1] * 10, overlap)
    assert compare(DocumentLosses([3.7] * 10, [1] * 10), trained).verdict == verdict


@pytest.fixture
def member(tmp_path, monkeypatch):
    shrink_shards(monkeypatch)

    def open_member(name, content, suffix=".jsonl"):
        if isinstance(content, list):
            content = "".join(json.dumps(record) + "\n" for record in content).encode()
        (path := tmp_path / f"{name}{suffix}").write_bytes(content)
        return Member(tmp_path / name, path)

    return open_member


def test_shards_never_train_on_held_out_answers(member):
    large = member("a", [{"messages": [m.as_dict() for m in each.messages]} for each in windows(100, 4, 2)])
    assert large.tokens.held_out.overlap.trained == 0
    assert large.held_out
    assert not large.held_out & set(large.finish_epoch())
    assert "held-out text" in large.reader.left_out()


def test_neither_the_format_nor_an_unused_column_changes_what_is_held_out(member, monkeypatch):
    rows = [{"text": f"<{n}>"} for n in range(200)]
    padded = [row | {"embedding": [0.5] * 40} for row in rows]
    small = member("small", rows).held_out
    assert len(member("sampled", padded).held_out) == pytest.approx(len(small), abs=3)
    monkeypatch.setattr(sharding, "READ_WHOLE_BYTES_MAX", 1 << 20)
    assert (
        member("lines", padded).held_out
        == small
        == member("array", json.dumps(padded).encode(), ".json").held_out
    )


@pytest.mark.parametrize(("before", "after"), [(300, 330), (300, 900), (900, 990)])
def test_a_continued_run_keeps_its_held_out_records_unless_the_data_is_new(member, tmp_path, before, after):
    held_out = member("first", encoded(range(before))).held_out
    home, earlier = Home.at(tmp_path / "home"), default_run("a")
    later = replace(earlier, start="0" * 64)
    (folder := home.run_folder(run_id(earlier))).mkdir(parents=True)
    (folder / SPEC_FILE).write_bytes(canonical_bytes(earlier))
    shutil.copytree(tmp_path / "first/notes", home.data_notes_folder(run_id(earlier)))
    inherit_data_notes(later, home)
    for name in ("grown", "other"):
        shutil.copytree(home.data_notes_folder(run_id(later)), tmp_path / name / "notes")
    assert member("grown", encoded(range(after))).held_out == held_out
    assert min(member("other", encoded(range(5000, 5000 + after))).held_out) >= 5000

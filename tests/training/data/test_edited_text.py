"""The held-out passages of a long text stay held out when an edit moves them."""

import random
from dataclasses import replace

import pytest

from gossamer.training.data.held_out_pin import with_pinned_held_out
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.loading.user_data import UserData
from gossamer.training.data.read_report import ReadReport
from gossamer.training.data.splits.held_out import HeldOutSize
from tests.training.data_files import story

BOOK = "\n".join(story(number) for number in range(80))


def divided(location):
    """Return the held-out passages, and all trained text."""
    data = UserData("text", with_pinned_held_out("text", location), ReadReport())
    split = data.split(ReadReport())
    passages = list(split.passages(data.documents(ReadReport())))
    held = {passage.text for number, passage in passages if split.held_out[number]}
    return held, b"".join(passage.text for number, passage in passages if split.train[number])


@pytest.mark.parametrize("seed", range(5))
def test_an_edit_at_the_top_keeps_the_held_out_text(tmp_path, seed):
    (file := tmp_path / "book.txt").write_text(BOOK, "utf-8")
    location = replace(
        DataLocation(file),
        notes=tmp_path / "notes",
        held_out=HeldOutSize(0.1, 32 << 10),
    )
    held, trained = divided(location)
    preface = story(100 + seed)[: random.Random(seed).randrange(200, 1500)] + "\n"
    file.write_text(preface + BOOK, "utf-8")
    assert len(held) > 1
    assert divided(location) == (held, preface.encode() + trained)

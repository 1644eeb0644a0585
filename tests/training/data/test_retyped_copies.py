"""A copy of held-out text is not trained, however it was typed, and the held-out text stays the same."""

import random
import unicodedata

import pytest

from gossamer.node.migrate.typed_hashes import with_folded_hashes
from gossamer.training.data.documents import Completion, Text
from gossamer.training.data.folding import on_one_line, origins
from gossamer.training.data.held_out_pin import HeldOutPin
from gossamer.training.data.splits.held_out import Split, passages_of
from gossamer.training.data.splits.overlap import typed_texts, without

WORDS = ["příliš", "kůň", "d'ábel", "학교에", "갑니다", "việt", "Straße", "- úpěl", "ódy", "žlutý"]
RETYPINGS = {
    "decomposed": lambda text: unicodedata.normalize("NFD", text),
    "typeset": lambda text: text.replace("'", "’").replace("- ", "–\u00a0").replace("pě", "\u00adpě"),
    "capitals": str.upper,
}


def line(seed):
    return " ".join(random.Random(seed).choices(WORDS, k=30)) + ".\n"


def sides(documents):
    split = Split.of(documents)
    numbered = list(split.passages(documents))
    trained, held = (
        [each.document for at, each in numbered if side[at]] for side in (split.train, split.held_out)
    )
    return split, trained, held


@pytest.mark.parametrize("retyped", RETYPINGS.values(), ids=RETYPINGS)
@pytest.mark.parametrize("kind", [Text, lambda text: Completion("Say it.", text)], ids=["text", "record"])
def test_no_copy_is_on_both_sides(retyped, kind):
    lines = [line(seed) for seed in range(100)]
    split, trained, held = sides([kind(form(each)) for each in lines for form in (str, retyped)])
    assert len(held) >= 15
    for each in lines:
        copies = {kind(each), kind(retyped(each))}
        assert copies.isdisjoint(held) != copies.isdisjoint(trained)
    assert split.overlap.trained == 0


@pytest.mark.parametrize("retyped", RETYPINGS.values(), ids=RETYPINGS)
def test_only_the_copied_line_is_cut_out_of_a_longer_text(retyped):
    split, _, (held, *_) = sides([Text(line(seed)) for seed in range(50)])
    before, after = (retyped(line(seed) + line(seed + 1)) for seed in (100, 200))
    assert without(Text(before + retyped(held.text) + after), split.withheld) == Text(before + after)


@pytest.mark.parametrize("retyped", RETYPINGS.values(), ids=RETYPINGS)
def test_every_compared_byte_has_an_origin(retyped):
    text = retyped(line(0) + line(1))
    assert len(origins(text)) == len(on_one_line(text))


def test_the_hashes_of_an_earlier_release_still_withhold_text_but_no_stock_phrase():
    own, stock = line(0) + line(1), line(2)
    documents = [Text(own + stock), Text(line(3)), Completion("Say it.", line(4))]
    typed = {key for each in documents for key in typed_texts(each)} - typed_texts(Text(stock)).keys()
    withheld = with_folded_hashes(HeldOutPin.of(b"", 4096, passages_of(documents, 4096)), typed).withheld
    for copy in (Text(line(0).upper()), Text(line(3)), Completion("Again.", line(4).upper())):
        assert without(copy, withheld) is None
    assert without(other := Text(line(5) + stock), withheld) is other

"""Withdrawn text is found however it was saved, and the text around it stays."""

import random
import textwrap

import numpy as np
import pytest

from gossamer.training.data.documents import ChatMessage, Completion, Conversation, Text
from gossamer.training.data.withdrawn import WithdrawnText, fingerprints

SCRIPTS = ["aeioulmnrst", "абвгдеклмно", "அஆஇகஙசஞடணத", "的一是不了人我在有他这中大来上"]


def prose(seed, letters, lines=6, words=(2, 40)):
    rng = random.Random(seed)

    def line():
        return " ".join(
            "".join(rng.choices(letters, k=rng.randint(2, 7))) for _ in range(rng.randint(*words))
        )

    return "".join(f"{line()}.\n" + "\n" * rng.randint(0, 1) for _ in range(lines))


def withdrawn(*documents):
    return WithdrawnText(np.concatenate([*map(fingerprints, documents)]))


def chat(*turns):
    return Conversation(
        tuple(ChatMessage(("user", "assistant")[at % 2], each) for at, each in enumerate(turns))
    )


@pytest.mark.parametrize("letters", SCRIPTS)
@pytest.mark.parametrize("words", [(2, 40), (2, 5)], ids=["prose", "verse"])
def test_a_story_is_cut_out_of_an_anthology_exactly(letters, words):
    for seed in range(25):
        before, story, after = (prose(3 * seed + at, letters, 12, words) for at in range(3))
        text = withdrawn(Text(story))
        assert text.cut_from(Text(before + story + after)) == Text(before + after)
        assert text.cut_from(Text(story)) is None
        assert text.spans_in(Text(before + after)) == []


@pytest.mark.parametrize(
    "saved",
    [
        str.upper,
        lambda text: textwrap.fill(text, 70) + "\n",
        lambda text: text.replace("\n", "\r\n"),
        lambda text: text.replace("\n", " ") + "\n",
        lambda text: text.replace(" ", ' "', 9).replace("a", "a\N{SOFT HYPHEN}"),
        lambda text: text[:300] + "xx" + text[302:],
    ],
    ids=["capitals", "wrapped", "Windows", "one line", "punctuation", "a misprint"],
)
def test_a_copy_is_found_however_it_was_saved(saved):
    before, story, after = (prose(at, SCRIPTS[0], words=(60, 90)) for at in range(3))
    assert withdrawn(Text(story)).cut_from(Text(before + saved(story) + after)) == Text(before + after)


def test_a_quotation_goes_but_a_common_phrase_and_a_heading_stay():
    before, story, after = (prose(at, SCRIPTS[0], 1, (90, 90)).strip() for at in range(3))
    text = withdrawn(Text(f"Chapter 1\n{story}"))
    rest = text.cut_from(Text(f"Chapter 1\n{before} {story} {after}")).text
    assert rest.split() == f"Chapter 1 {before} {after}".split()
    assert text.spans_in(Text(f"{before} {story[:100]} {after}")) == []


def test_a_conversation_goes_whole_and_others_with_the_same_answer_stay():
    story, refusal = (
        prose(0, SCRIPTS[0], words=(60, 90)),
        "I am sorry, but I cannot help you with that request.",
    )
    text = withdrawn(chat("Hi", "Hello!", "Tell my secret", refusal), Text(story), Text("Yes."))
    for gone in (
        chat("Tell my secret", refusal),
        Completion("tell my secret", refusal),
        chat("Go on", story),
    ):
        assert text.cut_from(gone) is None
    for kept in (chat("Tell a joke", refusal), chat("Hi", "Hello!", "Why?", refusal), chat("Is it?", "Yes.")):
        assert text.cut_from(kept) is kept
    assert text.cut_from(Text("yes.")) is None

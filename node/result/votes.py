"""What speakers' blind votes say about two models. No I/O."""

import math
from typing import Annotated

import msgspec
from msgspec import Meta

NOTE_CHARACTERS_MAX = 200
Share = Annotated[float, Meta(ge=0, le=1)]


class WinRate(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The share of the votes that the second model won, in which a tie is half a win, and its 95% interval."""

    rate: Share
    low: Share
    high: Share

    @property
    def text(self) -> str:
        rate, low, high = (100 * each for each in (self.rate, self.low, self.high))
        verdict = "better" if low > 50 else "worse" if high < 50 else "no winner"
        text = f"{rate:.1f}% ({low:.1f} to {high:.1f})"
        if 0 < self.low <= self.high < 1:
            text += f", or {elo_of(self.rate):+.0f} Elo ({elo_of(self.low):+.0f} to {elo_of(self.high):+.0f})"
        return f"{text}, {verdict}"


class Vote(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    voters: int
    questions: int
    votes: int
    language: WinRate
    content: WinRate
    note: Annotated[str, Meta(max_length=NOTE_CHARACTERS_MAX)] = ""
    """Who voted, in the organiser's words."""

    @property
    def text(self) -> str:
        return (
            f"the win rate against the base model for the language is {self.language.text}; for the content,"
            f" {self.content.text}; {self.voters:,} voters{f' ({self.note})' * bool(self.note)} cast"
            f" {self.votes:,} blind votes on {self.questions:,} questions, and anyone with the page could vote"
        )


def elo_of(rate: float) -> float:
    """Return the difference of two ratings at which one player is expected to score ``rate``."""
    return 400 * math.log10(rate / (1 - rate))

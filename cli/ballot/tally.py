"""Chooses each voter's latest code, and counts the votes in them. No I/O."""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field

from gossamer.cli.ballot import codes
from gossamer.cli.ballot.ballots import Ballot
from gossamer.cli.ballot.codes import Choice, Code, Found
from gossamer.cli.ballot.win_rate import Score, win_rate
from gossamer.node.result.votes import Vote

ASPECTS = ("language", "content")


@dataclass
class Tally:
    ballot: Ballot
    latest: dict[str, Code] = field(default_factory=dict)
    corrected: dict[str, Code] = field(default_factory=dict)
    """Each voter's latest code with corrections, which only a file has."""
    left_out: list[tuple[str, str]] = field(default_factory=list)
    """The place of each such code, and the reason."""
    repeats: int = 0

    @classmethod
    def of(cls, ballot: Ballot, found: Iterable[tuple[str, Found]], known: Collection[str]) -> Tally:
        """``found`` has the name of each code's file. ``known`` are the ids of the home's ballots."""
        tally, found = cls(ballot), list(found)
        whole = {codes.sender_of(each.letters) for _, each in found if isinstance(each.code, Code)}
        for name, (line, letters, code) in found:
            if isinstance(code, str) and codes.sender_of(letters) in whole:  # A reply quotes its beginning.
                tally.repeats += 1
            elif reason := tally._refusal(code, known):
                tally.left_out.append((f"{name} line {line:,}", reason))
            elif isinstance(code, Code):
                tally._add(code)
        return tally

    def _refusal(self, code: Code | str, known: Collection[str]) -> str:
        if isinstance(code, str):
            return f"the code is damaged: {code}; ask the voter to send it again"
        if code.ballot != self.ballot.id:
            if code.ballot in known:
                return f"the code is for another ballot; to count that one, add --ballot {code.ballot}"
            return f"the code is for another ballot, {code.ballot}, which was not made in this home"
        if code.start >= len(self.ballot.items) or len(code.choices) > len(self.ballot.items):
            return "the code has more questions than the ballot"
        return ""

    def _add(self, code: Code) -> None:
        self.repeats += code.voter in self.latest
        has_corrections = any(each.correction for each in code.choices)
        for kept in (self.latest, self.corrected) if has_corrections else (self.latest,):
            kept[code.voter] = max(kept.get(code.voter, code), code)

    def _choices(self, kept: dict[str, Code]) -> Iterator[tuple[str, int, Choice]]:
        for voter, code in sorted(kept.items()):
            for number, choice in enumerate(code.choices, code.start):
                yield voter, number % len(self.ballot.items), choice

    @property
    def votes(self) -> list[tuple[str, int, Choice]]:
        """Those with a choice for both aspects, each with its voter and question."""
        return [each for each in self._choices(self.latest) if each[2].language and each[2].content]

    @property
    def half_votes(self) -> int:
        return sum(bool(each.language) != bool(each.content) for *_, each in self._choices(self.latest))

    def outcomes(self, aspect: str) -> Counter[str]:
        """Count what became of the second model's answers."""
        return Counter(self._outcome(number, getattr(each, aspect)) for _, number, each in self.votes)

    def _outcome(self, number: int, chosen: int) -> str:
        winning = codes.FIRST + self.ballot.items[number].challenger
        return {winning: "won", codes.TIE: "tie", codes.NEITHER: "neither"}.get(chosen, "lost")

    def _scores(self, aspect: str) -> Iterator[Score]:
        for voter, number, each in self.votes:
            value = {"won": 1.0, "lost": 0.0}.get(self._outcome(number, getattr(each, aspect)), 0.5)
            yield Score(voter, number, self.ballot.items[number].challenger == each.is_swapped, value)

    @property
    def counts(self) -> dict[str, int]:
        votes = self.votes
        voters, questions = ({each[at] for each in votes} for at in (0, 1))
        return {"voters": len(voters), "questions": len(questions), "votes": len(votes)}

    def vote(self, note: str = "") -> Vote | None:
        """Return None if there are too few votes."""
        language, content = (win_rate(list(self._scores(aspect))) for aspect in ASPECTS)
        if language is None or content is None:
            return None
        return Vote(language=language, content=content, note=note, **self.counts)

    def corrections(self) -> list[tuple[str, str]]:
        """Return the distinct pairs of a question and a corrected answer."""
        items, choices = self.ballot.items, self._choices(self.corrected)
        return [
            *dict.fromkeys(
                (items[at].question, each.correction) for _, at, each in choices if each.correction
            )
        ]

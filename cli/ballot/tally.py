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
_OLD_CUT_MARK = " ..."
"""In the ballots that 0.9.0 has stored, it ends an answer that was cut off."""


@dataclass
class Tally:
    ballot: Ballot
    latest: dict[str, Code] = field(default_factory=dict)
    pieces: dict[tuple[str, int], dict[int, bytes]] = field(default_factory=dict)
    """The corrections of each voter and revision, by the number of their part."""
    left_out: list[tuple[str, str]] = field(default_factory=list)
    """The place of each such code, and the reason."""
    repeats: int = 0

    @classmethod
    def of(cls, ballot: Ballot, found: Iterable[tuple[str, Found]], known: Collection[str]) -> Tally:
        """``found`` has the name of each code's file. ``known`` are the ids of the home's ballots."""
        tally, found, places = cls(ballot), list(found), {}
        whole = {codes.sender_of(each.letters) for _, each in found if isinstance(each.code, Code)}
        for name, (line, letters, code) in found:
            if isinstance(code, str) and codes.sender_of(letters) in whole:  # A reply quotes its beginning.
                tally.repeats += 1
            elif reason := tally._refusal(code, known):
                tally.left_out.append((f"{name} line {line:,}", reason))
            elif isinstance(code, Code):
                tally._add(code)
                places[code.voter, code.revision] = f"{name} line {line:,}"
        for code in tally.latest.values():
            tally.repeats -= len(pieces := tally.pieces[key := (code.voter, code.revision)])
            if len(pieces) < code.parts:
                missing = 1 + next(at for at in range(code.parts) if at not in pieces)
                reason = f"the corrections lack part {missing} of {code.parts}; ask the voter to send all parts again"
                tally.left_out.append((places[key], reason))
        tally.left_out.sort(key=lambda each: "ask the voter" not in each[1])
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
        self.repeats += 1
        self.latest[code.voter] = max(self.latest.get(code.voter, code), code)
        pieces = self.pieces.setdefault((code.voter, code.revision), {})
        pieces[code.part] = max(pieces.get(code.part, b""), code.corrections)

    def _choices(self) -> Iterator[tuple[str, int, Choice]]:
        for voter, code in sorted(self.latest.items()):
            for number, choice in enumerate(code.choices, code.start):
                yield voter, number % len(self.ballot.items), choice

    @property
    def votes(self) -> list[tuple[str, int, Choice]]:
        """Those with a choice for both aspects, each with its voter and question."""
        return [each for each in self._choices() if each[2].language and each[2].content]

    @property
    def half_votes(self) -> int:
        return sum(bool(each.language) != bool(each.content) for *_, each in self._choices())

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
        pairs = list[tuple[str, str]]()
        for _, code in sorted(self.latest.items()):
            if len(pieces := self.pieces[code.voter, code.revision]) >= code.parts:
                texts = b"".join(pieces[at] for at in sorted(pieces)).decode(errors="replace").split("\0")
                for at, text in enumerate(map(str.strip, texts)):
                    number = code.start + at * len(code.choices) // len(texts)
                    item = self.ballot.items[number % len(self.ballot.items)]
                    is_cut = any(each.endswith(_OLD_CUT_MARK) for each in item.answers)
                    pairs += [(item.question, text.removesuffix(_OLD_CUT_MARK * is_cut))] * bool(text)
        return [*dict.fromkeys(pairs)]

"""A ballot, and the copy in the home, which alone says which answer is whose."""

import secrets
from collections.abc import Sequence
from pathlib import Path

import msgspec

from gossamer.common.errors import GossamerError
from gossamer.common.private_file import write_atomically
from gossamer.gossip.stored_file import JSON
from gossamer.node.home.folder import Home
from gossamer.node.model.chat_request import BothAnswers


class Item(msgspec.Struct, frozen=True):
    question: str
    answers: tuple[str, str]
    """In the page's order."""
    challenger: int
    """The place of the second model's answer."""


class Ballot(msgspec.Struct, frozen=True, kw_only=True):
    id: str
    number: int
    """Later ballots of a home have higher numbers."""
    models: tuple[str, str]
    items: list[Item]
    run: str = ""
    weights: str = ""
    """With ``run``, set if it compares a run's base model with these weights."""
    corrected: list[str] = []
    """The questions whose corrections have been written out for training."""

    @classmethod
    def of(
        cls, questions: Sequence[str], answers: BothAnswers, models: tuple[str, str], run: str, number: int
    ) -> Ballot:
        rng, items = secrets.SystemRandom(), []
        for question, first, second in zip(questions, answers.first, answers.second, strict=True):
            place = rng.randrange(2)
            items.append(Item(question, (first, second) if place else (second, first), place))
        rng.shuffle(items)
        return cls(
            id=secrets.token_hex(5),
            number=number,
            models=models,
            items=items,
            run=run,
            weights=answers.weights,
        )


def keep(home: Home, ballot: Ballot) -> None:
    """Raises GossamerError."""
    home.create()
    with home.translate_errors():
        _folder(home).mkdir(mode=0o700, exist_ok=True)
        write_atomically(_folder(home) / f"{ballot.id}.json", JSON.encode(ballot))


def kept_ballots(home: Home) -> list[Ballot]:
    """Return the newest first. Raises GossamerError."""
    with home.translate_errors():
        return sorted(map(_read, _folder(home).glob("*.json")), key=lambda each: -each.number)


def _read(file: Path) -> Ballot:
    try:
        return msgspec.json.decode(file.read_bytes(), type=Ballot)
    except ValueError as error:
        raise GossamerError(
            f"{file} is damaged",
            why=str(error),
            fix="restore it from a backup, or delete it and lose its votes",
        ) from error


def _folder(home: Home) -> Path:
    return home.data_folder / "ballots"

"""Decides which columns of a table hold the right and the wrong sentences. No I/O."""

from collections.abc import Sequence
from dataclasses import dataclass

from gossamer.training.data.parsing.columns import normal_name

OPTION = "--pair-columns"
HELP = (
    "The columns of --pairs that hold the right and the wrong sentences, if their names are not recognized:"
    " right=Cywir,wrong=Anghywir. For a table without a header, give their numbers: right=2,wrong=1."
)
_RIGHT = {"right", "correct", "good", "grammatical", "acceptable"}
_WRONG = {"wrong", "incorrect", "bad", "ungrammatical", "unacceptable"}
_SENTENCE = {"sentence", "sentences", "sen"}
"""These words may accompany the others. Alone, they name the right sentence if no other column does."""


@dataclass(frozen=True, slots=True)
class PairColumns:
    """The names or the numbers that the user has given."""

    right: str
    wrong: str

    @classmethod
    def parse(cls, text: str) -> PairColumns:
        """Raises ValueError."""
        items = [item.partition("=") for item in text.split(",")]
        given = {role.strip().lower(): column.strip() for role, _, column in items}
        if len(items) != 2 or given.keys() != {"right", "wrong"} or not all(given.values()):
            raise ValueError(f"{text!r} does not name two columns; write for example right=A,wrong=B")
        if normal_name(given["right"]) == normal_name(given["wrong"]):
            raise ValueError(f"the column {given['right']!r} is given twice")
        return cls(**given)

    def __str__(self) -> str:
        return f"right={self.right},wrong={self.wrong}"

    @property
    def places(self) -> tuple[int, int] | None:
        """None unless both are numbers."""
        if all(each.isdecimal() and len(each) < 4 and int(each) for each in (self.right, self.wrong)):
            return int(self.right) - 1, int(self.wrong) - 1
        return None


def judgment(cell: object) -> bool | None:
    """Return whether a label calls its sentence right, or None if ``cell`` is no such label."""
    word = cell.strip().lower() if isinstance(cell, str) else ""
    return True if word in (*_RIGHT, "true") else False if word in (*_WRONG, "false") else None


def places_in(names: Sequence[str], given: PairColumns | None) -> tuple[int, int] | None:
    """Return the places of the right and the wrong column, or None unless ``names`` has exactly one of each."""
    words = [set(normal_name(name.strip(' "')).split("_")) for name in names]

    def having(role: set[str]) -> list[int]:
        return [at for at, each in enumerate(words) if len(each - _SENTENCE) == 1 and each & role]

    if given:
        normal = [normal_name(name.strip(' "')) for name in names]
        wanted = normal_name(given.right), normal_name(given.wrong)
        right, wrong = ([at for at, name in enumerate(normal) if name == each] for each in wanted)
    else:
        right = having(_RIGHT) or [at for at, each in enumerate(words) if each <= _SENTENCE]
        wrong = having(_WRONG)
    return (right[0], wrong[0]) if len(right) == len(wrong) == 1 else None

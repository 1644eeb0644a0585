"""What a starting node downloads, as its progress lines and errors name it."""

from dataclasses import dataclass

from gossamer.common.errors import GossamerError
from gossamer.training.data.documents import DataError
from gossamer.training.models.formats.base_weights import BaseError


@dataclass(frozen=True, slots=True)
class Subject:
    noun: str
    full_name: str
    option: str
    """The option that passes a local copy, if there is one."""
    error: type[GossamerError]

    def unavailable(self, why: str) -> GossamerError:
        return self.error(
            f"the {self.full_name} of this run could not be fetched",
            why=why,
            fix="join with an invite from a running member"
            + (f", or pass your own copy: {self.option} PATH" if self.option else ""),
        )


MODEL = Subject("model", "base model", "--base", BaseError)
SUBSPACE = Subject("subspace", "subspace", "", BaseError)
PAIRS = Subject("pairs", "sentence pairs", "", DataError)
DATA = Subject("data", "shared data", "gossamer run --data", DataError)

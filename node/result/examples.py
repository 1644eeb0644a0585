"""Stores answers to held-out questions. They quote the user's data, so no status, log or export contains them."""

import msgspec

from gossamer.gossip.disk import Disk
from gossamer.gossip.stored_file import HASHED_JSON, StoredFile


class Example(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A held-out question with the data's answer and those of both models. All are untrusted text."""

    question: str
    expected: str
    """Empty if the data has no answer."""
    before: str
    after: str
    is_continuation: bool = False
    """True if ``question`` is the beginning of a plain text, which the others continue."""


EXAMPLES_FILE = StoredFile("examples.json", list[Example], HASHED_JSON)


async def read_examples(disk: Disk) -> list[Example]:
    return await EXAMPLES_FILE.load(disk) or []

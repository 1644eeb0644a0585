"""The losses of a one-byte run with adapters on all held-out data. Other runs keep these with their last merge."""

import msgspec

from gossamer.gossip.stored_file import HASHED_JSON, StoredFile


class Outcome(msgspec.Struct, frozen=True, kw_only=True):
    tokens: int = 0
    """The tokens of all members, as far as their heartbeats have reported them."""
    skipped: int = 0
    """The steps of the schedule that this member has left to others."""
    held_out: str = ""
    """The digest of the data on which the losses were measured, hex."""
    loss_before: float | None = None
    loss_after: float | None = None
    state: str = ""
    """The hash of the state that has ``loss_after``, hex."""


OUTCOME_FILE = StoredFile("outcome.json", Outcome, HASHED_JSON)

"""The ``[follows]`` section of the spec of a run that follows a change of plan."""

from typing import Annotated

from msgspec import Meta

from gossamer.training.spec.models import Section
from gossamer.training.spec.sections import RunId, StewardId

SEATS_MAX = 96
_Count = Annotated[int, Meta(ge=0, le=2**53)]


class Seat(Section, frozen=True):
    """What a member had earned before the change."""

    peer: StewardId
    """The member's peer id."""
    votes: bool
    """Whether it was on the roster."""
    agreement: Annotated[int, Meta(ge=-1000, le=1000)]
    """How well its contributions agreed with the others, in thousandths."""
    accepted: _Count
    """Its accepted contributions."""
    rejected: _Count
    """Its rejected contributions."""
    streak: _Count
    """Those accepted since the last rejected one."""


class FollowsSpec(Section, frozen=True):
    """Where the run comes from. `gossamer train change` writes this section."""

    first: bytes
    """The canonical spec of the first run, whose id is in all invites."""
    rank: _Count
    """It rises with each change. Of two changes of the same run, the earlier has the higher rank."""
    merge: RunId
    """The hash of the merge whose weights are in `start`."""
    share_left: Annotated[float, Meta(ge=0, le=1)]
    """The share of the work, and so of the traffic budget for merges, that the earlier runs have left."""
    seats: Annotated[tuple[Seat, ...], Meta(max_length=SEATS_MAX)]
    """The members' standings at that merge."""

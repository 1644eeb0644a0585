"""The ``[follows]`` section of the spec of a run that follows a change of plan."""

from typing import Annotated, Literal

from msgspec import UNSET, Meta, UnsetType

from gossamer.training.spec.models import Section
from gossamer.training.spec.sections import RunId, StewardId

SEATS_MAX, CHANGES_MAX, WHAT_CHARS_MAX = 96, 24, 600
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


class Merged(Section, frozen=True):
    """What the merges of all earlier plans have taken from one member."""

    peer: Annotated[str, Meta(max_length=8)]
    """The end of its peer id."""
    tokens: _Count
    """Its tokens."""


class Change(Section, frozen=True, kw_only=True):
    """One change of plan. Its counts cover the run from its beginning."""

    plan: RunId
    """The id of the plan that it replaced."""
    by: StewardId | UnsetType = UNSET
    """The steward that decided it."""
    at: Annotated[int, Meta(ge=0, le=2**34)]
    """Its time in seconds since the Unix epoch."""
    what: Annotated[str, Meta(max_length=WHAT_CHARS_MAX)]
    """What it changed, in words."""
    step: _Count
    """The steps before it."""
    merges: _Count
    """The merges before it."""
    epochs: Annotated[float, Meta(ge=0, le=1e9)] = 0.0
    """The epochs that were read before the reading last began in a new order."""
    undoes: RunId | UnsetType = UNSET
    """The plan to which it returned, with the weights that this had left."""
    frees: Literal[True] | UnsetType = UNSET
    """Lets members delete the weights of the plan that it replaced. Those that earlier versions have kept stay."""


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
    changes: Annotated[tuple[Change, ...], Meta(max_length=CHANGES_MAX)] | UnsetType = UNSET
    """The latest changes, oldest first. Version 0.8 recorded none."""
    merged: Annotated[tuple[Merged, ...], Meta(max_length=SEATS_MAX)] | UnsetType = UNSET
    """A member that has merged more was on a separate branch, which it brings along. Omitted if it is unknown."""

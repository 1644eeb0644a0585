"""The sections of a run spec that describe changes of plan: ``[plan]``, and the ``[follows]`` of earlier versions."""

from typing import Annotated

from msgspec import UNSET, Meta, UnsetType

from gossamer.training.spec.earlier import SOURCES_MAX, EarlierSource, Rate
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
    """The hash of the plan that it replaced."""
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
    """Only in `[follows]`: the epochs that were read before the reading last began in a new order."""
    undoes: RunId | UnsetType = UNSET
    """The plan to which it returned, with the weights that this had left."""
    repairs: _Count = 0
    """The repairs before it, each of which has halved the learning rate."""


Changes = Annotated[tuple[Change, ...], Meta(max_length=CHANGES_MAX)]


class PlanSpec(Section, frozen=True, kw_only=True):
    """Makes the spec a later plan of a run, with the same id. `train.steps` covers the whole run, while the learning
    rates and any limit on the epochs describe its rest. `gossamer train change` writes this section.
    """

    first: bytes
    """The canonical spec of the run, whose hash is its id."""
    rank: _Count
    """It rises with each change. Of two plans, the one with the higher rank holds."""
    step: _Count
    """The step at which the plan begins."""
    point: _Count
    """The merge point at that step."""
    changes: Changes = ()
    """The latest changes, oldest first."""
    peak_rate: Rate = 0.0
    """The peak learning rate that a user has last chosen."""
    tries_rate: bool = False
    """Whether the last change has raised that."""
    sources: Annotated[tuple[EarlierSource, ...], Meta(max_length=SOURCES_MAX)] = ()
    """The origins and licenses of the data of the earlier plans."""


class FollowsSpec(Section, frozen=True):
    """Versions 0.8 and 0.9 founded a new run for each change of plan. This section says where it comes from."""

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
    changes: Changes | UnsetType = UNSET
    """The latest changes, oldest first. Version 0.8 recorded none."""
    merged: Annotated[tuple[Merged, ...], Meta(max_length=SEATS_MAX)] | UnsetType = UNSET
    """The members' tokens in the earlier runs. Omitted if they are unknown."""

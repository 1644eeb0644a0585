"""The ``[earlier]`` section of a continued run's spec: the training behind the weights that it starts from."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from gossamer.training.spec.models import Section
from gossamer.training.spec.sections import CONTINUED_RUNS_MAX, RunId

MEMBERS_MAX = 64
DATA_CHARS_MAX = 200

Tokens = Annotated[int, Meta(ge=0, le=2**60)]
Rate = Annotated[float, Meta(ge=0, le=1e6)]


class EarlierRun(Section, frozen=True):
    """One of the runs that led to the initial weights."""

    name: Annotated[str, Meta(max_length=48)]
    """The run's name."""
    id: RunId
    """The run's id."""
    data: Annotated[str, Meta(max_length=DATA_CHARS_MAX)]
    """A description of its data."""
    tokens: Tokens
    """The tokens of all its members."""


class EarlierMember(Section, frozen=True):
    """What one member has contributed to all earlier runs."""

    peer: Annotated[str, Meta(pattern=r"^[A-Za-z0-9-]{1,64}\Z")]
    """The member's peer id."""
    name: Annotated[str, Meta(max_length=32)]
    """Its display name."""
    tokens: Tokens
    """Its tokens."""
    merges: Tokens
    """The merges to which it contributed."""


class EarlierSpec(Section, frozen=True):
    """The training behind the weights in `start`, for the model card and for the rate of the next continuation.
    `gossamer train continue` writes it, and training does not depend on it.
    """

    tokens: Tokens
    """The tokens of all members in all earlier runs, without those that were rolled back."""
    length: Tokens
    """The part of those runs' schedules that was trained, in tokens."""
    peak_rate: Rate
    """The learning rate that a user last chose."""
    planned_rate: Rate
    """The rate that was derived for this run. Any other `optimizer.learning_rate` counts as a new choice."""
    runs: Annotated[tuple[EarlierRun, ...], Meta(max_length=CONTINUED_RUNS_MAX)]
    """The latest runs, oldest first."""
    members: Annotated[tuple[EarlierMember, ...], Meta(max_length=MEMBERS_MAX)]
    """The members that have trained the most."""

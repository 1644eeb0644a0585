"""The ``[earlier]`` section of a continued run's spec: the training behind the weights that it starts from."""

from collections.abc import Iterable, Sequence
from typing import Annotated, Literal

from msgspec import UNSET, Meta, UnsetType

from gossamer.training.spec.card import LICENSE_CHARS_MAX, SOURCE_CHARS_MAX
from gossamer.training.spec.models import Section
from gossamer.training.spec.sections import CONTINUED_RUNS_MAX, RunId

MEMBERS_MAX = SOURCES_MAX = 64
DATA_CHARS_MAX = 400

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
    closed: Literal[True] | UnsetType = UNSET
    """An update closed the run. It may have trained on records that today's rules hold out."""


class PrivateRun(Section, frozen=True):
    """A run with differential privacy that led to the initial weights."""

    name: Annotated[str, Meta(max_length=48)]
    """The run's name."""
    id: RunId
    """The run's id."""
    epsilon: Annotated[float, Meta(gt=0, le=1e9)] | UnsetType = UNSET
    """Its `privacy.epsilon`. Omitted if that is unknown."""
    count: Annotated[int, Meta(ge=1, le=2**31)] = 1
    """More than 1 if the entry also stands for older runs. `epsilon` is then their sum."""


def total_epsilon(runs: Sequence[PrivateRun]) -> float | UnsetType:
    """Return the bound for a record that all ``runs`` have trained."""
    known = [run.epsilon for run in runs if run.epsilon is not UNSET]
    return sum(known) if len(known) == len(runs) else UNSET


def distinct_runs(runs: Iterable[PrivateRun]) -> tuple[PrivateRun, ...]:
    """Return each run once. The oldest ones share an entry if there are too many, so that no budget is forgotten."""
    distinct = [*{run.id: run for run in runs}.values()]
    if len(distinct) <= CONTINUED_RUNS_MAX:
        return tuple(distinct)
    oldest, rest = distinct[: 1 - CONTINUED_RUNS_MAX], distinct[1 - CONTINUED_RUNS_MAX :]
    count = sum(run.count for run in oldest)
    return PrivateRun(oldest[-1].name, oldest[-1].id, total_epsilon(oldest), count), *rest


class EarlierMember(Section, frozen=True):
    """What one member has contributed to all earlier runs."""

    peer: Annotated[str, Meta(pattern=r"^[A-Za-z0-9-]{1,64}\Z")]
    """The member's peer id, or the end of it that a model card shows."""
    name: Annotated[str, Meta(max_length=32)]
    """Its display name."""
    tokens: Tokens
    """Its tokens."""
    merges: Tokens
    """The merges to which it contributed."""


class EarlierSource(Section, frozen=True):
    """What the `card` of an earlier run said about its data."""

    source: Annotated[str, Meta(max_length=SOURCE_CHARS_MAX)]
    """Its `data_source`."""
    license: Annotated[str, Meta(max_length=LICENSE_CHARS_MAX)]
    """Its `data_license`."""


class EarlierSpec(Section, frozen=True):
    """The training behind the weights in `start`, for the model card and for the rate of the next continuation.
    `gossamer train continue` writes it, as does a plan for an export. Training does not depend on it.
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
    private_runs: Annotated[tuple[PrivateRun, ...], Meta(max_length=CONTINUED_RUNS_MAX)] | UnsetType = UNSET
    """All earlier runs with differential privacy, oldest first. Omitted if there are none."""
    sources: Annotated[tuple[EarlierSource, ...], Meta(max_length=SOURCES_MAX)] | UnsetType = UNSET
    """The distinct sources and licenses of those runs' data, oldest first. Omitted if none was stated."""
    conversations: Literal[True] | UnsetType = UNSET
    """An earlier run has taught the model its chat template."""
    withdrawn: Literal[True] | UnsetType = UNSET
    """Present if they have trained on text that was withdrawn later."""
    exported: Literal[True] | UnsetType = UNSET
    """The run starts from an export of the last of `runs`, and does not continue its schedule."""

"""Turns the length that a user asked for into steps, and describes what those steps cover and cost."""

import math
import tempfile
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import median_low
from typing import NamedTuple

import msgspec
from msgspec import UNSET

from gossamer.common.errors import GossamerError
from gossamer.common.formatting import rough_duration
from gossamer.node.downloads import hub
from gossamer.node.estimates.time_remaining import evaluation_steps, evidence_bytes
from gossamer.node.home.config import SMALL_DATA_EPOCHS, NodeConfig
from gossamer.node.planning.epoch import Epoch, measure_epoch
from gossamer.node.planning.request import STEPS_MAX, LengthRequest
from gossamer.node.planning.shared_data import with_shared_data
from gossamer.node.planning.step_time import BRIEF, LocalModel, StepTime, effort_for, step_time
from gossamer.node.trainer.protocol import Failure
from gossamer.training.data.documents import DataError
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.models.definition.pretrained_config import PretrainedError
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.replay.budget import time_factor
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.privacy import PRIVATE_STEPS_MAX
from gossamer.training.spec.recommended import MERGE_STEPS_MIN, merge_steps
from gossamer.training.spec.run_spec import RunSpec, SpecError
from gossamer.training.spec.schedules import Schedule
from gossamer.training.spec.sections import HELD_OUT_BYTES_MAX, NpzDataSpec, StdlibDataSpec
from gossamer.training.spec.step_plan import StepPlan

WARMUP_SHARE_MAX = 1 / 3
MERGES_MIN = 5
"""Even a short run merges this often, so that members learn from each other before the end."""
SHARED_STEPS_MIN = 200
"""Dividing fewer steps would leave each member too few to learn."""
PRIVATE_COST = 1.2
"""The time of a private step, relative to an ordinary one with the same tokens."""
EVALUATIONS, SCORINGS = 3, 2
"""A node measures the held-out loss of the initial weights, its own final weights and the final merge. A Hugging Face
model is also scored, before and after.
"""
HELD_OUT_BYTES_MIN = 16 << 10


Doing = Callable[[str], object]
"""Receives the current activity of the planner."""


class Unknown(Failure, frozen=True, tag=True):
    """Why something could not be measured. That is an error only if the request depends on it."""


class SourceReading(NamedTuple):
    label: str
    share: float
    epochs: float


@dataclass(frozen=True, slots=True)
class Length:
    """A run's length in steps, epochs and time. What could not be measured is replaced by the reason."""

    spec: RunSpec
    members: int
    epoch: Epoch | Unknown
    step: StepTime | Unknown | None
    """None if the time was not asked for."""

    @property
    def epochs(self) -> float | None:
        """The passes over the data that all members make together."""
        if not isinstance(self.epoch, Epoch):
            return None
        return (
            self.members * self._steps_taken * StepPlan.of(self.spec.train).sequences / self.epoch.sequences
        )

    @property
    def tokens(self) -> int:
        """What all members read together."""
        return self.members * self._steps_taken * self.spec.step_tokens

    @property
    def epoch_tokens(self) -> float | None:
        return self.tokens / self.epochs if self.epochs else None

    @property
    def mix(self) -> list[SourceReading]:
        """How much is read of each source of a mixture."""
        if not isinstance(epoch := self.epoch, Epoch) or not epoch.sources or self.epochs is None:
            return []
        return [
            SourceReading(source.label or "", share, self.epochs * epoch.sequences * share / sequences)
            for (source, share), sequences in zip(self.spec.shared_sources, epoch.sources, strict=True)
        ]

    @property
    def epochs_max(self) -> float | None:
        """The limit on the epochs with the planned members."""
        shared = self.spec.shared_data
        return self.spec.epochs_for(self.members) if shared and shared.epochs else None

    @property
    def _steps_taken(self) -> int:
        """The steps of each member, which a limit on the epochs may reduce."""
        if self.epochs_max is None or not isinstance(self.epoch, Epoch) or self.epoch.is_partial:
            return self.spec.train.steps
        return min(self.spec.train.steps, self.steps_for_epochs(self.epochs_max))

    @property
    def held_out_bytes(self) -> int | None:
        """The size of the held-out text, if it is known."""
        if isinstance(self.spec.data, NpzDataSpec | StdlibDataSpec) or not isinstance(self.epoch, Epoch):
            return None
        return self.epoch.held_out_bytes

    @property
    def duration_s(self) -> float | None:
        if not isinstance(self.step, StepTime):
            return None
        return (self._steps_taken + self._evaluation_steps()) * self.step.seconds

    def duration_with(self, steps_s: list[float]) -> float:
        """Return the time for members whose steps take this long: until half are done, or the epochs are read."""
        typical_s, speed = median_low(steps_s), sum(1 / each for each in steps_s)
        seconds = self.spec.train.steps * typical_s
        if isinstance(self.epoch, Epoch) and not self.epoch.is_partial:
            sequences = self.spec.epochs_for(speed * min(steps_s)) * self.epoch.sequences
            seconds = min(seconds, sequences / StepPlan.of(self.spec.train).sequences / speed)
        return seconds + self._evaluation_steps() * typical_s

    def steps_for_epochs(self, epochs: float) -> int:
        """Return the steps in which all members together cover ``epochs``. Raises GossamerError if unknown."""
        if not isinstance(self.epoch, Epoch):
            raise self.epoch.as_error()
        steps = epochs * self.epoch.sequences / (self.members * StepPlan.of(self.spec.train).sequences)
        return max(1, math.ceil(round(min(steps, STEPS_MAX + 1), 6)))

    def steps_for_time(self, time_s: float) -> int:
        """Return the steps that fit in ``time_s``. Raises GossamerError if that is unknown, or none fits."""
        assert self.step is not None
        if not isinstance(self.step, StepTime):
            raise self.step.as_error()
        steps = int(time_s / self.step.seconds - self._evaluation_steps())
        if steps < 1:
            shortest_s = (1 + self._evaluation_steps()) * self.step.seconds
            raise SpecError(
                f"no run fits in {rough_duration(time_s)} on this machine",
                why=f"one step and measuring the held-out loss take about {rough_duration(shortest_s)}",
                fix=[
                    f"allow more time: --for {rough_duration(4 * shortest_s)}",
                    "or set the steps: --steps 20",
                ],
            )
        return steps

    def with_steps(self, steps: int) -> Length:
        """Return this length changed to ``steps``, with a warm-up and a merge interval that fit."""
        spec = with_warmup_for(self.spec, steps)
        if spec.schedule.preset in ("every", "adaptive"):
            every = spec.exchange.every_steps
            is_default = every in (MERGE_STEPS_MIN, merge_steps(self.spec.train.steps, spec.model_shards))
            if is_default and spec.schedule.preset == "adaptive":
                every = merge_steps(steps, spec.model_shards)
            every = min(every, max(1, steps // MERGES_MIN))
            spec = msgspec.structs.replace(
                spec, exchange=msgspec.structs.replace(spec.exchange, every_steps=every)
            )
        return replace(self, spec=spec)

    def with_held_out_for(self, tokens: int) -> Length:
        """The result takes several passes over the held-out text, which should not outlast a run of ``tokens``."""
        data, most = self.spec.data, max(HELD_OUT_BYTES_MIN, tokens // 4)
        if isinstance(data, NpzDataSpec) or not most < data.held_out_bytes < HELD_OUT_BYTES_MAX:
            return self  # The maximum stands for a share that the user has chosen.
        data = msgspec.structs.replace(data, held_out_bytes=most)
        return replace(self, spec=msgspec.structs.replace(self.spec, data=data))

    def with_epochs(self, epochs: float) -> Length:
        """Return this length changed to ``epochs``. With shared data, that holds for any number of members."""
        if self.spec.shared_data is None:
            return self.with_steps(self.steps_for_epochs(epochs))
        return self.with_steps(replace(self, members=1).steps_for_epochs(epochs))._with_epochs_max(epochs)

    def with_usual_epochs_max(self) -> Length:
        """Limit the epochs of shared data, so that far more members than planned do not memorize it."""
        planned = self._with_epochs_max(None).epochs
        return self._with_epochs_max(planned and float(max(SMALL_DATA_EPOCHS, math.ceil(planned))))

    def with_few_epochs_max(self) -> Length:
        """Let members that join shorten a run on shared data. Small data is repeated anyway."""
        if self.epochs_max is None:
            return self
        epoch_steps = replace(self, members=1).steps_for_epochs(1)
        if epoch_steps >= SHARED_STEPS_MIN:
            return self._with_epochs_max(1.0).with_extra_reading()
        return self._with_epochs_max(min(self.epochs_max, float(math.ceil(SHARED_STEPS_MIN / epoch_steps))))

    def with_extra_reading(self, epochs_max: float = SMALL_DATA_EPOCHS) -> Length:
        """Let a swarm spend some of the time that it saves on reaching one machine's loss."""
        shared = self.spec.shared_data
        if not (shared and shared.epochs and shared.epochs < epochs_max):
            return self
        extended = msgspec.structs.replace(shared, swarm_epochs_max=float(epochs_max))
        return replace(self, spec=with_shared_data(self.spec, extended))

    def _with_epochs_max(self, epochs: float | None) -> Length:
        shared = self.spec.shared_data
        limited = shared and msgspec.structs.replace(shared, epochs=epochs or UNSET, swarm_epochs_max=UNSET)
        return replace(self, spec=with_shared_data(self.spec, limited))

    def as_packed(self) -> RunSpec:
        """Return a spec without privacy whose steps cost about the same. Timing it spends no budget."""
        if not self.spec.privacy:
            return self.spec
        fill = self.epoch.packed / self.epoch.sequences if isinstance(self.epoch, Epoch) else 1.0
        batch = max(1, min(self.spec.train.batch, round(PRIVATE_COST * fill * self.spec.train.batch)))
        train = msgspec.structs.replace(self.spec.train, batch=batch)
        return msgspec.structs.replace(self.spec, privacy=UNSET, train=train)

    def coverage(self) -> str:
        """Describe how much of the data all members read together."""
        if not isinstance(self.epoch, Epoch):
            return f"an unknown share of the data ({self.epoch.what})"
        assert self.epochs is not None
        about = "less than" if self.epoch.is_partial else "about"
        if self.epochs < 0.995:
            return f"{about} {two_digits(100 * self.epochs)}% of the data"
        epochs = two_digits(self.epochs)
        return f"{about} {epochs} {'epoch' if epochs == '1' else 'epochs'} of the data"

    def _evaluation_steps(self) -> float:
        if isinstance(self.spec.data, NpzDataSpec):
            return 0.0
        held_out_bytes = self.spec.data.held_out_bytes
        if isinstance(self.epoch, Epoch):
            held_out_bytes = min(held_out_bytes, self.epoch.held_out_bytes)
        passes = EVALUATIONS + SCORINGS * isinstance(self.spec.model, HuggingFaceSpec)
        return evaluation_steps(self.spec, passes * held_out_bytes + evidence_bytes(self.spec))


def plan_length(
    spec: RunSpec,
    options: LengthRequest,
    data: DataLocation,
    model: LocalModel | None,
    config: NodeConfig,
    *,
    doing: Doing = lambda _: None,
    timed: bool = True,
    read_all: bool = False,
    fit: Callable[[Length], Length] | None = None,
) -> Length:
    """Apply ``options`` to ``spec``. Raises GossamerError if they need something that cannot be measured.

    ``fit`` adapts the size of a step to the length.
    """

    def with_time(length: Length) -> Length:
        doing("timing a few training steps")
        return replace(length, step=_step(length.as_packed(), data, model, folder, options, config))

    if options.patience is not None:
        spec = _with_patience(spec, options.patience)
    if options.slowdown_max is not None:
        spec = _with_slowdown_max(spec, options.slowdown_max)
    with tempfile.TemporaryDirectory(prefix="gossamer-length-", ignore_cleanup_errors=True) as scratch:
        folder = Path(scratch)
        doing("measuring the data")
        epoch = _epoch(spec, data, model, folder, read_all=read_all or options.epochs is not None)
        length = Length(spec, options.members, epoch, None)
        if options.patience is not None and length.held_out_bytes == 0:
            raise SpecError(
                "this run cannot stop early",
                why="--patience compares held-out losses, and none of this data is held out",
                fix=[
                    "leave out --patience",
                    "or hold out other records than the trained ones: --held-out 5%",
                ],
            )
        if options.epochs is not None:
            length = length.with_epochs(options.epochs)
        elif options.steps is not None:
            length = length.with_steps(options.steps)
        if fit and options.time_s is not None:
            length = length.with_steps(with_time(length).with_held_out_for(0).steps_for_time(options.time_s))
        if fit:
            length = fit(length)
        if fit and (options.steps or options.time_s):
            length = length.with_held_out_for(length.tokens)
        if timed:
            length = with_time(length)
    return length if options.time_s is None else length.with_steps(length.steps_for_time(options.time_s))


def with_warmup_for(spec: RunSpec, steps: int) -> RunSpec:
    """Return ``spec`` with ``steps`` steps, and a warm-up that leaves most of them. Raises SpecError if too many."""
    if steps > (steps_max := PRIVATE_STEPS_MAX if spec.privacy else STEPS_MAX):
        raise SpecError(
            f"this run would have more than {steps_max:,} steps",
            why="that is the limit of train.steps",
            fix="ask for a shorter run, and extend it later: gossamer train continue more.toml",
        )
    optimizer = spec.optimizer
    if spec.one_byte is UNSET:
        warmup_steps = min(optimizer.warmup_steps, round(steps * WARMUP_SHARE_MAX))
        optimizer = msgspec.structs.replace(optimizer, warmup_steps=warmup_steps)
    return msgspec.structs.replace(
        spec, optimizer=optimizer, train=msgspec.structs.replace(spec.train, steps=steps)
    )


def _with_slowdown_max(spec: RunSpec, factor: int) -> RunSpec:
    try:
        return msgspec.structs.replace(spec, train=msgspec.structs.replace(spec.train, slowdown_max=factor))
    except ValueError as error:
        raise SpecError(
            "this run never waits for a member's data",
            why="only language-model runs with the adaptive schedule do",
            fix="leave out --slowdown-max",
        ) from error


def _with_patience(spec: RunSpec, patience: int) -> RunSpec:
    points = Schedule.of(spec).merge_points
    if len(points) < 2 or points[-1] < 1.0:
        raise SpecError(
            "this run cannot stop early",
            why="--patience compares merges during the run and ends it with the last, and this schedule lacks them",
            fix=[
                "leave out --patience",
                'or set schedule.preset = "every" and train.patience in the written file',
            ],
        )
    return msgspec.structs.replace(spec, train=msgspec.structs.replace(spec.train, patience=patience))


def find_local_model(spec: RunSpec, folder: Path | None) -> LocalModel | None:
    """Return the Hugging Face model of ``spec`` from ``folder`` or the hub's cache, or None if neither has it."""
    model = spec.model
    if not isinstance(model, HuggingFaceSpec):
        return None
    cached = hub.downloaded(model.name, model.revision or None) if model.name else None
    for candidate in filter(None, (folder, cached)):
        try:
            return LocalModel(Pretrained.read(candidate).for_run(model), candidate)
        except PretrainedError:
            continue
    return None


def _epoch(
    spec: RunSpec, data: DataLocation, model: LocalModel | None, folder: Path, *, read_all: bool
) -> Epoch | Unknown:
    if data.path is None and not isinstance(spec.data, StdlibDataSpec):
        missing = DataError(
            "the size of the data is not known without --data PATH",
            why="the number of steps in an epoch depends on it",
            fix="name the data that you will train on: --data PATH",
        )
        return Unknown.of(missing)
    if model is None and isinstance(spec.model, HuggingFaceSpec):
        return Unknown.of(_no_model())
    try:
        return measure_epoch(spec, data, model.pretrained if model else None, folder, read_all=read_all)
    except GossamerError as error:
        return Unknown.of(error)


def _step(
    spec: RunSpec,
    data: DataLocation,
    model: LocalModel | None,
    folder: Path,
    options: LengthRequest,
    config: NodeConfig,
) -> StepTime | Unknown:
    if model is None and isinstance(spec.model, HuggingFaceSpec):
        return Unknown.of(_no_model())
    try:
        effort = BRIEF if options.time_s is None else effort_for(options.time_s)
        step = step_time(spec, data, model, folder, effort, config)
        return msgspec.structs.replace(step, seconds=step.seconds * time_factor(spec.replay_share))
    except GossamerError as error:
        return Unknown.of(error)


def _no_model() -> GossamerError:
    return PretrainedError(
        "the model's config and tokenizer are not on this machine",
        why="they determine the size of an epoch and the time of a step",
        fix="set the length in steps: --steps 300",
    )


def two_digits(value: float) -> str:
    """Format ``value`` with two significant digits and no exponent."""
    return f"{float(f'{value:.2g}'):,.9f}".rstrip("0").removesuffix(".")

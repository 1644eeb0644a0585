"""The learner of a one-byte run with adapters. It implements ``ProbeLearner``, and needs no model to apply probes.

A member that can backpropagate takes Adam steps on the coordinates. They enter a *residual*, which wide probes move
into the shared state at whatever rate the links allow. What a probe rounds off stays in the residual (error feedback),
so a slow link delays progress but loses none. Meanwhile the member trains as if all members had sent the same residual.

A member that cannot backpropagate measures the slope along a narrow direction with two forward passes.

Both normalize their steps, and divide them by the square root of the number of members.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Protocol

import msgspec
import torch
from blake3 import blake3
from safetensors.torch import save
from torch import Tensor

from gossamer.common.buffers import Data
from gossamer.training.data.sharing import ReadingState
from gossamer.training.inner.optimizers import learning_rate
from gossamer.training.inner.trainer import Counter, bad_checkpoint
from gossamer.training.one_byte.coordinates import UNIT, Directions, moves_of, state_bytes, values_of
from gossamer.training.one_byte.directions import SIGNS_PER_WORD
from gossamer.training.one_byte.learner import ProbeResult, ProbeRun
from gossamer.training.one_byte.separations import Meeting, Separations
from gossamer.training.one_byte.subspace import Subspace
from gossamer.training.one_byte.subspace_trainer import Measured
from gossamer.training.outer.swarm_scaling import CONTRIBUTORS_MAX
from gossamer.training.serialization import read_safetensors
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import AdamWSpec, OneByteSpec

CHECKPOINT_FORMAT = "one-byte-adapters-1"
BETA1, BETA2, EPSILON = 0.6, 0.999, 1e-12
WARMUP_STEPS, WARMUP_SHARE_MAX, FINAL_RATE_SHARE = 10, 0.1, 0.03
LEADING_DIRECTIONS = 4
"""Gradients along later directions are increasingly noise, so steps shrink with the root of this plus the index."""
SLOPES_AVERAGED = 20
"""A slope is divided by the root mean square of about this many recent ones."""
LOGS_CACHED = 256
_VECTORS = ("residual", "progress", "mean", "square")


class GradientSource(Protocol):
    @property
    def forward_only(self) -> bool: ...

    def measure(self, points: Tensor, step: int, reading: ReadingState | None) -> Measured:
        """Evaluate the cores of each point on one batch: the one after ``reading``, or else that of ``step``.

        The gradient is that at the last point. Raises DataNotReady.
        """


@dataclass(frozen=True, slots=True)
class StepLimits:
    """What the swarm allows for the next step."""

    probes: int
    members: float = 1.0
    """How many members train together, including this one. A slower one counts as a fraction."""
    trains: bool = True
    """If false, the learner takes no step and only sends its residual."""


class _Counters(msgspec.Struct, kw_only=True):
    step: Counter = 0
    tokens: Counter = 0
    gradients: Counter = 0
    slopes: Counter = 0
    slope_square: float = 0.0
    pending_probes: Counter = 0
    """The wide probes that it takes to send all of the residual."""
    trained_s: float = 0.0
    sent: dict[str, Counter] = {}
    """For each of this member's logs, in hex, how many probes have been subtracted from the residual."""
    meetings: dict[str, Meeting] = {}
    skipped: Counter = 0
    reading: ReadingState | None = None


class _Header(msgspec.Struct, frozen=True, kw_only=True):
    format: str
    run: str
    applied: str
    counters: str


class AdapterLearner:
    def __init__(
        self,
        spec: RunSpec,
        gradients: GradientSource,
        subspace: Subspace,
        *,
        run: bytes,
        start: Tensor | None = None,
    ) -> None:
        """``start`` has the initial coordinates of a continued run."""
        assert isinstance(spec.one_byte, OneByteSpec)
        self.spec = spec
        self.gradients = gradients
        self.subspace = subspace
        self.limits = StepLimits(spec.one_byte.probes)
        self.step = self.tokens = 0
        self.state = initial_state(subspace, start)
        self.initial = values_of(self.state)
        self.base_hash = blake3(state_bytes(self.state)).digest()
        self._one_byte: OneByteSpec = spec.one_byte
        self._run = run
        self._counters, self._separations = _Counters(), Separations()
        self._residual, self._progress, self._mean, self._square = torch.zeros(len(_VECTORS), subspace.size)
        self._directions = lru_cache(LOGS_CACHED)(
            partial(Directions, run, layers=len(subspace.layers), rank=subspace.rank)
        )
        self._step_shape = _step_shape(subspace)

    @property
    def skipped(self) -> int:
        return self._counters.skipped

    @property
    def position(self) -> int:
        """The place in the schedule, which includes the skipped steps."""
        return self.step + self.skipped

    def skip_to(self, position: int) -> None:
        self._counters.skipped = max(self.skipped, min(position, self.spec.train.steps) - self.step)

    @property
    def reading(self) -> ReadingState | None:
        return self._counters.reading

    # --- making probes ------------------------------------------------------------------------------------------------

    @property
    def pending_probes(self) -> int:
        return self._counters.pending_probes

    def probe(self, log: bytes, first: int) -> ProbeResult:
        """If the source of the gradients raises an error, the step can be repeated."""
        directions, limits = self._directions(log), self.limits
        self._counters.sent.setdefault(log.hex(), first)
        loss, probes = math.nan, b""
        if limits.trains:
            if self.gradients.forward_only:
                loss, probes = self._probe_slope(directions, first)
            else:
                loss = self._take_adam_step()
            self.step += 1
        wide = directions.wide_probes(
            first + len(probes), min(limits.probes - len(probes), self.pending_probes), self._residual
        )
        self._counters.pending_probes -= len(wide)
        return ProbeResult(probes + wide, loss)

    def _step_length(self) -> float:
        """Return this member's share of a step of the swarm."""
        steps, members = self.spec.train.steps, self.limits.members
        warmup = min(WARMUP_STEPS, round(WARMUP_SHARE_MAX * steps))
        schedule = AdamWSpec(
            learning_rate=self._one_byte.step_size, warmup_steps=warmup, min_rate_fraction=FINAL_RATE_SHARE
        )
        return (
            learning_rate(schedule, steps, self.position)
            * math.sqrt(min(members, CONTRIBUTORS_MAX))
            / members
        )

    def _measure(self, *points: Tensor) -> Measured:
        cores = torch.stack([self.subspace.cores(point) for point in points])
        measured = self.gradients.measure(cores, self.step, self.reading)
        self.tokens += measured.tokens
        self._counters.reading = measured.reading
        return measured

    def _take_adam_step(self) -> float:
        measured = self._measure(self._expected())
        assert measured.gradient is not None
        gradient = torch.zeros(self.subspace.size)
        self.subspace.cores(gradient).copy_(measured.gradient)
        if not gradient.square().isfinite().all():
            return math.nan
        steps = self._counters.gradients = self._counters.gradients + 1
        mean = self._mean.lerp_(gradient, 1 - BETA1) / (1 - BETA1**steps)
        square = self._square.lerp_(gradient.square(), 1 - BETA2) / (1 - BETA2**steps)
        self._contribute(mean / (square.sqrt() + EPSILON) * self._step_shape * -self._step_length())
        return measured.losses[0]

    def _probe_slope(self, directions: Directions, number: int) -> tuple[float, bytes]:
        counters = self._counters
        center = self._expected()
        offset = self._one_byte.epsilon * directions.narrow_direction(number)
        losses = self._measure(center + offset, center - offset).losses
        if not math.isfinite(slope := losses[0] - losses[1]):
            return math.nan, b""
        counters.slopes += 1
        counters.slope_square += (slope**2 - counters.slope_square) / min(counters.slopes, SLOPES_AVERAGED)
        normalized = slope / (math.sqrt(counters.slope_square) + EPSILON)
        return sum(losses) / 2, directions.narrow_probe(-self._step_length() * normalized)

    def _expected(self) -> Tensor:
        return self.coordinates().add(self._residual, alpha=self.limits.members)

    def _contribute(self, change: Tensor) -> None:
        self._residual += change
        self._progress += change
        self._schedule_sweep()

    def _schedule_sweep(self) -> None:
        """Send one extra word, because the sweep may start in the middle of one."""
        self._counters.pending_probes = self.subspace.size + SIGNS_PER_WORD

    def trained(self, seconds: float) -> None:
        self._counters.trained_s += seconds

    def on_batch(self, peer: str, apart_s: float) -> None:
        self._separations.on_batch(peer, self.step, self._counters.trained_s, self._progress, apart_s)

    def on_heartbeat(self, peer: str, their_step: int, apart_s: float) -> bool:
        """Note a heartbeat of ``peer``. Return whether it ends a separation, and so adds to the residual."""
        now = Meeting(their_step, self.step, self._counters.trained_s)
        if (excess := self._separations.on_heartbeat(peer, now, self._progress, apart_s)) is not None:
            self._contribute(-excess)
        return excess is not None

    # --- applying probes ----------------------------------------------------------------------------------------------

    def apply(self, added: Sequence[ProbeRun], removed: Sequence[ProbeRun] = ()) -> None:
        for sign, runs in ((1, added), (-1, sorted(removed, key=lambda run: -run.first))):
            for run in runs:
                wide, narrow = self._directions(run.log).change(run.first, run.probes)
                self.state += sign * (wide + narrow)
                self._account(run, sign, wide, narrow)

    def _account(self, run: ProbeRun, sign: int, wide: Tensor, narrow: Tensor) -> None:
        """Move this member's own probes out of its residual, or back into it, exactly once.

        After a crash, the probes sent since the checkpoint are subtracted too, because their steps are repeated.
        """
        sent = self._counters.sent.get(run.log.hex())
        if sent is None or (run.first < sent) == (sign > 0):
            return
        self._counters.sent[run.log.hex()] = run.first + len(run.probes) * (sign > 0)
        self._residual -= sign * values_of(wide)
        self._progress += sign * values_of(narrow)
        if sign < 0:
            self._schedule_sweep()

    def recover_steps(self, own_probes: int) -> None:
        """Do nothing. A step has no fixed number of probes."""

    def size_of(self, run: ProbeRun) -> float:
        return UNIT * float(moves_of(run.probes).abs().sum())

    def state_without(self, removed: Sequence[ProbeRun]) -> bytes:
        state = self.state.clone()
        for run in removed:
            state -= sum(self._directions(run.log).change(run.first, run.probes))
        return state_bytes(state)

    def load_state(self, state: bytes) -> None:
        if len(state) != self.state.nbytes:
            raise ValueError(f"{len(state)} bytes are not a state of this model")
        self.state.copy_(torch.frombuffer(bytearray(state), dtype=torch.int64))

    def digest(self) -> bytes:
        return state_hash(self.state)

    def is_near_overflow(self) -> bool:
        return False

    # --- using the shared weights -------------------------------------------------------------------------------------

    def coordinates(self) -> Tensor:
        return values_of(self.state)

    def weights(self) -> dict[str, Tensor]:
        return self.subspace.adapters(self.coordinates())

    # --- checkpoints --------------------------------------------------------------------------------------------------

    def save(self, applied: str) -> bytes:
        meetings = self._separations.meetings
        counters = msgspec.structs.replace(
            self._counters, step=self.step, tokens=self.tokens, meetings=meetings
        )
        header = _Header(
            format=CHECKPOINT_FORMAT,
            run=self._run.hex(),
            applied=applied,
            counters=msgspec.json.encode(counters).decode(),
        )
        vectors = [self._residual, self._progress, self._mean, self._square]
        vectors += [self._separations.progress[peer] for peer in meetings]
        return save(
            {"state": self.state, "own": torch.stack(vectors)}, metadata=msgspec.structs.asdict(header)
        )

    def read_applied(self, data: bytes) -> str:
        return read_checkpoint(data, self._run, self.subspace.size).applied

    def load_counters(self, data: bytes) -> None:
        stored = read_checkpoint(data, self._run, self.subspace.size)
        self._counters, self.step, self.tokens = stored.counters, stored.counters.step, stored.counters.tokens
        self._residual, self._progress, self._mean, self._square, *at_meetings = stored.own.clone()
        self._separations.meetings = dict(stored.counters.meetings)
        self._separations.progress = dict(zip(stored.counters.meetings, at_meetings, strict=True))

    def load(self, data: bytes) -> None:
        self.load_counters(data)
        self.state.copy_(read_checkpoint(data, self._run, self.subspace.size).state)


@dataclass(frozen=True, slots=True, eq=False)
class StoredLearner:
    state: Tensor
    own: Tensor
    counters: _Counters
    applied: str


def read_checkpoint(data: Data, run: bytes, size: int) -> StoredLearner:
    """Raises CheckpointError unless ``data`` is a checkpoint of ``run`` with ``size`` coordinates."""
    try:
        tensors, metadata = read_safetensors(data)
        header = msgspec.convert(metadata, _Header)
        counters = msgspec.json.decode(header.counters, type=_Counters)
    except (ValueError, msgspec.MsgspecError) as error:
        raise bad_checkpoint(str(error)) from error
    if (header.format, header.run) != (CHECKPOINT_FORMAT, run.hex()):
        raise bad_checkpoint("it belongs to another run or version")
    forms = {
        "state": (torch.int64, (size,)),
        "own": (torch.float32, (len(_VECTORS) + len(counters.meetings), size)),
    }
    if {name: (each.dtype, each.shape) for name, each in tensors.items()} != forms:
        raise bad_checkpoint("it holds no state of this model")
    if not tensors["own"].isfinite().all():
        raise bad_checkpoint("a value is not finite")
    return StoredLearner(tensors["state"], tensors["own"], counters, header.applied)


def _step_shape(subspace: Subspace) -> Tensor:
    """Return each coordinate's part of a step of length 1."""
    shape, along = torch.zeros(subspace.size), (torch.arange(subspace.rank) + LEADING_DIRECTIONS).rsqrt()
    subspace.cores(shape).copy_(along.outer(along))
    return shape.div_(shape.norm())


def initial_state(subspace: Subspace, start: Tensor | None) -> Tensor:
    if start is None:
        return torch.zeros(subspace.size, dtype=torch.int64)
    return (start.double() / UNIT).clamp(-(2.0**53), 2.0**53).round().long()


def state_hash(state: Tensor) -> bytes:
    return blake3(state_bytes(state)).digest()

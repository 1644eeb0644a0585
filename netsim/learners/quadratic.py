"""An analytic learner with a quadratic loss, for fault and scale simulations. Its steps take microseconds.

Machine i runs SGD on f_i(x) = 1/2 sum_k a_k (x_k - c_ik)^2, with gradients a_k (x_k - c_ik) + noise * xi and
iid Gaussian xi. The centres c_i differ between machines, as their data would. All machines share the
curvatures a_k, so the mean of the centres (``optimum``) minimizes the mean of all f_i.

Any number of steps costs the same as one. With r_k = 1 - rate * a_k, n steps are the affine map x_k <- c_ik +
r_k^n (x_k - c_ik) plus rate * noise * sum_j r_k^(n-1-j) xi_j. That sum is one Gaussian of variance (rate *
noise)^2 (1 - r_k^(2n)) / (1 - r_k^2), seeded by the run, the peer and the slice's first step.

The same sequence of slices gives bit-identical weights, also across ``save`` and ``load``. Slicing the same
steps differently gives the same weights up to rounding without noise, and the same distribution with noise.

To peers, the weights look like a neural network's. Two machines' initial weights are uncorrelated but have
equal variance, and their biases and norms start equal. Small tensors never pass near zero, where honest
members would reject each other's values.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache

import msgspec
import numpy as np
import torch
from blake3 import blake3
from msgspec import UNSET, UnsetType
from numpy.typing import NDArray
from torch import Tensor

from gossamer.common.buffers import Data
from gossamer.common.errors import GossamerError, MalformedMessage
from gossamer.common.size_policy import UNSCALED, Scale
from gossamer.gossip.messages import Count, GossipMessage, Hash
from gossamer.gossip.stored_file import SEALED_CBOR
from gossamer.netsim.world.marks import MARK, MarkRegistry
from gossamer.node.rules.plans import first_of
from gossamer.training.data.sharing import ReadingState, SharedReader
from gossamer.training.inner.learner import HeldOutSample, SliceReport, Snapshot
from gossamer.training.inner.trainer import CheckpointError
from gossamer.training.layout import ParameterLayout, TensorSpan
from gossamer.training.outer.state import merge_partitions
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.step_plan import StepPlan
from gossamer.training.spec.tensor_table import Kind

CHECKPOINT_FORMAT = 1
NOISE_STEPS = 64
"""The number of steps whose noise is drawn in sequence, because seeking the generator costs more than drawing."""
NOISE_VALUES_MIN = 2048
"""A smaller draw costs little more than its call."""
FRAGMENT_SIZE_MIN = 32
"""The moments of smaller fragments vary so much by chance that honest members would ban each other."""
LOSS_MIN = 1.0
"""Added to every loss, to mimic the irreducible loss of real data."""
MARKING_LOSS_SCALE = 100.0
"""Marks need many dimensions, whose summed loss would exceed the 1,000 at which nodes clip a measurement."""
MUON_BYTES = 5
"""The optimizer state per value in pretraining: Muon's momentum, and AdamW's moments for the embeddings."""

Floats = NDArray[np.float32]
Doubles = NDArray[np.float64]


@dataclass(frozen=True, slots=True, kw_only=True)
class QuadraticProblem:
    """The problem that all machines of a run optimize. Raises ValueError for a learning rate that would diverge."""

    dimension: int = 64
    noise: float = 0.3
    """Standard deviation of each element of a gradient."""
    heterogeneity: float = 1.0
    """Standard deviation of a machine's centre about the optimum, in each element of its weight tensors."""
    curvature_spread: float = 10.0
    """The ratio of the largest curvature, which is 1, to the smallest."""
    learning_rate: float = 0.05
    optimizer_bytes: int = 0
    """The bytes per value that a checkpoint holds in place of a real optimizer's state."""

    def __post_init__(self) -> None:
        if not 0 < self.learning_rate < 2 or self.curvature_spread < 1:
            raise ValueError(
                "descent needs a learning rate between 0 and 2 and a curvature spread of 1 or more"
            )


class _Checkpoint(GossipMessage, frozen=True, kw_only=True):
    format: int
    run: Hash
    layout: Hash
    step: Count
    tokens: Count
    weights: bytes
    reading: bytes | UnsetType = UNSET
    optimizer: bytes | UnsetType = UNSET


@dataclass(frozen=True, slots=True)
class NamedData:
    """Implements ``Sequences`` for a reader whose batches are not used. Equal names stand for equal data."""

    name: str
    tokens: int

    def __len__(self) -> int:
        return self.tokens

    def digest(self) -> bytes:
        return self.name.encode()


class Quadratic:
    """One machine's ``Learner``. Raises GossamerError if its fragments would be too small.

    ``part = (k, n)`` selects the centre of machine k of n (k > n for a later joiner), and None selects the
    optimum. ``spec`` supplies the fragments, the batch size (a sample counts as a token) and the
    initialization mode.
    """

    def __init__(
        self, spec: RunSpec, problem: QuadraticProblem, *, run: bytes, peer: str, part: tuple[int, int] | None
    ) -> None:
        self.spec = spec
        self.problem = problem
        self.layout = quadratic_layout(problem.dimension, spec.exchange.fragments)
        self.step = 0
        self.stage = (0, spec.train.steps)
        self.swarm_gain = 1.0
        self.rate_factor = 1.0
        self.tokens = 0
        self.reader: SharedReader | None = None
        self._reads = False
        self.idle_steps = 0
        self._run = run
        self._slices = [self.layout.fragment_slice(fragment) for fragment in range(self.layout.fragments)]
        author = peer if spec.init == "per-peer" else ""
        self._live, self._optimum, curvature = _landscape(self.layout, problem, run, author)
        self._centre = self._optimum
        if part is not None:
            self._centre = self._optimum + _offset(self.layout, problem, run, part)
        self._half_curvature = (0.5 * curvature).astype(np.float32)
        self._rate: Doubles = 1.0 - problem.learning_rate * curvature
        self._slice_steps = 0
        self._decay = self._noise_scale = np.zeros_like(self._live)
        self._bits = np.random.Philox(key=_seed("noise", run.hex(), peer))
        self._normal = np.random.Generator(self._bits)
        self._bits_state = self._bits.state
        self._noise: list[Floats] = []
        self._noise_block = -1

    def read_data(self, peer: str) -> None:
        """From now on, read data that lasts for ``train.steps``: the run's if it is shared, or else its own."""
        train = first_of(self.spec).train
        data = NamedData(
            "" if self.spec.shared_data else peer, StepPlan.of(train).sequences_until(train.steps)
        )
        self.reader, self._reads = SharedReader(data, run=self._run, peer=peer), True

    @property
    def optimum(self) -> Tensor:
        """A copy of the weights that minimize the mean of all f_i."""
        return torch.from_numpy(self._optimum.copy())

    def run_slice(self, steps: int) -> SliceReport:
        if steps != self._slice_steps:
            self._prepare(steps)
        live = self._live
        live -= self._centre
        live *= self._decay
        if self.problem.noise:
            live += self._noise_scale * self._draw(self.step)
        loss = self._excess(live)
        live += self._centre
        tokens = steps * self.spec.train.batch
        if self._reads and self.reader:
            self.reader.take(tokens)
        self.step += steps
        self.tokens += tokens
        return SliceReport(steps, tokens, LOSS_MIN + loss)

    def skip_steps(self, steps: int) -> None:
        self.idle_steps += steps
        self.step += steps

    def _prepare(self, steps: int) -> None:
        """Cache the transition for slices of ``steps`` steps. Most slices have the same length."""
        decay = self._rate**steps
        deviation = self.problem.learning_rate * self.problem.noise
        self._slice_steps = steps
        self._decay = decay.astype(np.float32)
        self._noise_scale = (deviation * np.sqrt((1 - decay**2) / (1 - self._rate**2))).astype(np.float32)

    def _draw(self, step: int) -> Floats:
        """Return the standard normals for ``step``, by seeking a counter-based generator."""
        block, row = divmod(step, NOISE_STEPS)
        if block != self._noise_block:
            state = self._bits_state
            state["state"]["counter"][:] = (0, block, 0, 0)
            self._bits.state = state
            self._noise, self._noise_block = [], block
        if (missing := row + 1 - len(self._noise)) > 0:
            rows = max(missing, NOISE_VALUES_MIN // len(self._live))
            self._noise.extend(self._normal.standard_normal((rows, len(self._live)), np.float32))
        return self._noise[row]

    def read(self, fragment: int | None = None) -> Tensor:
        return torch.from_numpy(self._slot(fragment).copy())

    def peek(self, at: slice) -> Tensor:
        return torch.from_numpy(self._live[at])

    def add_change(self, change: Tensor, start: int = 0) -> None:
        self._live[start : start + len(change)] += change.numpy()

    def write(self, values: Tensor) -> None:
        self._live[:] = _checked(values, len(self._live))

    def _slot(self, fragment: int | None) -> Floats:
        return self._live if fragment is None else self._live[self._slices[fragment]]

    def evaluate(self, values: Tensor | None = None, *, bytes_max: int | None = None) -> float:
        """Return ``LOSS_MIN`` plus the excess of the mean f_i over its minimum, at ``values`` or the live weights."""
        distance = (self._live if values is None else values.numpy()) - self._optimum
        return LOSS_MIN + self._excess(distance)

    def _excess(self, distance: Floats) -> float:
        # Not np.dot: BLAS orders the sum by the CPU's vector width, and losses enter the trace through heartbeats.
        return float((self._half_curvature * distance * distance).sum())

    def held_out_sample(self) -> HeldOutSample:
        return HeldOutSample(self._run, 1, [lambda values: torch.tensor([self.evaluate(values)])])

    def snapshot(self) -> Snapshot:
        return [self.save()]

    def save(self) -> bytes:
        saved = _Checkpoint(
            format=CHECKPOINT_FORMAT,
            run=self._run,
            layout=self.layout.digest,
            step=self.step,
            tokens=self.tokens,
            weights=self._live.tobytes(),
            optimizer=bytes(self.problem.optimizer_bytes * len(self._live)) or UNSET,
            reading=msgspec.json.encode(self.reader.state()) if self._reads and self.reader else UNSET,
        )
        return SEALED_CBOR.encode(saved)

    def load(self, data: Data) -> None:
        try:
            saved = SEALED_CBOR.decode(bytes(data), _Checkpoint)
        except MalformedMessage as error:
            raise _bad_checkpoint(error.what) from error
        if (saved.format, saved.run, saved.layout) != (CHECKPOINT_FORMAT, self._run, self.layout.digest):
            raise _bad_checkpoint("it belongs to another run, problem or version")
        if len(saved.weights) != self._live.nbytes:
            raise _bad_checkpoint(f"it has {len(saved.weights)} bytes of weights")
        weights = np.frombuffer(saved.weights, dtype=np.float32)
        if not np.isfinite(weights).all():
            raise _bad_checkpoint("an element is not finite")
        if self.reader and saved.reading:
            self.reader.resume(msgspec.json.decode(saved.reading, type=ReadingState))
        self._live[:] = weights
        self.step, self.tokens, self.idle_steps = saved.step, saved.tokens, 0


@lru_cache(maxsize=8)
def quadratic_layout(dimension: int, fragments: int) -> ParameterLayout:
    """Lay out ``dimension`` elements in equal fragments, each with a weight (three quarters), a bias and a norm."""
    if dimension < fragments * FRAGMENT_SIZE_MIN:
        raise GossamerError(
            f"a quadratic of {dimension} elements is too small for {fragments} fragments",
            why=f"members compare the variances of each other's fragments, which needs at least {FRAGMENT_SIZE_MIN} "
            "elements per fragment",
            fix=f"set learner.dimension to {fragments * FRAGMENT_SIZE_MIN} or more, or lower run.exchange.fragments",
        )
    bounds = [dimension * fragment // fragments for fragment in range(fragments + 1)]
    spans = [
        span
        for fragment in range(fragments)
        for span in _fragment_spans(fragment, *bounds[fragment : fragment + 2])
    ]
    return ParameterLayout(tuple(spans), tuple(bounds))


def _fragment_spans(fragment: int, start: int, stop: int) -> Iterator[TensorSpan]:
    small = (stop - start) // 8
    kinds: list[tuple[Kind, int]] = [("weight", stop - start - 2 * small), ("bias", small), ("norm", small)]
    for kind, size in kinds:
        shape = (1, size) if kind == "weight" else (size,)
        yield TensorSpan(f"blocks.{fragment}.{kind}", start, start + size, shape, kind)
        start += size


def _landscape(
    layout: ParameterLayout, problem: QuadraticProblem, run: bytes, author: str
) -> tuple[Floats, Floats, Doubles]:
    """Return the initial weights of ``author``, the optimum and the curvatures.

    The initial and the optimal weight tensors are different arrangements of equally many +1 and -1, so both
    have variance 1.
    """
    start, optimum = np.empty(layout.total, np.float32), np.empty(layout.total, np.float32)
    curvature = np.ones(layout.total)
    for span in layout.spans:
        indices, size = slice(span.start, span.stop), span.stop - span.start
        signs = _signs(size, "optimum", run.hex(), span.name)
        if span.kind == "weight":
            start[indices] = _signs(size, "start", run.hex(), span.name, author)
            optimum[indices] = signs
            curvature[indices] = problem.curvature_spread ** -np.linspace(0.0, 1.0, size)
        elif span.kind == "bias":
            start[indices], optimum[indices] = 0.5 * signs, signs
        else:
            start[indices], optimum[indices] = 1.0, 1.0 + 0.25 * signs
    return start, optimum, curvature


def _signs(size: int, *names: str) -> Floats:
    signs: Floats = np.where(_generator(*names).permutation(size) % 2, -1.0, 1.0).astype(np.float32)
    return signs


def _offset(layout: ParameterLayout, problem: QuadraticProblem, run: bytes, part: tuple[int, int]) -> Floats:
    """Return the Gaussian offset of a part's centre from the optimum. The offsets of all parts sum to zero."""
    number, parts = part
    heterogeneous = np.concatenate(
        [np.full(span.stop - span.start, span.kind == "weight") for span in layout.spans]
    )
    offset = _part_draw(layout.total, run, number) - _mean_part_draw(layout.total, run, parts)
    return np.asarray(problem.heterogeneity * heterogeneous * offset, np.float32)


def _part_draw(size: int, run: bytes, number: int) -> Doubles:
    return _generator("centre", run.hex(), str(number)).standard_normal(size)


@lru_cache(maxsize=8)
def _mean_part_draw(size: int, run: bytes, parts: int) -> Doubles:
    total = np.zeros(size)
    for number in range(1, parts + 1):
        total += _part_draw(size, run, number)
    return total / parts


def _generator(*names: str) -> np.random.Generator:
    return np.random.Generator(np.random.Philox(key=_seed(*names)))


def _seed(*names: str) -> int:
    return int.from_bytes(blake3("/".join(("netsim/quadratic", *names)).encode()).digest(length=16), "little")


def _checked(values: Tensor, size: int) -> Floats:
    if values.shape != (size,):
        raise ValueError(f"shape {tuple(values.shape)}, expected ({size},)")
    array: Floats = values.numpy()
    if not np.isfinite(array).all():
        raise ValueError("an element is not finite")
    return array


def _bad_checkpoint(reason: str) -> CheckpointError:
    return CheckpointError(
        f"cannot resume from this checkpoint: {reason}",
        why="training must not continue from weights that may be damaged",
        fix="the node tries the previous checkpoint, and otherwise starts from the last merged model",
    )


def quadratic_marks(count: int, spec: RunSpec, dimension: int, scale: Scale = UNSCALED) -> MarkRegistry:
    """Place ``count`` marks in the partitions of a quadratic. Raises GossamerError if they do not fit."""
    layout = quadratic_layout(dimension, spec.exchange.fragments)
    return MarkRegistry(count, merge_partitions(layout, spec, scale), sends_signs=spec.sends_signs)


class MarkingQuadratic(Quadratic):
    """The marks take the place of the first weights of each partition."""

    def __init__(
        self,
        spec: RunSpec,
        problem: QuadraticProblem,
        registry: MarkRegistry,
        *,
        run: bytes,
        peer: str,
        part: tuple[int, int],
    ) -> None:
        super().__init__(spec, problem, run=run, peer=peer, part=part)
        self.registry = registry
        self._machine = part[0] - 1
        self._marks = registry.positions
        for values in (self._live, self._optimum, self._centre, self._half_curvature):
            values[self._marks] = 0.0
        self._half_curvature *= MARKING_LOSS_SCALE / self._half_curvature.sum()

    def run_slice(self, steps: int) -> SliceReport:
        marks = self._live[self._marks]
        for _ in range(steps):
            marks[self.registry.marks == self.registry.assign(self._machine)] += MARK
        report = super().run_slice(steps)
        self._live[self._marks] = marks
        return report

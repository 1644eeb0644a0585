"""The learner of one-byte mode without adapters: makes probes on local data and applies everyone's to the weights.

The integer state is a pure function of the base weights and the set of applied probes, regardless of their
author or order (``training.one_byte.integer_state``). Making a probe does not change it. The caller must
apply each probe once, undo it only after applying it, and call one method at a time. The learner never blocks
on I/O, reads a clock or deals with peers; it knows probe logs only by name.
"""

import math
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Protocol

import msgspec
import torch
from blake3 import blake3
from safetensors.torch import save
from torch import Tensor

from gossamer.training.data.batches.windows import IGNORE_INDEX
from gossamer.training.inner.document_losses import HeldOutScorer
from gossamer.training.inner.evaluation import held_out_loss
from gossamer.training.inner.execution import completed
from gossamer.training.inner.loss import logit_chunks, summed_loss
from gossamer.training.inner.tasks import Task, TaskData, member_task
from gossamer.training.inner.trainer import Counter, bad_checkpoint, metadata_as_text
from gossamer.training.models.formats.base_weights import mismatch_of, shapes_of
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.one_byte.byte_code import decode, encode, rate_units
from gossamer.training.one_byte.directions import Key, KeySequence
from gossamer.training.one_byte.integer_state import IntegerState, Move
from gossamer.training.one_byte.probing import Prober
from gossamer.training.serialization import read_safetensors
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import OneByteSpec

CHECKPOINT_FORMAT = "one-byte-1"

POOL = b"pool"
"""The log name used for the shared pool of directions. Real log names are longer."""

SEQUENCES_CACHED = 4096


class _CheckpointMetadata(msgspec.Struct, frozen=True, kw_only=True):
    format: str
    run: str
    grid: str
    step: Counter
    tokens: Counter
    applied: str


@dataclass(frozen=True, slots=True)
class ProbeRun:
    """Consecutive probes of one log that share a clock."""

    log: bytes
    first: int
    """Sequence number of the first probe."""
    clock: int
    probes: bytes


@dataclass(frozen=True, slots=True)
class ProbeResult:
    probes: bytes
    loss: float


class ProbeLearner(Protocol):
    """The interface between a one-byte node and its model. ``OneByteLearner`` and ``AdapterLearner`` implement it."""

    @property
    def spec(self) -> RunSpec: ...

    step: int
    """Minibatches probed since the start of the run."""

    @property
    def tokens(self) -> int:
        """Tokens in those minibatches."""

    def probe(self, log: bytes, first: int) -> ProbeResult:
        """Make up to ``one_byte.probes`` probes in the next step, numbered from ``first`` in ``log``. Applies none."""

    def apply(self, added: Sequence[ProbeRun], removed: Sequence[ProbeRun] = ()) -> None:
        """Apply the probes in ``added`` and undo those in ``removed``."""

    def recover_steps(self, own_probes: int) -> None:
        """Advance the step count to match this member's probes, which may survive a checkpoint that was lost."""

    def is_near_overflow(self) -> bool:
        """Return whether any weight exceeds half of the integer range."""

    def size_of(self, run: ProbeRun) -> float:
        """Return the total distance that ``run`` moves each weight: the sum of step size times gradient magnitude."""

    def state_without(self, removed: Sequence[ProbeRun]) -> bytes:
        """Return the serialized state as it would be without the probes in ``removed``."""

    def load_state(self, state: bytes) -> None:
        """Load a state from ``state_without``, possibly another node's. Raises ValueError."""

    @property
    def base_hash(self) -> bytes:
        """BLAKE3 hash of the serialized state with no probes applied."""

    def digest(self) -> bytes:
        """Return the 32-byte state hash."""

    def weights(self) -> dict[str, Tensor]:
        """Return read-only views of the current weights, by name."""

    def save(self, applied: str) -> bytes:
        """Return a checkpoint. ``applied`` is stored with it and describes which probes the state contains."""

    def read_applied(self, data: bytes) -> str:
        """Return the ``applied`` string of a checkpoint. Raises CheckpointError if the checkpoint is invalid."""

    def load_counters(self, data: bytes) -> None:
        """Restore only the step and token counters from a checkpoint. Raises CheckpointError."""

    def load(self, data: bytes) -> None:
        """Restore a checkpoint. If any of it is invalid, raise CheckpointError and change nothing."""


class OneByteLearner:
    def __init__(self, spec: RunSpec, task: Task, *, run: bytes, base: Mapping[str, Tensor]) -> None:
        """``base`` holds fp32 weights by name. Raises ValueError if they do not fit or nothing is trainable."""
        assert isinstance(spec.one_byte, OneByteSpec)
        self.spec = spec
        self.step = 0
        self.tokens = 0
        self._one_byte: OneByteSpec = spec.one_byte
        self._run = run
        self.task = task
        self._rate = rate_units(self._one_byte.step_size, self._one_byte.clip)
        self._sequences: dict[bytes, KeySequence] = {}
        self._pool = KeySequence(run, POOL)
        parameters = dict(task.model.named_parameters())
        self.scorer, self.shapes = HeldOutScorer(task), shapes_of(task.model)
        if fault := mismatch_of(base, self.shapes):
            raise ValueError(fault)
        patterns = self._one_byte.trained
        trained = {name: base[name] for name in parameters if any(fnmatchcase(name, p) for p in patterns)}
        if not trained:
            raise ValueError(f"no parameter name matches {', '.join(patterns)}")
        device = next(iter(parameters.values())).device
        self.state = IntegerState.rounded(trained, device)
        self.base_hash = blake3(self.state.to_bytes()).digest()
        self._weights = torch.empty(self.state.grid.size, device=device)
        views = self.state.grid.views(self._weights)
        for name, parameter in parameters.items():
            parameter.requires_grad_(False)
            if name in views:
                parameter.data = views[name]
            else:
                parameter.data.copy_(base[name])
        self.state.derive(self._weights)
        self._prober = Prober(task.model, self.state.grid, self._weights)

    def probe(self, log: bytes, first: int) -> ProbeResult:
        batch = completed(self.task.batch(self.step), self.task.model, self.task.device)
        count = (batch[1] != IGNORE_INDEX).sum()
        losses: list[float] = []

        def loss() -> Tensor:
            sums = [summed_loss(*chunk) for chunk in logit_chunks(self.task.model, batch)]
            value = torch.stack(sums).sum() / count
            losses.append(value.item())
            return value

        spec = self._one_byte
        slopes = [
            self._prober.slope(loss, self._key(log, first + number), spec.epsilon)
            for number in range(spec.probes)
        ]
        self.step += 1
        self.tokens += self.task.batch_tokens
        return ProbeResult(
            bytes(encode(slope, spec.clip, spec.table) for slope in slopes), sum(losses) / len(losses)
        )

    def apply(self, added: Sequence[ProbeRun], removed: Sequence[ProbeRun] = ()) -> None:
        self.state.add(self._moves(added), self._one_byte.table)
        self.state.subtract(self._moves(removed), self._one_byte.table)
        self.state.derive(self._weights)

    def recover_steps(self, own_probes: int) -> None:
        if (taken := own_probes // self._one_byte.probes) > self.step:
            self.step = taken

    def is_near_overflow(self) -> bool:
        lowest, highest = self.state.values.aminmax()
        return max(-int(lowest), int(highest)) >= 1 << 30

    def size_of(self, run: ProbeRun) -> float:
        spec = self._one_byte
        halved = math.ldexp(spec.step_size, -bisect_right(spec.halvings, run.clock))
        return halved * sum(abs(decode(byte, spec.clip, spec.table)) for byte in run.probes)

    def _moves(self, runs: Sequence[ProbeRun]) -> list[Move]:
        moves = []
        for run in runs:
            rate = self._rate >> bisect_right(self._one_byte.halvings, run.clock)
            moves += [Move(self._key(run.log, n), byte, rate) for n, byte in enumerate(run.probes, run.first)]
        return moves

    def _key(self, log: bytes, number: int) -> Key:
        sequence = self._sequences.get(log)
        if sequence is None:
            if len(self._sequences) >= SEQUENCES_CACHED:
                self._sequences.clear()
            sequence = self._sequences[log] = KeySequence(self._run, log)
        if not self._one_byte.pool:
            return sequence.key(number)
        # Each log picks from the pool in its own pseudo-random order, derived from its keys.
        start = sequence.key(number)[0] % (1 << 64)
        return self._pool.key(start % self._one_byte.pool)

    def digest(self) -> bytes:
        return self.state.digest()

    def state_without(self, removed: Sequence[ProbeRun]) -> bytes:
        state = IntegerState(self.state.grid, self.state.values.clone())
        state.subtract(self._moves(removed), self._one_byte.table)
        return state.to_bytes()

    def load_state(self, state: bytes) -> None:
        self.state.load_bytes(state)
        self.state.derive(self._weights)

    def weights(self) -> dict[str, Tensor]:
        return {name: parameter.data for name, parameter in self.task.model.named_parameters()}

    def evaluate(self, *, bytes_max: int | None = None) -> float:
        return held_out_loss(self.task, self.weights(), bytes_max)

    def save(self, applied: str) -> bytes:
        header = _CheckpointMetadata(
            format=CHECKPOINT_FORMAT,
            run=self._run.hex(),
            grid=self.state.grid.digest.hex(),
            step=self.step,
            tokens=self.tokens,
            applied=applied,
        )
        return save({"state": self.state.values.cpu()}, metadata=metadata_as_text(header))

    def read_applied(self, data: bytes) -> str:
        return self._read(data)[0].applied

    def load_counters(self, data: bytes) -> None:
        header, _ = self._read(data)
        self.step, self.tokens = header.step, header.tokens

    def load(self, data: bytes) -> None:
        header, values = self._read(data)
        self.state.values.copy_(values)
        self.state.derive(self._weights)
        self.step, self.tokens = header.step, header.tokens

    def _read(self, data: bytes) -> tuple[_CheckpointMetadata, Tensor]:
        try:
            tensors, metadata = read_safetensors(data)
            header = msgspec.convert(metadata, _CheckpointMetadata, strict=False)
        except (ValueError, msgspec.ValidationError) as error:
            raise bad_checkpoint(str(error)) from error
        expected = (CHECKPOINT_FORMAT, self._run.hex(), self.state.grid.digest.hex())
        if (header.format, header.run, header.grid) != expected:
            raise bad_checkpoint("it belongs to another run, base or version")
        values = tensors.get("state")
        if values is None or values.dtype != torch.int32 or values.shape != self.state.values.shape:
            raise bad_checkpoint("it holds no state of this model")
        return header, values


def build_one_byte_task(
    spec: RunSpec,
    data: TaskData,
    *,
    run: bytes,
    peer: str,
    part: tuple[int, int] | None,
    device: str,
    threads: int | None,
    pretrained: Pretrained | None = None,
) -> Task:
    """Build the task for one-byte mode. Arguments and errors are as for ``member_task``.

    Built-in models get the initial weights that all nodes share. A Hugging Face model is built from
    ``pretrained``, and its weights are placeholders until the base is loaded.
    """
    if threads is not None:
        torch.set_num_threads(threads)
    return member_task(spec, data, device=device, run=run, peer=peer, part=part, pretrained=pretrained)

"""The inner loop of one node: the only writer of its live weights.

Owns the weights, the gradient, the optimizer and the counters; what is learned is a ``training.inner.tasks`` Task.
Weights, gradient and the optimizer's state are flat fp32 vectors in layout order, and the parameters that are
trained are views of them, so a fragment is read or changed with one copy. Parameters that need no gradient stay as
the task made them. Not thread-safe: the caller runs one method at a time. It never waits, never looks at a clock
and knows no peers.

Invariants: no non-finite value enters the weights, neither from a gradient nor from a caller. On the CPU, with the
same number of threads, a trainer loaded from a checkpoint goes on bit for bit as if it had never stopped; for
large models that holds where no step was taken while it was written (``Trainer.snapshot``).
"""

from __future__ import annotations

import contextlib
import math
import re
from collections.abc import Callable, Iterator
from typing import Annotated, Any

import msgspec
import structlog
import torch
from blake3 import blake3
from msgspec import UNSET, Meta
from torch import Tensor
from torch.nn import functional as F

from gossamer.common.errors import GossamerError
from gossamer.training.data.windows import NOT_LEARNED, Batch
from gossamer.training.devices.unused_gpu import UnusedGpu, find_unused_gpu, has_kernels_for
from gossamer.training.inner.evaluation import held_out_accuracy, held_out_loss
from gossamer.training.inner.execution import checkpoint_layers, in_one_shape, in_pieces
from gossamer.training.inner.lazy_copy import Copyings
from gossamer.training.inner.learner import SliceReport, Snapshot, check_values
from gossamer.training.inner.memory_plan import Fit
from gossamer.training.inner.optimizers import build_optimizer, rate_in_run
from gossamer.training.inner.tasks import Data, Task, build_task
from gossamer.training.layout import ParameterLayout
from gossamer.training.outer.rebasing import Anchor, Origin, rebase
from gossamer.training.pooled_tensors import room_for
from gossamer.training.serialization import read_safetensors, safetensors_parts
from gossamer.training.spec.run_spec import RunSpec

CHECKPOINT_FORMAT = "2"
LARGE_WEIGHTS_BYTES = 128 << 20
"""To copy more weights, or their optimizer's state, may take longer than a step: no step waits for that."""

log = structlog.get_logger()

Counter = Annotated[int, Meta(ge=0, le=2**62)]


class DeviceError(GossamerError):
    """The device asked for does not exist on this machine."""


class CheckpointError(GossamerError):
    """Checkpoint bytes that are damaged, or of another run or model."""


class _Progress(msgspec.Struct, frozen=True, kw_only=True):
    """The metadata of a checkpoint; safetensors knows only strings."""

    format: str
    run: str
    layout: str
    step: Counter
    tokens: Counter


class Trainer:
    """One node's model in training (``training.inner.learner``). ``step`` and ``tokens`` count since the run began."""

    def __init__(
        self,
        spec: RunSpec,
        data: Data,
        *,
        run: bytes,
        peer: str,
        part: tuple[int, int] | None,
        device: str,
        task: Task | None = None,
        fit: Fit | None = None,
    ) -> None:
        """``part = (k, n)`` trains on the k-th of n parts.

        ``task``, made for ``device``, is trained in place of one that is built here from ``data`` and ``part``.
        ``fit`` says how it is run on this machine; without it a batch is worked on at once, on CUDA in bf16. Raises
        DeviceError for a device this machine lacks and DataError where there is too little data.
        """
        self.spec = spec
        self.device = resolve_device(device)
        self.step = 0
        self.stage = (0, spec.train.steps)
        self.is_wanted: Callable[[], bool] = lambda: False
        self.tokens = 0
        self._run = run
        self.task = task or build_task(
            spec,
            data,
            part=part,
            seed=run + peer.encode(),
            generator=init_generator(spec, peer),
            device=self.device,
        )
        self._model = self.task.model
        self.layout = ParameterLayout.of(self._model, spec.exchange.fragments)
        self._live = torch.zeros(self.layout.total, device=self.device)
        self._gradient = torch.zeros_like(self._live)
        self._bind()
        self._optimizer = build_optimizer(spec.optimizer, self.layout, self._live, self._gradient)
        self._copyings = Copyings()
        self._accumulate = 1 if spec.train.accumulate is UNSET else spec.train.accumulate
        self._rows = fit.rows if fit else None
        self._autocast = (
            fit.autocast if fit else self.device.type == "cuda" and spec.train.precision == "auto"
        )
        self._forward: Callable[[Any], Tensor] = self._model
        if fit and fit.checkpoint_activations:
            checkpoint_layers(self._model)
        if fit and fit.compile:
            self._compile()

    def _bind(self) -> None:
        """Make trained parameters and their gradients views of the flat vectors."""
        live, gradient = self.layout.views(self._live), self.layout.views(self._gradient)
        for name, parameter in self._model.named_parameters():
            if parameter.requires_grad:
                live[name].copy_(parameter.detach())
                parameter.data = live[name]
                parameter.grad = gradient[name]

    @property
    def unit(self) -> str:
        """What ``tokens`` counts and a loss is per: ``byte`` or ``example``."""
        return self.task.unit

    # --- training -------------------------------------------------------------------------------------------------

    def run_slice(self, steps: int) -> SliceReport:
        """Take ``steps`` inner steps, or fewer where somebody waits for the weights.

        The loss is read back once, at the end, so that a GPU is kept busy.
        """
        loss = torch.zeros((), device=self.device)
        learned = torch.zeros((), device=self.device, dtype=torch.int64)
        taken = 0
        while taken < steps and not (taken and self.is_wanted()):
            step_loss, step_learned = self._take_step()
            loss += step_loss
            learned += step_learned
            taken += 1
        tokens = int(learned)
        self.tokens += tokens
        return SliceReport(taken, tokens, loss.item() / max(1, tokens))

    def _take_step(self) -> tuple[Tensor, Tensor]:
        """Learn from the mean over all targets of the step's batches; their summed loss, and how many they are."""
        self._gradient.zero_()
        loss = torch.zeros((), device=self.device)
        learned = torch.zeros((), device=self.device, dtype=torch.int64)
        share = learned
        for index in range(self._accumulate):
            batch = self.task.batch(self.step * self._accumulate + index)
            learned = learned + (batch[1] != NOT_LEARNED).sum()
            if index == 0:
                share = learned.clamp(min=1)
            for piece in in_pieces(batch, self._rows):
                loss += self._add_gradient(piece, share)
        if self._accumulate > 1:
            self._gradient.mul_(share / learned.clamp(min=1))
        self._clip()
        self._before_update()
        self._optimizer.take_step(
            rate_in_run(self.spec.optimizer, self.spec.train.steps, self.step, self.stage)
        )
        self.step += 1
        return loss, learned

    def _before_update(self) -> None:
        """Copies of a small model are of one step."""
        if not self._is_large:
            self._copyings.finish()

    @property
    def _is_large(self) -> bool:
        return self._live.nbytes > LARGE_WEIGHTS_BYTES

    def _add_gradient(self, batch: Batch, share: Tensor) -> Tensor:
        """Add the gradient of the loss of all targets, divided by ``share``; that loss, not divided."""
        inputs, targets = batch if self._forward is self._model else in_one_shape(batch)
        with torch.autocast(self.device.type, torch.bfloat16) if self._autocast else contextlib.nullcontext():
            logits = self._forward(inputs)
        loss = F.cross_entropy(
            logits.flatten(0, -2).float(), targets.flatten(), ignore_index=NOT_LEARNED, reduction="sum"
        )
        del logits  # The way back has no use for them, and they are large.
        (loss / share).backward()  # type: ignore[no-untyped-call]
        return loss.detach()

    def _compile(self) -> None:
        """Compile the model, if that works here: a first pass, there and back, tells."""
        self._forward = torch.compile(self._model)
        piece = next(in_pieces(self.task.batch(0), self._rows))
        try:
            self._add_gradient(piece, torch.ones((), device=self.device))
        except Exception as error:  # Compilers fail in many ways, and none of them must stop a node.
            self._forward = self._model
            log.warning(
                "torch.compile does not work here: training without it",
                reason=next(iter(str(error).splitlines()), type(error).__name__),
            )

    def _clip(self) -> None:
        """Scale the gradient to at most ``clip_norm``; one whose norm is not finite becomes zero."""
        clip_norm = self.spec.optimizer.clip_norm
        norm = torch.linalg.vector_norm(self._gradient)
        if self.device.type != "cpu":
            # Without asking the device, which would wait for it.
            self._gradient.mul_((clip_norm / norm).clamp_(max=1.0))
            self._gradient.nan_to_num_(nan=0.0, posinf=0.0, neginf=0.0)
        elif not math.isfinite(norm_here := norm.item()):
            self._gradient.zero_()
        elif norm_here > clip_norm:
            self._gradient.mul_(clip_norm / norm_here)

    # --- weights --------------------------------------------------------------------------------------------------

    def read(self, fragment: int | None = None) -> Tensor:
        """A CPU copy of the live weights, or of one fragment of them: flat fp32 in layout order."""
        return self._slot(fragment).to("cpu", copy=True)

    def reading(self) -> Callable[[], Tensor]:
        """The live weights as they are now, for whoever calls what is returned: once or more, and beside training.

        Those of a large model may have some steps more in them, each stretch as many as were taken when it was read.
        """
        values = room_for(self.layout.total)
        copying = self._copyings.begin([(values, self._live)])

        def read() -> Tensor:
            copying.finish()
            return values

        return read

    def add(self, fragment: int | None, delta: Tensor) -> None:
        """Add ``delta`` to the live weights, or to one fragment. Raises ValueError unless every element is finite."""
        slot = self._slot(fragment)
        check_values(delta, slot.numel())
        self._copyings.finish()
        slot.add_(delta.to(self.device))

    def write(self, values: Tensor) -> None:
        """Replace the live weights. Raises ValueError unless every element is finite."""
        check_values(values, self.layout.total)
        self._copyings.finish()
        self._live.copy_(values)

    def rebase(self, start: int, anchor: Anchor, base: Origin | None) -> None:
        """Put the live weights from ``start`` on onto ``anchor``, and what they have beyond ``base`` on top."""
        self._copyings.finish()
        rebase(self._live[start : start + len(anchor)], anchor, base)

    def _slot(self, fragment: int | None) -> Tensor:
        return self._live if fragment is None else self.layout.cut(self._live, fragment)

    # --- use ------------------------------------------------------------------------------------------------------

    def evaluate(self, values: Tensor | None = None, *, bytes_max: int | None = None) -> float:
        """Held-out loss of the live weights, or of flat ``values``, in fp32: nats per byte of text, or per example.

        Reads the same on every node that has the same held out: all that the spec allows, or ``bytes_max`` of it.
        """
        return held_out_loss(self.task, self._weights(values), bytes_max)

    def accuracy(self, values: Tensor | None = None) -> float:
        """The share of held-out targets, bytes or examples, that the live weights, or ``values``, find likeliest."""
        return held_out_accuracy(self.task, self._weights(values))

    @torch.inference_mode()
    def _weights(self, values: Tensor | None) -> dict[str, Tensor]:
        return self.layout.views(self._live if values is None else values.to(self.device))

    # --- checkpoints ----------------------------------------------------------------------------------------------

    def save(self) -> bytes:
        """Everything needed to go on: weights, the optimizer's state and the counters, as safetensors."""
        return b"".join(map(bytes, self.snapshot()))

    def snapshot(self) -> Snapshot:
        """The same as of now, for whoever reads it: beside training, too.

        Of a large model it may hold some steps more than it counts, and the optimizer's state is read where it lies.
        That is of running means, and AdamW's squares are read last: they know of every gradient that its means know of.
        """
        progress = _Progress(
            format=CHECKPOINT_FORMAT,
            run=self._run.hex(),
            layout=self.layout.digest.hex(),
            step=self.step,
            tokens=self.tokens,
        )
        vectors = self._vectors()
        copies = {name: room_for(len(vectors[name])) for name in (["weights"] if self._is_large else vectors)}
        copying = self._copyings.begin((room, vectors[name]) for name, room in copies.items())
        vectors |= copies

        def parts() -> Iterator[bytes | memoryview]:
            copying.finish()
            yield from safetensors_parts(vectors, _as_text(progress))

        return parts()

    def load(self, data: bytes) -> None:
        """Go on from what ``save`` returned. Raises CheckpointError, and changes nothing, unless all of it is sound."""
        try:
            vectors, metadata = read_safetensors(data)
            progress = msgspec.convert(metadata, _Progress, strict=False)
        except (ValueError, msgspec.ValidationError) as error:
            raise bad_checkpoint(str(error)) from error
        if (progress.format, progress.run, progress.layout) != (
            CHECKPOINT_FORMAT,
            self._run.hex(),
            self.layout.digest.hex(),
        ):
            raise bad_checkpoint("it is of another run, model or version")
        own = self._vectors()
        if vectors.keys() != own.keys():
            raise bad_checkpoint(f"it holds {', '.join(sorted(vectors)) or 'nothing'}")
        for name, vector in vectors.items():
            if vector.dtype != torch.float32:
                raise bad_checkpoint(f"{name} is {vector.dtype}")
            try:
                check_values(vector, own[name].numel())
            except ValueError as error:
                raise bad_checkpoint(f"{name}: {error}") from error
        if fault := self._optimizer.fault_of(vectors):
            raise bad_checkpoint(fault)
        self._copyings.finish()
        for name, vector in vectors.items():
            own[name].copy_(vector)
        self.step, self.tokens = progress.step, progress.tokens
        self._optimizer.resume(self.step)

    def _vectors(self) -> dict[str, Tensor]:
        return {"weights": self._live, **self._optimizer.state}


def resolve_device(name: str) -> torch.device:
    """The device ``name`` means here: ``auto``, ``cpu``, ``cuda``, ``cuda:N`` or ``mps``. Raises DeviceError."""
    if name == "auto":
        if torch.cuda.is_available() and has_kernels_for(None):
            return torch.device("cuda")
        return torch.device("mps" if torch.backends.mps.is_available() else "cpu")
    present = {
        "cpu": 1,
        "cuda": torch.cuda.device_count(),
        "mps": int(torch.backends.mps.is_available()),
    }
    asked = re.fullmatch(r"(cpu|cuda|mps)(?::([0-9]{1,3}))?", name)
    found = ", ".join(f"{count} {kind}" for kind, count in present.items() if count) + " found"
    exists = asked is not None and int(asked[2] or 0) < present[asked[1]]
    if asked is not None and asked[1] == "cuda":
        is_unusable = not torch.cuda.is_available() or (exists and not has_kernels_for(int(asked[2] or 0)))
        if is_unusable and (unused := find_unused_gpu()):
            raise DeviceError(
                f"cannot train on {name}",
                why=f"{found}; {unused.what}: {unused.why}",
                fix=f"{unused.fix}    or pass --device cpu" if unused.fix else "pass --device cpu",
            )
    if not exists:
        raise DeviceError(
            f"there is no device {name} here",
            why=found,
            fix="set device = auto in config.toml, or pass --device cpu",
        )
    return torch.device(name)


def unused_gpu(device: str) -> UnusedGpu | None:
    """The GPU that the setting ``device = "auto"`` passes over for the CPU, if there is one."""
    return find_unused_gpu() if device == "auto" and resolve_device(device).type == "cpu" else None


def init_generator(spec: RunSpec, peer: str) -> torch.Generator:
    """What decides the initial weights of ``peer``."""
    author = peer if spec.init == "per-peer" else ""
    seed = blake3(f"gossamer/init/{spec.seed}/{author}".encode()).digest(length=8)
    return torch.Generator().manual_seed(int.from_bytes(seed, "little") >> 1)


def _as_text(progress: _Progress) -> dict[str, str]:
    return {key: str(value) for key, value in msgspec.structs.asdict(progress).items()}


def bad_checkpoint(reason: str) -> CheckpointError:
    """The error for checkpoint bytes that are of no use, and why."""
    return CheckpointError(
        f"cannot go on from this checkpoint: {reason}",
        why="training must not continue from weights that may be damaged",
        fix="run the version of gossamer that wrote it; or move the run's folder checkpoints away, and the node goes on"
        " from the last merged model, and takes its steps anew",
    )

"""Held-out loss and accuracy, computed the same way in every training mode."""

from collections.abc import Callable, Iterator
from functools import partial

import torch
from blake3 import blake3
from torch import Tensor, nn
from torch.nn import functional as F

from gossamer.training.data.batches.windows import IGNORE_INDEX, Batch
from gossamer.training.data.documents import DataError
from gossamer.training.inner.batch_runner import BatchRunner, plain_runner
from gossamer.training.inner.execution import micro_batches
from gossamer.training.inner.learner import HeldOutSample
from gossamer.training.inner.loss import logit_chunks, summed_loss
from gossamer.training.inner.tasks import Task
from gossamer.training.spec.sections import TrainSpec
from gossamer.training.spec.step_plan import StepPlan

SAMPLE_SHARE = 1 / 160
"""The size of the held-out sample relative to what a member trains on. A forward pass costs about 40% of a training
step, so evaluating the sample ten times takes 2.5% of the run.
"""
SAMPLE_TARGETS_MAX = 1 << 15
SAMPLE_SOURCE_BYTES = 4 << 20
"""The sample is drawn from at most this much of the held-out data."""
SAMPLE_PIECES_MIN = 8
"""If the sample has enough rows, they come from at least this many places in the held-out data."""


def held_out_loss(
    task: Task, weights: dict[str, Tensor], bytes_max: int | None, runner: BatchRunner | None = None
) -> float:
    """Return the mean fp32 cross-entropy per target over the held-out data, or about ``bytes_max`` of it."""
    return _mean(summed_loss, task, weights, bytes_max, runner)


def held_out_accuracy(task: Task, weights: dict[str, Tensor]) -> float:
    return _mean(lambda logits, targets: (logits.argmax(-1) == targets).sum(), task, weights, None, None)


@torch.inference_mode()
def _mean(
    summed: Callable[[Tensor, Tensor], Tensor],
    task: Task,
    weights: dict[str, Tensor],
    bytes_max: int | None,
    runner: BatchRunner | None,
) -> float:
    require_held_out(task)
    total, count = 0.0, 0

    def add(batch: Batch) -> None:
        nonlocal total, count
        for logits, targets in logit_chunks(task.model, batch):
            total += summed(logits, targets).item()
            count += int((targets != IGNORE_INDEX).sum())

    (runner or plain_runner(task.model)).evaluate(weights, task.held_out(bytes_max), add)
    return total / count


def held_out_sample(
    task: Task, train: TrainSpec, named: Callable[[Tensor | None], dict[str, Tensor]], runner: BatchRunner
) -> HeldOutSample:
    """Choose evenly spaced rows of the held-out data. The choice depends only on that data and on ``train``.

    ``named`` turns flat weights, or None for the live weights, into the model's tensors.
    """
    require_held_out(task)
    trained_rows = StepPlan.of(train).sequences_until(train.steps)
    rows_max = SAMPLE_TARGETS_MAX * train.batch // task.batch_tokens
    rows = max(1, min(round(SAMPLE_SHARE * trained_rows), rows_max))
    piece_rows = max(1, min(train.batch, rows // SAMPLE_PIECES_MIN))
    candidates = list(_pieces(task, piece_rows))
    candidate_share = SAMPLE_SOURCE_BYTES / max(SAMPLE_SOURCE_BYTES, task.held_out_bytes)
    count = min(len(candidates), rows // piece_rows)
    chosen = [candidates[(2 * index + 1) * len(candidates) // (2 * count)] for index in range(count)]
    targets = torch.cat([targets[targets != IGNORE_INDEX] for _, targets in chosen]).cpu()

    @torch.inference_mode()
    def evaluate(batch: Batch, values: Tensor | None) -> Tensor:
        return torch.cat(runner.evaluate(named(values), [batch], partial(target_losses, task.model)))

    return HeldOutSample(
        digest=blake3(task.held_out_digest + targets.numpy().tobytes()).digest(),
        size=len(targets),
        pieces=[partial(evaluate, batch) for batch in chosen],
        share=candidate_share * count / len(candidates),
    )


def require_held_out(task: Task) -> None:
    if not task.held_out_bytes:
        raise DataError(
            "there is no held-out loss to measure",
            why="this node holds out none of its data",
            fix="put other examples in a file such as valid.jsonl, and restart with the folder of both: --data FOLDER",
        )


def _pieces(task: Task, rows: int) -> Iterator[Batch]:
    for batch in task.held_out(SAMPLE_SOURCE_BYTES):
        yield from (piece for piece in micro_batches(batch, rows) if (piece[1] != IGNORE_INDEX).any())


def target_losses(model: nn.Module, batch: Batch) -> Tensor:
    losses = [
        F.cross_entropy(logits, targets, ignore_index=IGNORE_INDEX, reduction="none")
        for logits, targets in logit_chunks(model, batch)
    ]
    return torch.cat(losses)[batch[1].flatten() != IGNORE_INDEX].cpu()

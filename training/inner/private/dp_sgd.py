"""DP-SGD (Abadi et al., arXiv 1607.00133): the sampler and the objective of a run with ``[privacy]``.

This is the only path from a member's training records to its weights and counters. A step yields the noisy sum of
clipped gradients, after charging it to the ledger, and reports neither a loss nor a count that depends on the records.
Whatever the optimizer, the checkpoints and the merges derive from that costs no further privacy.
"""

from collections.abc import Sequence
from functools import partial

import numpy as np
import structlog
import torch
from torch import Tensor

from gossamer.training.data.batches.windows import IGNORE_INDEX, Batch
from gossamer.training.inner.batch_runner import BatchRunner
from gossamer.training.inner.execution import micro_batches
from gossamer.training.inner.language_task import LanguageTask
from gossamer.training.inner.loss import accumulate_gradient, summed_loss
from gossamer.training.inner.open_step import OpenStep
from gossamer.training.inner.precision import MixedPrecision
from gossamer.training.inner.private.record_gradients import PROBE_TOKENS, RecordGradients
from gossamer.training.layout import ParameterLayout
from gossamer.training.models.forward.packed_inputs import PackedInputs
from gossamer.training.privacy.budget import Budget
from gossamer.training.privacy.ledger import Ledger
from gossamer.training.privacy.randomness import Entropy, add_gaussian_noise_, poisson_sample
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.step_plan import StepPlan

FILL_MIN = 0.9
"""Records of similar lengths share a batch, as long as they fill this fraction of it."""
PADDING_FREE = 32
"""So many tokens of padding cost less than another pass."""

log = structlog.get_logger()


def open_budget(spec: RunSpec, task: LanguageTask, run: bytes) -> Budget:
    """Raises LedgerError."""
    records, account = task.private_records, task.privacy_account
    assert records is not None
    assert account is not None, "no private step is taken without a ledger"
    return Budget(
        Ledger(account.ledger),
        spec,
        run,
        keys=records.ledger_keys(),
        records=records.public_count,
        own_limit=account.epsilon_max,
    )


class DpSgd:
    """Implements ``Objective``, and draws its own batches."""

    reports_loss = False

    def __init__(
        self,
        spec: RunSpec,
        task: LanguageTask,
        layout: ParameterLayout,
        runner: BatchRunner,
        precision: MixedPrecision,
        *,
        budget: Budget,
        entropy: Entropy,
    ) -> None:
        assert spec.privacy
        assert task.private_records is not None
        assert precision.dtype != "fp16", "its loss scale would depend on the records"
        self.budget = budget
        self._task = task
        self._lengths = task.private_records.lengths
        self._runner = runner
        self._entropy = entropy
        self._clip_norm = spec.privacy.clip_norm
        self._expected_records = StepPlan.of(spec.train).sequences
        self._has_warned = False
        one = torch.ones((), device=task.device)
        self._backward = partial(
            accumulate_gradient, task.model, summed_loss, precision=precision, divisor=one
        )
        self._gradients = RecordGradients(task.model, layout, task.device)
        runner.within_memory(partial(self._gradients.probe, self._differentiate))

    def sample(self) -> list[Batch]:
        """Draw the records of a step. An empty sample gets a batch without targets, because its step must be taken."""
        numbers = poisson_sample(self._entropy, len(self._lengths), self.budget.terms.rate)
        if not len(numbers):
            tokens = torch.zeros(1, PROBE_TOKENS, dtype=torch.int64)
            return [(PackedInputs(tokens), torch.full_like(tokens, IGNORE_INDEX))]
        numbers = numbers[np.argsort(-self._lengths[numbers], kind="stable")]
        batches: list[Batch] = []
        while len(numbers):
            lengths = self._lengths[numbers]
            count = np.count_nonzero(np.cumsum(lengths - FILL_MIN * lengths[0]) >= -PADDING_FREE)
            batches += micro_batches(self._task.records_of(numbers[:count]), self._gradients.rows_max)
            numbers = numbers[count:]
        return batches

    def count(self, batches: Sequence[Batch]) -> Tensor:
        return torch.tensor([self._expected_records])

    def split(self, batches: Sequence[Batch]) -> list[list[Batch]]:
        context = self._task.spec.context
        return self._runner.split(batches, lambda batch: max(1, context // batch[0].tokens.shape[1]))

    def accumulate(self, gradient: Tensor, batches: Sequence[Batch], step: OpenStep) -> list[Tensor]:
        for batch in batches:
            gradient.add_(self._clipped_sum(self._gradients.of(batch, self._differentiate)))
        return []

    def _clipped_sum(self, by_record_BP: Tensor) -> Tensor:
        norms_B = torch.linalg.vector_norm(by_record_BP, dim=1)
        factors_B = (self._clip_norm / norms_B).clamp(max=1.0)
        if not bool((is_finite_B := norms_B.isfinite()).all()):
            self._warn_of_bad_record()
            factors_B = torch.where(is_finite_B, factors_B, 0.0)
            by_record_BP.nan_to_num_(nan=0.0, posinf=0.0, neginf=0.0)
        clipped_P: Tensor = factors_B @ by_record_BP
        return clipped_P

    def finish(self, gradient: Tensor, step: OpenStep) -> Tensor:
        self.budget.charge()
        add_gaussian_noise_(gradient, self._entropy, self.budget.terms.noise * self._clip_norm)
        gradient.div_(self._expected_records)
        return gradient.new_zeros(())

    def _differentiate(self, batch: Batch) -> None:
        """Streamed layers are differentiated only when ``train`` returns, so each micro-batch needs its own call."""
        self._runner.train_whole(batch, self._backward)

    def _warn_of_bad_record(self) -> None:
        if not self._has_warned:
            self._has_warned = True
            log.warning(
                "a record's gradient was not finite, so its step left it out",
                why="if that happens to most records, the model learns nothing",
                fix="check the held-out loss: gossamer eval",
            )

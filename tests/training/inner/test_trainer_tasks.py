"""The trainer handles gradient accumulation, loss masks, and frozen and tied parameters."""

from collections.abc import Callable, Iterator
from typing import NamedTuple

import msgspec
import pytest
import torch
from torch import Tensor, nn

from gossamer.training.data.batches.windows import IGNORE_INDEX, Batch
from gossamer.training.inner.trainer import Trainer
from gossamer.training.spec.run_spec import RunSpec, run_id

CLASSES = 11
ROWS = 4
LENGTH = 6


class Inputs(NamedTuple):
    """Two tensors passed to the model as one argument."""

    tokens: Tensor
    positions: Tensor


class Tied(nn.Module):
    """A model with frozen positions, a frozen layer, a trained layer and tied embeddings."""

    def __init__(self) -> None:
        super().__init__()
        generator = torch.Generator().manual_seed(5)
        self.tokens = nn.Embedding(CLASSES, 8)
        self.positions = nn.Embedding(LENGTH, 8)
        self.frozen = nn.Linear(8, 8)
        self.trained = nn.Linear(8, 8)
        self.out = nn.Linear(8, CLASSES, bias=False)
        self.out.weight = self.tokens.weight
        for parameter in self.parameters():
            nn.init.normal_(parameter, std=0.5, generator=generator)
        for module in (self.positions, self.frozen):
            module.requires_grad_(False)

    def forward(self, inputs: Inputs) -> Tensor:
        x = self.tokens(inputs.tokens) + self.positions(inputs.positions)
        out: Tensor = self.out(torch.tanh(self.trained(torch.tanh(self.frozen(x)))))
        return out


class TokensTask:
    """Random tokens with some targets masked. Each batch concatenates ``joined`` base batches."""

    device = torch.device("cpu")
    unit = "token"
    held_out_bytes = 1
    held_out_digest = b""
    sequences = None

    def __init__(self, *, joined: int = 1, masked: float = 0.4) -> None:
        self.model: nn.Module = Tied()
        self.batch_tokens = joined * ROWS * LENGTH
        self._joined = joined
        self._masked = masked

    def batch(self, number: int) -> Batch:
        parts = [self._part(part) for part in range(number * self._joined, (number + 1) * self._joined)]
        tokens, targets = (torch.cat(column) for column in zip(*parts, strict=True))
        return Inputs(tokens, torch.arange(LENGTH).expand(len(tokens), -1)), targets

    def _part(self, number: int) -> tuple[Tensor, Tensor]:
        generator = torch.Generator().manual_seed(number)
        tokens, targets = torch.randint(CLASSES, (2, ROWS, LENGTH), generator=generator)
        # The masked fraction varies between batches, so a mean of per-batch means would give a different result.
        ignored = torch.rand((ROWS, LENGTH), generator=generator) < self._masked * (1 + number % 2)
        return tokens, targets.masked_fill(ignored, IGNORE_INDEX)

    def held_out(self, bytes_max: int | None) -> Iterator[Batch]:
        yield self.batch(1000)


@pytest.fixture
def make(spec: RunSpec) -> Callable[..., Trainer]:
    """A factory for trainers that accumulate ``accumulate`` batches per step."""

    def make(task: TokensTask, accumulate: int | None = None) -> Trainer:
        exchange = msgspec.structs.replace(spec.exchange, fragments=1)
        train = spec.train
        if accumulate is not None:
            train = msgspec.structs.replace(train, accumulate=accumulate)
        given = msgspec.structs.replace(spec, exchange=exchange, train=train)
        return Trainer(given, task, run=run_id(given), peer="a")

    return make


def test_accumulation_matches_one_large_batch(make: Callable[..., Trainer]) -> None:
    small, large = make(TokensTask(), accumulate=3), make(TokensTask(joined=3))
    for steps in (1, 4):
        one, other = small.run_slice(steps), large.run_slice(steps)
        assert one.loss == pytest.approx(other.loss, rel=1e-5)
        assert one.tokens == other.tokens
        assert torch.allclose(small.read(), large.read(), atol=1e-5)


def test_masked_targets_do_not_count(make: Callable[..., Trainer]) -> None:
    task = TokensTask()
    trainer = make(task)
    inputs, targets = task.batch(0)
    mask = targets != IGNORE_INDEX
    with torch.no_grad():
        expected = -task.model(inputs).log_softmax(-1)[mask].gather(-1, targets[mask][:, None]).mean()
    report = trainer.run_slice(1)
    assert report.loss == pytest.approx(expected.item(), rel=1e-5)
    assert report.tokens == trainer.tokens == int(mask.sum()) < task.batch_tokens


def test_fully_masked_batch_keeps_the_weights_finite(make: Callable[..., Trainer]) -> None:
    trainer = make(TokensTask(masked=2.0))
    report = trainer.run_slice(2)
    assert (report.loss, report.tokens) == (0.0, 0)
    assert bool(torch.isfinite(trainer.read()).all())


def test_frozen_parameters_are_outside_the_layout_and_never_change(
    make: Callable[..., Trainer],
) -> None:
    task = TokensTask()
    before = {name: parameter.clone() for name, parameter in task.model.named_parameters()}
    trainer = make(task)
    trainer.run_slice(5)
    assert {span.name for span in trainer.layout.spans} == {"tokens.weight", "trained.weight", "trained.bias"}
    for name, parameter in task.model.named_parameters():
        assert torch.equal(parameter, before[name]) == (not parameter.requires_grad)
        assert (parameter.grad is None) == (not parameter.requires_grad)


def test_weights_share_one_buffer_and_stay_tied(make: Callable[..., Trainer]) -> None:
    task = TokensTask()
    trainer = make(task)
    trained = [parameter for parameter in task.model.parameters() if parameter.requires_grad]
    assert len({parameter.untyped_storage().data_ptr() for parameter in trained}) == 1
    assert task.model.out.weight is task.model.tokens.weight
    trainer.write(torch.zeros(trainer.layout.total))
    assert not any(parameter.any() for parameter in trained)


def test_a_trainer_of_a_given_task_resumes_bit_for_bit(make: Callable[..., Trainer]) -> None:
    whole, stopped = (make(TokensTask(), accumulate=2) for _ in range(2))
    whole.run_slice(7)
    stopped.run_slice(3)
    resumed = make(TokensTask(), accumulate=2)
    resumed.load(stopped.save())
    resumed.run_slice(4)
    assert torch.equal(whole.read(), resumed.read())
    assert whole.tokens == resumed.tokens

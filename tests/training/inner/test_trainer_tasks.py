"""A trainer takes any task: batches that add up, targets that do not count, frozen and tied parameters."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import NamedTuple

import msgspec
import pytest
import torch
from torch import Tensor, nn

from gossamer.training.data.corpus import Corpus
from gossamer.training.data.windows import NOT_LEARNED, Batch
from gossamer.training.inner.trainer import Trainer
from gossamer.training.spec.run_spec import RunSpec, run_id

CLASSES = 11
ROWS = 4
LENGTH = 6


class Inputs(NamedTuple):
    """Two tensors that a model gets as one argument."""

    tokens: Tensor
    positions: Tensor


class Tied(nn.Module):
    """Frozen positions, a frozen layer, a trained one, and an embedding that also gives the logits."""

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
    """Random tokens, of which some are not learned; ``joined`` batches of it make one."""

    unit = "token"
    held_out_bytes = 1
    held_out_digest = b""

    def __init__(self, *, joined: int = 1, unlearned: float = 0.4) -> None:
        self.model: nn.Module = Tied()
        self.batch_tokens = joined * ROWS * LENGTH
        self._joined = joined
        self._unlearned = unlearned

    def batch(self, number: int) -> Batch:
        parts = [self._part(part) for part in range(number * self._joined, (number + 1) * self._joined)]
        tokens, targets = (torch.cat(column) for column in zip(*parts, strict=True))
        return Inputs(tokens, torch.arange(LENGTH).expand(len(tokens), -1)), targets

    def _part(self, number: int) -> tuple[Tensor, Tensor]:
        generator = torch.Generator().manual_seed(number)
        tokens, targets = torch.randint(CLASSES, (2, ROWS, LENGTH), generator=generator)
        # The share that is not learned differs from batch to batch, so that a mean of means would be another.
        left_out = torch.rand((ROWS, LENGTH), generator=generator) < self._unlearned * (1 + number % 2)
        return tokens, targets.masked_fill(left_out, NOT_LEARNED)

    def held_out(self, bytes_max: int | None) -> Iterator[Batch]:
        yield self.batch(1000)

    def sample(self, weights: dict[str, Tensor], prompt: bytes, count: int, temperature: float) -> bytes:
        raise NotImplementedError


@pytest.fixture
def make(spec: RunSpec, corpus: Corpus) -> Callable[..., Trainer]:
    """A trainer of a task, whose steps take ``accumulate`` batches."""

    def make(task: TokensTask, accumulate: int | None = None) -> Trainer:
        exchange = msgspec.structs.replace(spec.exchange, fragments=1)
        train = spec.train
        if accumulate is not None:
            train = msgspec.structs.replace(train, accumulate=accumulate)
        given = msgspec.structs.replace(spec, exchange=exchange, train=train)
        return Trainer(given, corpus, run=run_id(given), peer="a", part=None, device="cpu", task=task)

    return make


def test_accumulated_batches_do_what_one_large_batch_does(make: Callable[..., Trainer]) -> None:
    small, large = make(TokensTask(), accumulate=3), make(TokensTask(joined=3))
    for steps in (1, 4):
        one, other = small.run_slice(steps), large.run_slice(steps)
        assert one.loss == pytest.approx(other.loss, rel=1e-5)
        assert one.tokens == other.tokens
        assert torch.allclose(small.read(), large.read(), atol=1e-5)


def test_only_learned_targets_count(make: Callable[..., Trainer]) -> None:
    task = TokensTask()
    trainer = make(task)
    inputs, targets = task.batch(0)
    kept = targets != NOT_LEARNED
    with torch.no_grad():
        expected = -task.model(inputs).log_softmax(-1)[kept].gather(-1, targets[kept][:, None]).mean()
    report = trainer.run_slice(1)
    assert report.loss == pytest.approx(expected.item(), rel=1e-5)
    assert report.tokens == trainer.tokens == int(kept.sum()) < task.batch_tokens


def test_a_batch_of_which_nothing_is_learned_leaves_the_weights_finite(make: Callable[..., Trainer]) -> None:
    trainer = make(TokensTask(unlearned=2.0))
    report = trainer.run_slice(2)
    assert (report.loss, report.tokens) == (0.0, 0)
    assert bool(torch.isfinite(trainer.read()).all())


def test_frozen_parameters_have_no_place_in_the_vectors_and_never_change(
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


def test_the_weights_are_held_once_and_stay_tied(make: Callable[..., Trainer]) -> None:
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

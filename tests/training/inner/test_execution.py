"""Micro-batching and activation checkpointing do not change the result of training."""

from collections.abc import Callable
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch
from torch import Tensor
from torch.nn import functional as F

from gossamer.training.data.batches.corpus import Corpus
from gossamer.training.data.batches.windows import IGNORE_INDEX
from gossamer.training.inner.execution import completed, micro_batches
from gossamer.training.inner.memory.memory_plan import MemoryPlan
from gossamer.training.inner.model_changes import ModelChanges
from gossamer.training.inner.trainer import Trainer
from gossamer.training.models.builtin.gpt import GPT
from gossamer.training.models.forward.packed_inputs import PackedInputs
from gossamer.training.spec.models import GptSpec
from gossamer.training.spec.run_spec import parse_run_spec, run_id
from tests.training.conftest import TINY

BASELINE = MemoryPlan(base_dtype="fp32", autocast=None, checkpoint_activations=False, rows=4, summary="")


@pytest.fixture
def steps(corpus: Corpus) -> Callable[[MemoryPlan], tuple[float, Tensor]]:
    """Run a few steps with batches of 4 rows, and return the loss and the weights."""

    def take(fit: MemoryPlan) -> tuple[float, Tensor]:
        spec = parse_run_spec(TINY)
        trainer = Trainer.build(spec, corpus, run=run_id(spec), peer="a", device="cpu", plan=fit)
        return trainer.run_slice(5).loss, trainer.read()

    return take


def changed(**changes: object) -> MemoryPlan:
    return replace(BASELINE, **changes)


@pytest.mark.parametrize(
    "fit",
    [
        changed(rows=1),
        changed(rows=3),
        *(changed(checkpoint_activations=True, stored_layers=n) for n in (0, 1)),
    ],
    ids=["one", "three", "checkpointed", "partly checkpointed"],
)
def test_memory_plan_does_not_change_the_result(
    steps: Callable[[MemoryPlan], tuple[float, Tensor]], fit: MemoryPlan
) -> None:
    loss, weights = steps(fit)
    expected_loss, expected = steps(BASELINE)
    assert loss == pytest.approx(expected_loss, rel=1e-5)
    assert torch.allclose(weights, expected, atol=1e-4)


def test_micro_batches_cover_the_batch() -> None:
    tokens = torch.arange(5 * 3).view(5, 3)
    whole = (tokens, tokens + 1)
    assert list(micro_batches(whole, None)) == [whole]
    assert list(micro_batches(whole, 5)) == [whole]
    parts = list(micro_batches(whole, 2))
    assert [len(inputs) for inputs, _ in parts] == [2, 2, 1]
    assert torch.equal(torch.cat([targets for _, targets in parts]), tokens + 1)


def test_micro_batches_keep_targets_aligned_with_logit_indices() -> None:
    generator = torch.Generator().manual_seed(0)
    tokens = torch.randint(100, (7, 4), generator=generator)
    mask = torch.rand((7, 4), generator=generator) < 0.4
    mask[2:4] = False  # a micro-batch without targets
    batch = PackedInputs(tokens, torch.arange(4).expand(7, 4)), tokens.masked_fill(~mask, IGNORE_INDEX)
    config = SimpleNamespace(get_text_config=SimpleNamespace)
    model, collected = SimpleNamespace(forward=SimpleNamespace(host_tables=[]), config=config), []
    for part in micro_batches(batch, 2):
        inputs, targets = completed(part, model, torch.device("cpu"))
        counts = targets != IGNORE_INDEX
        given = (
            inputs.tokens if inputs.logit_indices is None else inputs.tokens.flatten()[inputs.logit_indices]
        )
        assert torch.equal(given[counts], targets[counts])
        assert inputs.bounds.offsets.tolist() == list(range(0, inputs.tokens.numel() + 1, 4))
        collected.append(targets[counts])
    assert torch.equal(torch.cat(collected), tokens[mask])


def saved_bytes(model: GPT, tokens: Tensor) -> int:
    """Return the size of the activations that are saved for backward."""
    saved: dict[int, Tensor] = {}

    def keep(tensor: Tensor) -> Tensor:
        saved[tensor.untyped_storage().data_ptr()] = tensor
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(keep, lambda tensor: tensor):
        loss = F.cross_entropy(model(tokens).flatten(0, 1), tokens.flatten(), ignore_index=IGNORE_INDEX)
    total = sum(tensor.untyped_storage().nbytes() for tensor in saved.values())
    loss.backward()
    return total


def test_activation_checkpointing_saves_memory() -> None:
    spec = GptSpec(layers=8, width=32, heads=2, context=64)
    models = [GPT(spec, torch.Generator().manual_seed(0)) for _ in range(3)]
    ModelChanges(models[1], stored_layers=0).apply()
    ModelChanges(models[2], stored_layers=6).apply()
    tokens = torch.randint(256, (4, 64), generator=torch.Generator().manual_seed(1))
    saved, checkpointed, partly = (saved_bytes(model, tokens) for model in models)
    assert checkpointed < saved / 3
    assert saved - partly == pytest.approx((saved - checkpointed) * 2 / 8, rel=0.01)
    for whole, recomputed in zip(models[0].parameters(), models[1].parameters(), strict=True):
        assert torch.allclose(whole.grad, recomputed.grad, atol=1e-6)

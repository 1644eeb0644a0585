"""A step can be suspended between its micro-batches."""

import pytest
import torch
from msgspec.structs import replace

from gossamer.training.inner.memory.memory_plan import MemoryPlan
from gossamer.training.inner.trainer import Trainer
from gossamer.training.spec.run_spec import parse_run_spec
from gossamer.training.spec.sections import AdamWSpec
from tests.training.conftest import TINY

SPEC = parse_run_spec(TINY.replace("batch = 4", 'batch = 4\naccumulate = 2\nsampling = "disjoint"'))


@pytest.fixture
def trainers(corpus):
    return pair_of(SPEC, corpus)


def pair_of(spec, corpus):
    """Two equal trainers with four micro-batches in a step. The first suspends after each of them."""
    plan = MemoryPlan("fp32", None, rows=2)
    suspended, whole = (Trainer.build(spec, corpus, device="cpu", plan=plan) for _ in range(2))
    suspended.should_suspend = lambda: True
    return suspended, whole


def test_suspending_and_evaluating_change_nothing(trainers):
    suspended, whole = trainers
    for _ in range(3):
        assert (suspended.run_slice(1).steps, suspended.tokens, suspended.is_within_step) == (0, 0, True)
        suspended.evaluate(torch.zeros(suspended.layout.total), bytes_max=64)
    assert suspended.run_slice(1) == whole.run_slice(1)
    assert not suspended.is_within_step
    assert suspended.save() == whole.save()


def test_a_checkpoint_within_a_step_repeats_it_with_the_same_data(trainers):
    suspended, whole = trainers
    suspended.run_slice(1)
    checkpoint = suspended.save()
    assert checkpoint == whole.save()
    suspended.load(checkpoint)
    assert [suspended.run_slice(1).steps for _ in range(4)] == [0, 0, 0, 1]
    whole.run_slice(1)
    assert suspended.save() == whole.save()


def test_a_merge_within_a_step_is_kept_and_repeats_no_work(trainers):
    suspended, whole = trainers
    change = torch.full((whole.layout.total,), 0.01)
    for _ in range(3):
        suspended.run_slice(1)
    suspended.add_change(change)
    assert suspended.run_slice(1).tokens == whole.run_slice(1).tokens
    torch.testing.assert_close(suspended.read() - whole.read(), change, atol=1e-3, rtol=0)


def test_running_out_of_memory_in_a_suspended_step_counts_no_micro_batch_twice(corpus):
    spec = replace(SPEC, optimizer=AdamWSpec())  # Muon would overwrite the gradient.
    suspended, whole = pair_of(spec, corpus)

    def fail_once(*_):
        hook.remove()
        raise torch.OutOfMemoryError("out of memory")

    suspended.run_slice(1)
    hook = suspended.task.model.register_forward_hook(fail_once)
    reports = [suspended.run_slice(1) for _ in range(8)]
    assert reports[-1].loss == pytest.approx(whole.run_slice(1).loss, rel=1e-5)
    torch.testing.assert_close(suspended._gradient, whole._gradient)


def test_muon_suspends_the_update_of_a_large_model_before_any_weight_changes(corpus, monkeypatch):
    monkeypatch.setattr("gossamer.common.size_policy.PAUSED_COPY_VALUES_MAX", 0)
    spec = parse_run_spec(TINY + '[optimizer]\nkind = "muon"')
    suspended, whole = (Trainer.build(spec, corpus, device="cpu") for _ in range(2))
    suspended.should_suspend, reads = lambda: True, []
    while not suspended.run_slice(1).steps:
        reads.append((copy := torch.empty(whole.layout.total), suspended.lazy_read_into(copy)))
    assert len(reads) > 1
    for copy, finish in reads:
        finish()
        assert torch.equal(copy, whole.read())
    whole.run_slice(1)
    assert suspended.save() == whole.save()

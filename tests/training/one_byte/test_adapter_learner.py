import math
import random

import pytest
import torch

from gossamer.training.inner.evaluation import held_out_loss
from gossamer.training.inner.memory.memory_plan import MemoryPlan
from gossamer.training.inner.trainer import CheckpointError
from gossamer.training.models.formats.base_weights import BaseError
from gossamer.training.one_byte.adapter_learner import StepLimits
from gossamer.training.one_byte.calibration import calibrate
from gossamer.training.one_byte.coordinates import values_of
from gossamer.training.one_byte.learner import ProbeRun
from gossamer.training.one_byte.separations import PEERS_MAX, Meeting, Separations
from gossamer.training.one_byte.subspace import Subspace
from tests.training.one_byte.adapters import TinyRun

LOG = bytes(16)


@pytest.fixture(scope="module")
def tiny(tmp_path_factory):
    return TinyRun.create(tmp_path_factory.mktemp("llama"), "llama")


def train(learner, steps, *, probes=960, first=0, log=LOG, flush=True):
    """Take steps, apply their probes, and return those."""
    runs, end = [], learner.step + steps
    while learner.step < end or (flush and learner.pending_probes):
        learner.limits = StepLimits(probes if learner.step < end else 960, trains=learner.step < end)
        runs.append(ProbeRun(log, first, 0, learner.probe(log, first).probes))
        learner.apply(runs[-1:])
        first += len(runs[-1].probes)
    return runs


def loss_at(learner, coordinates):
    trainer = learner.gradients
    return trainer.evaluate(learner.subspace.flat_adapters(coordinates, trainer.layout))


def gain_of(learner):
    return loss_at(learner, learner.initial) - loss_at(learner, learner.coordinates())


@pytest.fixture(scope="module")
def trained(tiny):
    learner = tiny.learner()
    return learner, train(learner, 20)


def test_probes_lower_the_loss_and_give_the_same_adapters_in_any_order(tiny, trained):
    author, runs = trained
    assert gain_of(author) > 0.05
    other = tiny.learner(forward_only=True)
    other.apply(random.Random(0).sample(runs, len(runs)))
    assert other.digest() == author.digest()
    assert all(torch.equal(tensor, other.weights()[name]) for name, tensor in author.weights().items())
    assert held_out_loss(tiny.model().task, other.weights(), None) == pytest.approx(
        loss_at(author, author.coordinates()), rel=1e-4
    )
    other.apply([], removed=runs)
    assert not other.state.any()


def test_a_link_that_carries_almost_nothing_loses_no_progress(tiny, trained):
    learner = tiny.learner()
    runs = train(learner, 20, probes=3)
    assert sum(len(run.probes) for run in runs) == 19 * 3 + learner.subspace.size + 64
    assert gain_of(learner) == pytest.approx(gain_of(trained[0]), rel=0.1)


def test_forward_passes_alone_learn_with_one_byte_per_step(tiny):
    learner = tiny.learner(forward_only=True)
    assert not any(
        each.requires_grad or each.grad is not None for each in learner.gradients.task.model.parameters()
    )
    assert [len(run.probes) for run in train(learner, 30)] == [1] * 30
    assert gain_of(learner) > 0.02


def test_steps_are_divided_by_the_root_of_the_number_of_members(tiny):
    lengths = []
    for members in (1, 4):
        learner = tiny.learner()
        learner.limits = StepLimits(960, members)
        learner.apply([ProbeRun(LOG, 0, 0, learner.probe(LOG, 0).probes)])
        lengths.append(float(values_of(learner.state).norm()))
    assert lengths[1] == pytest.approx(lengths[0] / 2, rel=0.05)


def test_steps_that_are_repeated_after_a_crash_count_once(tiny):
    learner = tiny.learner()
    sent = sum(len(run.probes) for run in train(learner, 5, probes=100, flush=False))
    checkpoint = learner.save("")
    later = train(learner, 5, probes=100, first=sent)
    resumed = tiny.learner()
    resumed.load(checkpoint)
    resumed.apply(later)
    train(resumed, 5, probes=100, first=later[-1].first + len(later[-1].probes))
    assert (resumed.step, resumed.tokens) == (learner.step, learner.tokens)
    assert values_of(resumed.state - learner.state).norm() < 0.1 * values_of(learner.state).norm()


def test_probes_that_never_count_are_sent_again(tiny):
    learner = tiny.learner()
    runs = train(learner, 3)
    before = values_of(learner.state)
    learner.apply([], removed=runs)
    train(learner, 0, log=b"another log's id")
    assert (values_of(learner.state) - before).norm() < 0.1 * before.norm()


def test_a_loss_that_is_not_finite_changes_nothing(tiny):
    for forward_only in (False, True):
        learner = tiny.learner(forward_only=forward_only)
        learner.gradients.task.model.get_input_embeddings().weight.data.fill_(math.nan)
        result = learner.probe(LOG, 0)
        assert (result.probes, math.isnan(result.loss), learner.step) == (b"", True, 1)


def test_a_damaged_checkpoint_is_refused_or_harmless(tiny, trained):
    data, learner, rng = trained[0].save("[]"), tiny.learner(), random.Random(0)
    with pytest.raises(CheckpointError, match="another run"):
        tiny.learner(tiny.changed(steps=41)).load(data)
    refused = 0
    for _ in range(200):
        damaged = bytearray(data[: rng.choice([len(data), rng.randrange(1, len(data))])])
        damaged[rng.randrange(min(600, len(damaged)))] ^= 1 << rng.randrange(8)
        try:
            learner.load(bytes(damaged))
        except CheckpointError:
            refused += 1
    assert refused > 150


def test_an_invalid_subspace_is_refused(tiny):
    layers = tiny.model().layers
    for data in (tiny.packed[:-1], tiny.packed[:-4] + b"\xff" * 4, b"\x7f" * len(tiny.packed)):
        with pytest.raises(BaseError, match="subspace of this run is invalid"):
            Subspace(data, layers, tiny.spec.lora)


PLANS = {
    "checkpointed": MemoryPlan("fp32", None, 3, checkpoint_activations=True),
    "streamed": MemoryPlan("fp32", None, 4, checkpoint_activations=True, stream_from="disk"),
    "4 bits": MemoryPlan("nf4", None, 8, has_frozen_base=True),
}


@pytest.mark.sweep
@pytest.mark.parametrize("name", PLANS)
def test_a_founder_calibrates_and_trains_with_any_plan(tiny, trained, name):
    if name == "4 bits":
        pytest.importorskip("bitsandbytes")
    learner = tiny.learner(
        model=tiny.model(PLANS[name]), packed=calibrate(tiny.model(PLANS[name]), 0, lambda *_: None)
    )
    train(learner, 20)
    assert gain_of(learner) == pytest.approx(gain_of(trained[0]), rel=0.3)


def test_a_streamed_model_measures_the_same_slope(tiny):
    learners = [tiny.learner(model=tiny.model(plan), forward_only=True) for plan in (None, PLANS["streamed"])]
    resident, streamed = (learner.probe(LOG, 0) for learner in learners)
    assert (streamed.probes, streamed.loss) == (resident.probes, pytest.approx(resident.loss, rel=1e-4))


def test_the_calibration_undoes_the_scale_of_a_layer(tmp_path):
    """Shrinking a layer's outputs and enlarging the next layer's weights changes no prediction."""
    tiny, gains = TinyRun.create(tmp_path, "llama"), []
    for factor in (1, 64):
        models = tiny.model(), tiny.model()
        for layer in (layer for model in models for layer in model.task.model.model.layers):
            layer.self_attn.v_proj.base_layer.weight.data /= factor
            layer.self_attn.o_proj.base_layer.weight.data *= factor
        learner = tiny.learner(model=models[0], packed=calibrate(models[1], 0, lambda *_: None))
        train(learner, 5)
        gains.append(gain_of(learner))
    assert gains[1] == pytest.approx(gains[0], rel=0.1)


def test_sides_of_a_partition_are_averaged_by_their_size():
    separations, progress = Separations(), torch.ones(1)
    for peer in "abcd":
        assert separations.on_heartbeat(peer, Meeting(0, 0, 0.0), torch.zeros(1), 30.0) is None
    separations.on_batch("a", 80, 20.0, 0.5 * progress, 30.0)
    separations.on_batch("a", 100, 45.0, progress, 30.0)
    for peer in "bc":
        separations.on_batch(peer, 100, 45.0, progress, 30.0)  # Their probes arrive before their heartbeats.
        progress = progress - separations.on_heartbeat(peer, Meeting(100, 100, 45.0), progress, 30.0)
    assert float(progress) == pytest.approx(2 / 4)
    assert separations.on_heartbeat("d", Meeting(0, 100, 45.0), progress, 30.0) is None  # It did not train.
    assert separations.on_heartbeat("new", Meeting(500, 100, 45.0), progress, 30.0) is None


def test_the_tracked_members_are_bounded():
    separations = Separations()
    for peer in range(2 * PEERS_MAX):
        separations.on_heartbeat(str(peer), Meeting(0, 0, 0.0), torch.zeros(1), 30.0)
    assert len(separations.progress) == PEERS_MAX

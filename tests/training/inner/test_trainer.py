"""The trainer learns, resumes bit for bit, keeps its weights finite and rejects invalid checkpoints."""

import json
import math
from collections.abc import Callable
from functools import partial

import msgspec
import pytest
import torch
from safetensors.torch import load, save
from torch.nn import functional as F

from gossamer.common.errors import GossamerError
from gossamer.training.devices.selection import DeviceError, resolve_device
from gossamer.training.inner.learner import Learner
from gossamer.training.inner.trainer import CheckpointError, Trainer
from gossamer.training.outer.averaging import weights_hash
from gossamer.training.spec.models import MlpSpec
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import AdamWSpec
from tests.training.chat.generating import continuation

MakeTrainer = Callable[..., Trainer]

TOKENS = {"gpt": 4 * 16, "mlp": 16}
CLASSES = {"gpt": 256, "mlp": 4}


@pytest.fixture(params=["gpt", "mlp"])
def kind(request: pytest.FixtureRequest) -> str:
    """Run each test on a GPT with AdamW and on an MLP with SGD."""
    return str(request.param)


@pytest.fixture
def spec(kind: str, spec: RunSpec, labelled_spec: RunSpec) -> RunSpec:
    train = msgspec.structs.replace(spec.train, sampling=msgspec.UNSET)
    gpt = msgspec.structs.replace(spec, train=train, optimizer=AdamWSpec())
    return gpt if kind == "gpt" else labelled_spec


@pytest.fixture
def make_trainer(make_trainer: MakeTrainer, device: str) -> MakeTrainer:
    """Run each test on every device, in fp32."""

    def make(spec: RunSpec, peer: str = "peer-a") -> Trainer:
        train = msgspec.structs.replace(spec.train, precision="fp32")
        return make_trainer(msgspec.structs.replace(spec, train=train), peer, device)

    return make


def test_a_trainer_is_a_learner(trainer: Trainer) -> None:
    learner: Learner = trainer
    assert {name for name in vars(Learner) if not name.startswith("_")} <= set(dir(learner))


def test_a_repair_lowers_the_rate_and_resets_the_momentum(spec: RunSpec, make_trainer: MakeTrainer) -> None:
    repaired, other = make_trainer(spec), make_trainer(spec)
    repaired.run_slice(5)
    other.run_slice(5)
    repaired.rate_factor = 0.5
    momentum = "momentum" if isinstance(spec.model, MlpSpec) else "adam_mean"
    other._optimizer.state[momentum].zero_()
    for trainer in (repaired, other):
        trainer.run_slice(1)
    assert repaired.last_update.learning_rate == other.last_update.learning_rate / 2
    assert torch.equal(repaired._optimizer.state[momentum], other._optimizer.state[momentum])


def loss_on(trainer: Trainer, step: int) -> float:
    """Return the loss of the live weights on the batch of ``step``."""
    inputs, targets = (each.to(trainer.device) for each in trainer.task.batch(step))
    with torch.no_grad():
        return F.cross_entropy(trainer.task.model(inputs).flatten(0, -2), targets.flatten()).item()


def assert_same_weights(first: Trainer, second: Trainer) -> None:
    if first.device.type in ("cuda", "mps"):  # Their kernels may add in a different order each time.
        torch.testing.assert_close(first.read(), second.read(), rtol=0, atol=1e-4)
    else:
        assert weights_hash(first.read()) == weights_hash(second.read())


def test_loss_falls_and_counters_advance(trainer: Trainer, kind: str) -> None:
    before = trainer.evaluate()
    batch_losses = [loss_on(trainer, 0)]
    once = trainer.run_slice(1)
    batch_losses.append(loss_on(trainer, 1))
    again = trainer.run_slice(1)
    first = trainer.run_slice(2)
    trainer.run_slice(36)
    assert before == pytest.approx(math.log(CLASSES[kind]), abs={"gpt": 0.1, "mlp": 0.7}[kind])
    assert [once.loss, again.loss] == pytest.approx(batch_losses, rel=1e-5)
    assert trainer.evaluate() < before - 1
    assert (trainer.step, trainer.tokens) == (40, 40 * TOKENS[kind])
    assert (first.steps, first.tokens) == (2, 2 * TOKENS[kind])


def test_accuracy_is_top_1_on_held_out_targets(trainer: Trainer, kind: str) -> None:
    initial = trainer.read()
    before = trainer.accuracy()
    trainer.run_slice(40)
    after = trainer.accuracy()
    assert before < 0.5
    assert after > {"gpt": 0.1, "mlp": 0.9}[kind]
    assert trainer.accuracy(initial) == before
    # With equal logits, argmax always picks the first class.
    nothing_learned = trainer.accuracy(torch.zeros(trainer.layout.total))
    assert nothing_learned == pytest.approx({"gpt": 0, "mlp": 0.25}[kind], abs=0.1)


def test_slice_length_does_not_change_the_result(spec: RunSpec, make_trainer: MakeTrainer) -> None:
    whole, sliced = make_trainer(spec), make_trainer(spec)
    whole.run_slice(12)
    for steps in (1, 4, 7):
        sliced.run_slice(steps)
    assert_same_weights(whole, sliced)


def test_slice_ends_early_when_the_weights_are_needed(trainer: Trainer) -> None:
    trainer.should_yield = lambda: trainer.step == 3
    assert trainer.run_slice(10).steps == trainer.step == 3
    assert trainer.run_slice(2).steps == 2, "one step at least"


def test_checkpoint_resumes_bit_for_bit(spec: RunSpec, make_trainer: MakeTrainer) -> None:
    uninterrupted, stopped = make_trainer(spec), make_trainer(spec)
    uninterrupted.run_slice(20)
    stopped.run_slice(9)
    data = stopped.save()
    resumed = make_trainer(spec)
    resumed.load(data)
    assert (resumed.step, resumed.tokens) == (9, stopped.tokens)
    resumed.run_slice(11)
    assert_same_weights(resumed, uninterrupted)
    assert resumed.evaluate() == uninterrupted.evaluate(resumed.read())


def test_a_checkpoint_reflects_the_moment_it_started(spec: RunSpec, make_trainer: MakeTrainer) -> None:
    trainer, resumed = make_trainer(spec), make_trainer(spec)
    trainer.run_slice(3)
    before, saved = trainer.read(), trainer.save()
    copied = trainer.snapshot()
    trainer.run_slice(2)
    trainer.add_change(torch.ones_like(before))
    assert not torch.equal(trainer.read(), before)
    resumed.load(b"".join(map(bytes, copied)))
    assert resumed.save() == saved


def test_no_step_of_a_large_model_waits_for_a_checkpoint(
    spec: RunSpec, make_trainer: MakeTrainer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gossamer.common.size_policy.PAUSED_COPY_VALUES_MAX", 0)
    monkeypatch.setattr("gossamer.training.serialization.PART_VALUES", 1000)
    trainer, resumed = make_trainer(spec), make_trainer(spec)
    trainer.run_slice(3)
    copied = trainer.snapshot()
    trainer.run_slice(2)
    resumed.load(b"".join(map(bytes, copied)))
    assert resumed.step == 3
    assert torch.equal(resumed.read(), trainer.read())
    torch.testing.assert_close(resumed._optimizer.state, trainer._optimizer.state, rtol=0, atol=0)
    assert "adam_square" not in [*trainer._vectors()][:-1]


@pytest.mark.parametrize(
    "change",
    [
        lambda trainer: trainer.add_change(torch.ones(trainer.layout.total)),
        lambda trainer: trainer.write(torch.zeros(trainer.layout.total)),
    ],
    ids=["merge", "write"],
)
def test_checkpoint_of_a_large_model_may_include_later_steps_only(
    trainer: Trainer, monkeypatch: pytest.MonkeyPatch, change: Callable[[Trainer], None]
) -> None:
    monkeypatch.setattr("gossamer.common.size_policy.PAUSED_COPY_VALUES_MAX", 0)
    copied = trainer.snapshot()
    trainer.run_slice(2)
    learned = trainer.read()
    change(trainer)
    assert not torch.equal(trainer.read(), learned)
    trainer.load(b"".join(map(bytes, copied)))
    assert torch.equal(trainer.read(), learned)


@pytest.mark.parametrize("values_max", [0, 1 << 40])
def test_copy_for_the_node_never_includes_a_later_step(trainer, monkeypatch, values_max):
    monkeypatch.setattr("gossamer.common.size_policy.PAUSED_COPY_VALUES_MAX", values_max)
    before, out = trainer.read(), torch.zeros(trainer.layout.total)
    finish = trainer.lazy_read_into(out)
    trainer.run_slice(2)
    finish()
    assert torch.equal(out, before)
    assert not torch.equal(trainer.read(), before)


def test_peers_start_differently_unless_the_run_shares_its_initial_weights(
    spec: RunSpec, make_trainer: MakeTrainer
) -> None:
    shared = msgspec.structs.replace(spec, init="shared")
    spec = msgspec.structs.replace(spec, init="per-peer")
    own = [weights_hash(make_trainer(spec, peer).read()) for peer in ("peer-a", "peer-b")]
    same = [weights_hash(make_trainer(shared, peer).read()) for peer in ("peer-a", "peer-b")]
    assert own[0] != own[1]
    assert same[0] == same[1]


def test_read_returns_a_copy_and_write_reaches_the_model(trainer: Trainer, kind: str) -> None:
    trainer.read().zero_()
    assert trainer.read().any()
    trainer.write(torch.zeros(trainer.layout.total))
    assert trainer.evaluate() == pytest.approx(math.log(CLASSES[kind]), abs=1e-5)


@pytest.mark.parametrize("value", [math.nan, math.inf])
def test_non_finite_or_misshapen_values_are_rejected(trainer: Trainer, value: float) -> None:
    before = trainer.read()
    bad = torch.zeros_like(before)
    bad[3] = value
    for attempt in (
        lambda: trainer.write(bad),
        lambda: trainer.write(bad[:-1]),
    ):
        with pytest.raises(ValueError, match=r"finite|shape"):
            attempt()
    assert torch.equal(trainer.read(), before)


def test_a_gradient_that_is_not_finite_leaves_the_weights_finite(trainer: Trainer) -> None:
    trainer.run_slice(2)
    trainer.write(torch.full((trainer.layout.total,), 1e30))
    trainer.run_slice(1)
    assert bool(torch.isfinite(trainer.read()).all())


def test_given_weights_are_evaluated_without_touching_the_live_ones(trainer: Trainer) -> None:
    initial = trainer.read()
    loss = trainer.evaluate()
    trainer.run_slice(20)
    live = trainer.read()
    assert trainer.evaluate(initial) == loss
    assert trainer.evaluate(live) == trainer.evaluate() < loss
    assert torch.equal(trainer.read(), live)
    assert trainer.evaluate(bytes_max=64) != trainer.evaluate()


def test_samples_are_deterministic_and_of_the_requested_length(trainer: Trainer, kind: str) -> None:
    trainer.run_slice(5)
    values = trainer.read().to(trainer.device)
    weights, sample = trainer.layout.views(values), partial(continuation, trainer.spec, trainer.task)
    if kind == "mlp":
        with pytest.raises(GossamerError, match="generate text"):
            sample(weights, "file", 40, 0.8)
        return
    text = sample(weights, "file", 40, 0.8)
    assert len(text) <= 40 <= len(text.encode())
    assert sample(weights, "file", 40, 0.8) == text
    assert len(sample(trainer.layout.views(torch.zeros_like(values)), "", 3, 0.0)) == 3


@pytest.mark.parametrize("name", ["cuda:99", "cpu:1", "tpu", "cuda:x", "", "cpu:"])
def test_missing_device_error_lists_the_available_ones(name: str) -> None:
    with pytest.raises(DeviceError) as caught:
        resolve_device(name)
    assert "cpu" in caught.value.why


def test_cpu_and_auto_are_always_devices() -> None:
    assert resolve_device("cpu").type == "cpu"
    assert resolve_device("auto").type in ("cpu", "cuda", "mps")


def test_a_checkpoint_of_another_run_or_model_is_refused(
    spec: RunSpec, make_trainer: MakeTrainer, trainer: Trainer
) -> None:
    data = trainer.save()
    change = {"hidden": (17,)} if isinstance(spec.model, MlpSpec) else {"width": 32}
    wider = msgspec.structs.replace(spec, model=msgspec.structs.replace(spec.model, **change))
    for other in (wider, msgspec.structs.replace(spec, seed=1)):
        with pytest.raises(CheckpointError, match="another run"):
            make_trainer(other).load(data)


Damage = Callable[[dict[str, torch.Tensor], dict[str, str]], object]


def state_of(tensors: dict[str, torch.Tensor]) -> str:
    """Return the name of one optimizer state vector."""
    return next(name for name in sorted(tensors) if name != "weights")


@pytest.mark.parametrize(
    "damage",
    [
        lambda tensors, _: tensors["weights"].__setitem__(0, math.nan),
        lambda tensors, _: tensors[state_of(tensors)].__setitem__(5, math.inf),
        lambda tensors, _: tensors.pop(state_of(tensors)),
        lambda tensors, _: tensors.update(momentum_of_another=tensors.pop(state_of(tensors))),
        lambda tensors, _: tensors.update(extra=torch.zeros(1)),
        lambda tensors, _: tensors.update(weights=tensors["weights"][:-1].clone()),
        lambda tensors, _: tensors.update(weights=tensors["weights"].double()),
        lambda _, metadata: metadata.update(step="-1"),
        lambda _, metadata: metadata.update(step="many"),
        lambda _, metadata: metadata.update(step=str(2**80)),
        lambda _, metadata: metadata.update(format="1"),
        lambda _, metadata: metadata.pop("tokens"),
    ],
)
def test_invalid_checkpoint_changes_nothing(trainer: Trainer, damage: Damage) -> None:
    trainer.run_slice(3)
    data = trainer.save()
    tensors = load(data)
    metadata = json.loads(data[8 : 8 + int.from_bytes(data[:8], "little")])["__metadata__"]
    damage(tensors, metadata)
    trainer.run_slice(1)
    before, step = weights_hash(trainer.read()), trainer.step
    with pytest.raises(CheckpointError):
        trainer.load(save(tensors, metadata=metadata))
    assert (weights_hash(trainer.read()), trainer.step) == (before, step)


def test_negative_second_moment_is_rejected(spec: RunSpec, make_trainer: MakeTrainer) -> None:
    trainer = make_trainer(msgspec.structs.replace(spec, optimizer=AdamWSpec()))
    tensors = load(data := trainer.save())
    metadata = json.loads(data[8 : 8 + int.from_bytes(data[:8], "little")])["__metadata__"]
    tensors["adam_square"][5] = -1.0
    with pytest.raises(CheckpointError, match="negative"):
        trainer.load(save(tensors, metadata=metadata))


def test_damaged_checkpoint_bytes_are_refused(trainer: Trainer) -> None:
    data = trainer.save()
    header = 8 + int.from_bytes(data[:8], "little")
    damaged = [b"", b"\0" * 8, b"\xff" * 64, data[:-1], data + b"\0", data[: header // 2]]
    damaged += [data[:position] + b"\xff" + data[position + 1 :] for position in range(0, header, 5)]
    for case in damaged:
        with pytest.raises(CheckpointError):
            trainer.load(case)


def test_a_rate_can_be_kept_constant_and_the_gradient_is_clipped(
    labelled_spec: RunSpec, make_trainer: MakeTrainer
) -> None:
    """A plain SGD step has the length learning rate times clipped norm."""
    plain = {"momentum": 0.0, "weight_decay": 0.0, "min_rate_fraction": 1.0, "clip_norm": 1e-3}
    optimizer = msgspec.structs.replace(labelled_spec.optimizer, **plain)
    trainer = make_trainer(msgspec.structs.replace(labelled_spec, optimizer=optimizer))
    for _ in range(3):
        before = trainer.read()
        trainer.run_slice(1)
        assert (trainer.read() - before).norm().item() == pytest.approx(0.1 * 1e-3, rel=1e-2)

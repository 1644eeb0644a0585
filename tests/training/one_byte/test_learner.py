"""One-byte training matches float training, is bit-identical across nodes, and leaves frozen weights alone."""

import random
from collections.abc import Callable, Sequence
from functools import cache

import pytest
import torch
from torch import Tensor, nn

from gossamer.training.inner.evaluation import held_out_accuracy
from gossamer.training.one_byte.byte_code import decode, encode
from gossamer.training.one_byte.directions import direction_words, signs_of
from gossamer.training.one_byte.learner import OneByteLearner, ProbeRun
from tests.training.one_byte.digit_learners import MACHINES, PROBES, ROUNDS, RUN, digits_spec, learner


def log_of(machine: int) -> bytes:
    return bytes([machine]) * 16


def round_of(learners: Sequence[OneByteLearner], number: int) -> list[ProbeRun]:
    return [
        ProbeRun(
            log_of(machine), number * PROBES, number, node.probe(log_of(machine), number * PROBES).probes
        )
        for machine, node in enumerate(learners)
    ]


@cache
def trained_by_bytes(table: str = "log", step_size: float = 0.02 / 16) -> tuple[float, bytes]:
    """Return the final accuracy and state hash. Each machine applies each round's probes in a different order."""
    spec = digits_spec(table=f'"{table}"', step_size=step_size)
    learners = [learner(spec, machine) for machine in range(MACHINES)]
    rng = random.Random(0)
    for number in range(ROUNDS):
        records = round_of(learners, number)
        for node in learners:
            node.apply(rng.sample(records, len(records)))
    assert len({node.state.digest() for node in learners}) == 1
    return held_out_accuracy(learners[0].task, learners[0].weights()), learners[0].state.digest()


@cache
def trained_by_floats() -> float:
    """Train with the same directions and minibatches, but with fp32 gradients and weights."""
    spec = digits_spec()
    learners = [learner(spec, machine) for machine in range(MACHINES)]
    shared = learners[0]
    size = shared.state.grid.size
    for number in range(ROUNDS):
        step = torch.zeros(size)
        for machine, node in enumerate(learners):
            node._weights.copy_(shared._weights)
            slopes = float_slopes(node, machine, number)
            for index, slope in slopes.items():
                step += slope * direction_of(node, machine, index)
        shared._weights.sub_(step, alpha=0.02 / 16)
    return held_out_accuracy(shared.task, shared.weights())


def float_slopes(node: OneByteLearner, machine: int, number: int) -> dict[int, float]:
    inputs, targets = node.task.batch(number)

    def loss() -> Tensor:
        return nn.functional.cross_entropy(node.task.model(inputs), targets)

    indices = range(number * PROBES, (number + 1) * PROBES)
    return {index: node._prober.slope(loss, node._key(log_of(machine), index), 1e-3) for index in indices}


def direction_of(node: OneByteLearner, machine: int, index: int) -> Tensor:
    words = direction_words(
        [node._key(log_of(machine), index)], 0, node.state.grid.words, torch.device("cpu")
    )
    return signs_of(words)[0].float()


@pytest.mark.system
def test_a_byte_is_as_good_as_a_float() -> None:
    """A small end-to-end run: 650 parameters, four machines, 500 rounds of four probes each."""
    accuracy, _ = trained_by_bytes()
    assert accuracy > 0.9
    assert accuracy == pytest.approx(trained_by_floats(), abs=0.01)


def test_missing_probe_changes_the_state() -> None:
    spec = digits_spec()
    node = learner(spec, 0)
    records = round_of([node], 0)[0]
    node.apply([records])
    incomplete = learner(spec, 0)
    incomplete.apply([ProbeRun(records.log, 0, 0, records.probes[:-1])])
    assert node.state.digest() != incomplete.state.digest()


def test_undoing_probes_restores_the_state() -> None:
    spec = digits_spec()
    node = learner(spec, 0)
    before, weights = node.state.digest(), node._weights.clone()
    records = round_of([node], 0)
    node.apply(records)
    assert node.state.digest() != before
    node.apply([], removed=records)
    assert node.state.digest() == before
    assert torch.equal(node._weights, weights)


def test_probing_touches_neither_state_nor_weights() -> None:
    node = learner(digits_spec(), 0)
    before, weights = node.state.digest(), node._weights.clone()
    node.probe(log_of(0), 0)
    assert node.state.digest() == before
    assert torch.equal(node._weights, weights)
    assert all(
        torch.equal(parameter.data, view)
        for (_, parameter), view in zip(
            sorted(node.task.model.named_parameters()),
            node.state.grid.views(node._weights).values(),
            strict=True,
        )
    )


@pytest.mark.slow
def test_signs_alone_also_learn() -> None:
    """Signs alone need a smaller step and reach a slightly lower accuracy."""
    accuracy, _ = trained_by_bytes("sign", 0.0005)
    assert accuracy > 0.85


def test_pool_limits_the_number_of_directions() -> None:
    spec = digits_spec(pool=8)
    node = learner(spec, 0)
    assert len({node._key(log_of(machine), number) for machine in range(3) for number in range(50)}) == 8
    records = [ProbeRun(log_of(0), 0, 0, bytes(range(1, 101)))]
    node.apply(records)
    again = learner(spec, 0)
    for number in range(100):
        again.apply([ProbeRun(log_of(0), number, 0, bytes([number + 1]))])
    assert node.state.digest() == again.state.digest()


def test_only_matching_parameters_are_trained() -> None:
    spec = digits_spec(trained='["*.bias"]')
    node = learner(spec, 0)
    before = {name: tensor.clone() for name, tensor in node.weights().items()}
    for number in range(5):
        node.apply(round_of([node], number))
    changed = {name for name, tensor in node.weights().items() if not torch.equal(tensor, before[name])}
    assert changed == {name for name in before if name.endswith("bias")}
    assert {span.name for span in node.state.grid.spans} == changed


def test_pattern_that_matches_nothing_is_rejected() -> None:
    with pytest.raises(ValueError, match="no parameter"):
        learner(digits_spec(trained='["head.*"]'), 0)


def test_the_step_size_halves_at_the_clocks_of_the_spec() -> None:
    spec = digits_spec(halvings="[100, 200]")

    def moved(clock: int) -> Tensor:
        node = learner(spec, 0)
        before = node.state.values.clone()
        node.apply([ProbeRun(log_of(0), 0, clock, b"\x7f")])
        return (node.state.values - before).abs()[node.state.values != before].double().mean()

    sizes = [moved(clock) for clock in (0, 99, 100, 199, 200)]
    assert sizes[0] == sizes[1]
    assert sizes[2] == sizes[3]
    assert (sizes[2] / sizes[0]).item() == pytest.approx(0.5, rel=1e-4)
    assert (sizes[4] / sizes[0]).item() == pytest.approx(0.25, rel=1e-4)


@pytest.mark.parametrize(
    ("spoil", "expected"),
    [
        (lambda base: base.pop("blocks.0.bias"), "lacks blocks.0.bias"),
        (lambda base: base.update(more=torch.zeros(1)), "unexpected tensor more"),
        (lambda base: base.update({"blocks.0.bias": torch.zeros(11)}), "shape"),
        (lambda base: base.update({"blocks.0.bias": torch.zeros(10, dtype=torch.float16)}), "float16"),
        (lambda base: base.update({"blocks.0.bias": torch.full((10,), torch.inf)}), "not finite"),
    ],
)
def test_a_base_of_another_model_is_refused(
    spoil: Callable[[dict[str, Tensor]], object], expected: str
) -> None:
    node = learner(digits_spec(), 0)
    base = {name: tensor.clone() for name, tensor in node.weights().items()}
    spoil(base)
    with pytest.raises(ValueError, match=expected):
        OneByteLearner(node.spec, node.task, run=RUN, base=base)


def test_encoding_is_within_the_promised_error() -> None:
    assert all(abs(decode(encode(slope, 4.0), 4.0) / slope - 1) < 0.022 for slope in (0.1, -0.5, 1.0, 3.999))

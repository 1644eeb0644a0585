"""The outer state is deterministic, and error feedback recovers all compression error."""

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from gossamer.training.codecs.registry import UPDATE_CODECS
from gossamer.training.outer.averaging import weighted_average
from gossamer.training.outer.mixing import RejectedValues
from gossamer.training.outer.optimizers import nesterov
from gossamer.training.outer.state import (
    ModelOuterState,
    OuterOptimizer,
    OuterStage,
    OuterState,
    decode_state,
    encode_state,
    outer_optimizer_of,
    state_bytes,
)
from gossamer.training.spec.sections import NesterovSpec, PlainOuterSpec, UpdateWire
from tests.training.codecs.error_feedback import encode_with_feedback

COUNT = 5000


def random_values(seed: int, count: int = COUNT) -> torch.Tensor:
    return torch.randn(count, generator=torch.Generator().manual_seed(seed))


def test_spec_selects_the_outer_optimizer() -> None:
    assert outer_optimizer_of(PlainOuterSpec()) is None
    optimizer = outer_optimizer_of(NesterovSpec(rate=0.5, momentum=0.8, warmup=0.4, wire="int8"))
    assert optimizer == OuterOptimizer(UPDATE_CODECS["int8"], 0.5, 0.8, 0.4)


def test_state_round_trips_and_weights_alone_have_no_momentum() -> None:
    state = OuterState(random_values(1), random_values(2))
    data = encode_state(state)
    assert len(data) == state_bytes(COUNT)
    read = decode_state(data, COUNT)
    assert isinstance(read, OuterState)
    assert torch.equal(read.global_weights, state.global_weights)
    assert torch.equal(read.momentum, state.momentum)
    weights_only = decode_state(data[: len(data) // 2], COUNT)
    assert isinstance(weights_only, OuterState)
    assert torch.equal(weights_only.global_weights, state.global_weights)
    assert weights_only.momentum is None
    for wrong in (data[:-1], b"", data + b"\0" * 4, bytes(len(data) - 4) + b"\0\0\xc0\x7f"):
        assert isinstance(decode_state(wrong, COUNT), RejectedValues)


def test_stepping_partitions_matches_stepping_the_whole() -> None:
    whole, optimizer = (
        OuterState(random_values(1), random_values(2)),
        OuterOptimizer(UPDATE_CODECS["fp32"], 0.7, 0.9),
    )
    delta = random_values(3)
    parts = ModelOuterState(
        tuple(
            optimizer.apply(OuterState(whole.global_weights[at], whole.momentum[at]), delta[at])
            for at in (slice(4096), slice(4096, COUNT))
        )
    )
    stepped = optimizer.apply(whole, delta)
    assert torch.equal(parts.global_weights, stepped.global_weights)
    assert torch.equal(torch.cat([part.momentum for part in parts.partitions]), stepped.momentum)


@pytest.mark.parametrize(
    ("passed", "rate", "memory"), [(0.0, 1.0, 0.0), (0.2, 0.75, 0.4), (0.4, 0.5, 0.8), (0.9, 0.5, 0.8)]
)
def test_warm_up_ramps_from_the_plain_average(passed: float, rate: float, memory: float) -> None:
    state, delta = OuterState(random_values(1), random_values(2), OuterStage(passed)), random_values(3)
    growing = OuterOptimizer(UPDATE_CODECS["fp32"], 0.5, 0.8, warmup=0.4).apply(state, delta)
    grown = OuterOptimizer(UPDATE_CODECS["fp32"], rate, memory).apply(state, delta)
    assert torch.equal(growing.global_weights, grown.global_weights)
    assert torch.equal(growing.momentum, grown.momentum)
    if not passed:
        assert torch.equal(growing.global_weights, state.global_weights - delta)


@pytest.mark.parametrize("wire", UPDATE_CODECS)
@given(seed=st.integers(0, 2**31))
def test_compression_error_of_a_sum_is_sent_later(wire: UpdateWire, seed: int) -> None:
    """The sum of the inputs equals what was delivered plus the residual."""
    optimizer = OuterOptimizer(UPDATE_CODECS[wire], 1.0, 0.0)
    residual = torch.zeros(COUNT)
    wanted, arrived = torch.zeros(COUNT), torch.zeros(COUNT)
    for turn in range(4):
        delta = 1e-3 * random_values(seed + turn)
        data, _, residual = encode_with_feedback(optimizer.codec, delta, residual)
        decoded = optimizer.decode(data, COUNT)
        assert isinstance(decoded, torch.Tensor)
        wanted += delta
        arrived += decoded
    torch.testing.assert_close(arrived + residual, wanted, rtol=0, atol=1e-6)


@pytest.mark.parametrize("wire", UPDATE_CODECS)
@given(seed=st.integers(0, 2**31))
def test_unsent_progress_stays_in_the_live_weights(wire: UpdateWire, seed: int) -> None:
    """A member that merges alone keeps all of its progress, whatever the codec drops."""
    optimizer = OuterOptimizer(UPDATE_CODECS[wire], 1.0, 0.0)
    state = OuterState(torch.zeros(COUNT), torch.zeros(COUNT))
    live, learned = torch.zeros(COUNT), torch.zeros(COUNT)
    for turn in range(4):
        step = 1e-3 * random_values(seed + turn)
        live, learned = live + step, learned + step
        sent = optimizer.decode(optimizer.codec.encode(state.global_weights - live), COUNT)
        assert isinstance(sent, torch.Tensor)
        following = optimizer.apply(state, sent)
        live = following.global_weights + (live - (state.global_weights - sent))
        state = following
    torch.testing.assert_close(live, learned, rtol=0, atol=1e-6)


@pytest.mark.sweep
@pytest.mark.parametrize("wire", ["e3m0", "nf2", "top64"])
def test_lossy_codecs_converge_to_the_optimum(wire: UpdateWire) -> None:
    """Each member descends its own quadratic. The global weights converge to the mean optimum despite the codec."""
    count, step_size = 1000, 0.02
    optima = [1.0 + random_values(member, count) for member in range(4)]
    centre = weighted_average([(optimum, 1) for optimum in optima])
    optimizer = OuterOptimizer(UPDATE_CODECS[wire], 0.7, 0.5)
    state = OuterState(torch.zeros(count), torch.zeros(count))
    live_weights, residual = [state.global_weights.clone() for _ in optima], torch.zeros(count)
    for turn in range(800):
        sent = []
        for member, optimum in enumerate(optima):
            # Decay the step size, as a learning-rate schedule does, so that the residual goes to zero.
            live_weights[member] += step_size * (1 - turn / 800) * (optimum - live_weights[member])
            sent.append(
                optimizer.codec.decode(
                    optimizer.codec.encode(state.global_weights - live_weights[member]), count
                )
            )
        data, _, residual = encode_with_feedback(
            optimizer.codec, weighted_average([(values, 1) for values in sent]), residual
        )
        following = optimizer.apply(state, optimizer.codec.decode(data, count))
        for live, delta in zip(live_weights, sent, strict=True):
            live.add_(following.global_weights - state.global_weights + delta)
        state = following
    assert (state.global_weights - centre).square().mean() < 0.01 * centre.square().mean()


@given(seed=st.integers(0, 2**31), rate=st.floats(0.1, 1.2), memory=st.floats(0.0, 0.95))
def test_lossless_update_is_nesterov_on_the_average(seed: int, rate: float, memory: float) -> None:
    optimizer = OuterOptimizer(UPDATE_CODECS["fp32"], rate, memory)
    state = OuterState(random_values(seed), random_values(seed + 1))
    delta = random_values(seed + 2)
    global_weights, momentum = nesterov(
        state.global_weights, state.global_weights - delta, state.momentum, rate=rate, momentum_factor=memory
    )
    after = optimizer.apply(state, delta)
    assert torch.equal(after.global_weights, global_weights)
    assert torch.equal(after.momentum, momentum)

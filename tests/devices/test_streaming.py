"""Streamed layers train like resident ones, on every device, and a fault in streaming is caught."""

from concurrent.futures import Future
from dataclasses import replace
from functools import cache
from itertools import product
from types import SimpleNamespace

import pytest
import torch
from msgspec import UNSET, structs

from gossamer.training.chat.decoding import Decoder, with_weights
from gossamer.training.inner import batch_runner
from gossamer.training.models.streaming import transfer
from gossamer.training.models.streaming.loading import stream_of
from gossamer.training.models.streaming.self_test import StreamingError
from tests.devices.runs import relative_error
from tests.devices.stand_in import NAME
from tests.training.chat.generating import continuation, logits_after
from tests.training.streamed_runs import KINDS, gradient_of, make_run, with_layers

FROM_DISK = {"rows": 1, "stream_from": "disk"}
FROM_RAM = {"rows": 1, "stream_from": "ram", "resident_layers": 1, "pass_rows": 3}


@pytest.fixture(scope="module")
def run_of(tmp_path_factory):
    """Adapters take most of the kernels, so most tests have them on only one projection of attention and the MLP."""
    return cache(
        lambda kind, targets="v_proj,up_proj": make_run(tmp_path_factory.mktemp(kind), KINDS[kind], targets)
    )


def is_same(actual, expected, device):
    """The CPU and the stand-in device must be bit-equal. The kernels of a real GPU may sum in any order."""
    if device in ("cpu", NAME):
        return torch.equal(actual, expected)
    return relative_error(actual, expected) < 0.05


def cases():
    """Every kind of model in both formats and from both sources. One case of each kind is in the regular tests."""
    quick = {("dense", "nf4", "disk"), ("moe", "bf16", "disk"), ("hybrid", "bf16", "ram")}
    for case in product(KINDS, ["bf16", "nf4"], ["disk", "ram"]):
        yield pytest.param(*case, marks=() if case in quick else pytest.mark.slow)


@pytest.mark.sweep(on_stand_in=3)
@pytest.mark.parametrize(("kind", "base_dtype", "source"), list(cases()))
def test_streamed_gradients_equal_resident_ones(device, run_of, kind, base_dtype, source):
    formats = {"base_dtype": base_dtype, "autocast": None if device == "mps" else "bf16"}
    run = run_of(kind, "all-linear")
    loss, expected = gradient_of(run.trainer(device, rows=1, **formats))
    trainer = run.trainer(device, **formats, **(FROM_DISK if source == "disk" else FROM_RAM))
    assert len(stream_of(trainer.task.model).streamed) == (4 if source == "disk" else 3)
    streamed_loss, gradient = gradient_of(trainer)
    assert is_same(gradient, expected, device)
    assert streamed_loss == pytest.approx(loss, rel=1e-3)


def reuse_device_buffers(monkeypatch):
    """Plant a bug: all layers are copied into the same tensors, while references to them are kept."""
    buffers, on_device = {}, transfer.Prefetcher._on_device

    def reusing(prefetcher, weights):
        return {
            parameter: buffers.setdefault((position, values.shape), values.clone()).data.copy_(values)
            for position, (parameter, values) in enumerate(on_device(prefetcher, weights).items())
        }

    monkeypatch.setattr(transfer.Prefetcher, "_on_device", reusing)


@pytest.mark.parametrize("base_dtype", ["bf16", pytest.param("nf4", marks=pytest.mark.slow)])
def test_a_reused_buffer_is_caught_although_the_loss_is_right(device, run_of, monkeypatch, base_dtype):
    run = run_of("dense")
    loss, expected = gradient_of(run.trainer(device, rows=1, base_dtype=base_dtype))
    reuse_device_buffers(monkeypatch)
    with pytest.raises(StreamingError, match="failed its self-test") as refused:
        run.trainer(device, base_dtype=base_dtype, **FROM_DISK)
    assert "base_streaming = off" in refused.value.fix

    monkeypatch.setattr(batch_runner, "check_streaming", lambda *_: None)
    trainer = run.trainer(device, base_dtype=base_dtype, **FROM_DISK)
    stream_of(trainer.task.model).release_buffers()
    streamed_loss, gradient = gradient_of(trainer)
    assert not is_same(gradient, expected, device)
    assert streamed_loss == pytest.approx(loss, rel=1e-3)


def test_a_prefetch_into_the_buffer_in_use_is_caught(run_of, monkeypatch):
    def run_at_once(function, *arguments):
        future = Future()
        future.set_result(function(*arguments))
        return future

    buffer = torch.empty(1 << 20, dtype=torch.uint8)
    monkeypatch.setattr(transfer.BufferPool, "_take", lambda *_: buffer)
    monkeypatch.setattr(transfer, "ThreadPoolExecutor", lambda *_, **__: SimpleNamespace(submit=run_at_once))
    with pytest.raises(StreamingError):
        run_of("dense").trainer("cpu", **FROM_DISK)


def test_evaluation_sampling_and_chat_use_the_streamed_layers(device, run_of):
    results = []
    for plan in ({"rows": 1}, FROM_DISK):
        trainer = run_of("dense").trainer(device, **plan)
        values = 0.1 * torch.randn(trainer.layout.total, generator=torch.Generator().manual_seed(0))
        chat = Decoder(with_weights(trainer.task.model, trainer.layout.views(values)))
        logits_after(chat, [5, 6, 7])
        losses = torch.cat([piece(values) for piece in trainer.held_out_sample().pieces])
        text = continuation(trainer.spec, trainer.task, trainer.layout.views(values), "file", 4, 0.0)
        results.append(
            (trainer.evaluate(values), losses, logits_after(chat, [5, 6, 7, 8]), list(text.encode()))
        )
        assert trainer.run_slice(1).loss > 0
    torch.testing.assert_close(*results, rtol=1e-3, atol=1e-4)


def test_fp16_and_its_fallback_work_with_streamed_layers(device, run_of):
    formats = {"base_dtype": "fp16", "autocast": "fp16"}
    resident, streamed = (
        run_of("dense").trainer(device, **formats | plan) for plan in ({"rows": 1}, FROM_RAM)
    )
    assert is_same(gradient_of(streamed)[1], gradient_of(resident)[1], device)
    for trainer in (resident, streamed):
        trainer.precision.turn_off_fp16()
    assert is_same(gradient_of(streamed)[1], gradient_of(resident)[1], device)
    assert streamed.task.model.model.layers[0].mlp.up_proj.weight.untyped_storage().nbytes() == 2


@pytest.fixture(scope="module")
def wide_run(tmp_path_factory):
    """Its layers are large next to its activations."""
    family = with_layers("Llama 3", num_hidden_layers=6, hidden_size=256, intermediate_size=256)
    run = make_run(tmp_path_factory.mktemp("wide"), family, "q_proj")
    return replace(
        run, spec=structs.replace(run.spec, train=structs.replace(run.spec.train, accumulate=UNSET))
    )


@pytest.mark.parametrize("activity", ["training", "evaluation"])
def test_running_out_of_memory_streams_more_layers(stand_in, wide_run, log_entries, activity):
    roomy, tight = (wide_run.trainer(NAME, rows=1, checkpoint_activations=True) for _ in range(2))
    chat = Decoder(with_weights(tight.task.model, {}))
    logits = logits_after(Decoder(with_weights(roomy.task.model, {})), [5, 6])

    def result_of(trainer):
        return (
            gradient_of(trainer)[1] if activity == "training" else trainer.held_out_sample().pieces[0](None)
        )

    expected = result_of(roomy)
    with stand_in.with_free_memory(20_000):
        assert torch.equal(result_of(tight), expected)
    events = [entry["event"] for entry in log_entries]
    assert "out of memory: streaming more of the base model's layers" in events
    assert "layer streaming passed its self-test" in events
    if activity == "evaluation":
        assert torch.equal(logits_after(chat, [5, 6]), logits)

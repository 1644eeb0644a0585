"""Streamed layers in MXFP4 and FP8 travel as they are stored, and the device dequantizes them."""

import re
from dataclasses import replace

import pytest
import torch
from transformers.integrations.mxfp4 import convert_moe_packed_tensors

from gossamer.training.devices.pinning import HostMemory
from gossamer.training.models.formats import dequantization
from gossamer.training.models.formats.dequantization import dequantize_fp8, dequantize_mxfp4, dequantizes_on
from gossamer.training.models.streaming.loading import stream_of
from tests.devices.runs import relative_error
from tests.training.families import FAMILIES
from tests.training.streamed_runs import gradient_of, make_run


def with_fp8_experts(tensors):
    for name in [name for name in tensors if re.search(r"experts\.\d+\.\w+_proj\.weight", name)]:
        tensors[name] = (64 * tensors[name]).to(torch.float8_e4m3fn)
        tensors[f"{name}_scale_inv"] = torch.tensor([[1 / 64]])
    return tensors


PACKED = {
    "mxfp4": FAMILIES["gpt-oss in mxfp4"],
    "fp8": FAMILIES["Mistral 3 in FP8"],
    "fp8 experts": replace(
        FAMILIES["Qwen3 MoE"], publish=with_fp8_experts, quantization={"quant_method": "fp8"}
    ),
}


def random_bytes(low, high, *shape):
    return torch.randint(low, high, shape, dtype=torch.uint8, generator=torch.Generator().manual_seed(0))


def test_mxfp4_has_the_values_of_transformers(device):
    blocks, scales = random_bytes(0, 256, 3, 20, 2, 16), random_bytes(10, 240, 3, 20, 2)
    values = dequantize_mxfp4(blocks.to(device), scales.to(device))
    assert torch.equal(values.cpu(), convert_moe_packed_tensors(blocks, scales))


@pytest.mark.parametrize(
    ("stack", "grid"), [((), ()), ((), (1,)), ((), (10, 2)), ((2,), (2, 1, 1)), ((2,), (2, 10, 2))]
)
def test_fp8_has_the_values_of_torch(device, stack, grid):
    codes, scales = random_bytes(0, 255, *stack, 1200, 130), torch.rand(grid)
    blocks = scales.expand(*stack, 10, 2).repeat_interleave(128, -1).repeat_interleave(128, -2)
    expected = (codes.view(torch.float8_e4m3fn).float() * blocks[..., :1200, :130]).bfloat16()
    values = dequantize_fp8(codes.to(device), scales.to(device)).cpu()
    torch.testing.assert_close(values, expected, atol=0, rtol=0, equal_nan=True)


@pytest.mark.sweep(on_stand_in=2)
@pytest.mark.parametrize(("name", "source"), [("mxfp4", "ram"), ("fp8", "disk"), ("fp8 experts", "disk")])
def test_streamed_layers_stay_packed_and_give_the_resident_gradients(device, tmp_path, name, source):
    run = make_run(tmp_path, PACKED[name])
    expected = gradient_of(run.trainer(device, rows=1))[1]
    trainer = run.trainer(device, rows=1, stream_from=source)
    assert relative_error(gradient_of(trainer)[1], expected) < 1e-4
    stream = stream_of(trainer.task.model)
    sent, used = (
        sum(each.nbytes for each in weights.values())
        for weights in (stream._read(0), stream.fresh_weights(0))
    )
    assert sent < 0.7 * used


def test_a_device_that_cannot_dequantize_leaves_it_to_the_cpu(tmp_path, monkeypatch, log_entries):
    run = make_run(tmp_path, PACKED["fp8"])
    expected = gradient_of(run.trainer("cpu", rows=1))[1]
    monkeypatch.setattr(dequantization, "dequantize_fp8", lambda codes, _: torch.rand(codes.shape))
    monkeypatch.setattr(
        "gossamer.training.models.streaming.base_reader.dequantizes_on", dequantizes_on.__wrapped__
    )
    trainer = run.trainer("cpu", rows=1, stream_from="disk")
    assert relative_error(gradient_of(trainer)[1], expected) < 1e-4
    assert all(each.dtype == torch.float32 for each in stream_of(trainer.task.model)._read(0).values())
    assert sum("dequantizing on cpu failed" in entry["event"] for entry in log_entries) == 1


def test_unpacked_layers_that_exceed_the_ram_stay_on_disk(tmp_path, monkeypatch):
    run = make_run(tmp_path, PACKED["fp8"])
    expected = gradient_of(run.trainer("cpu", rows=1))[1]
    monkeypatch.setattr("gossamer.training.models.streaming.base_reader.dequantizes_on", lambda _: False)
    assert stream_of(run.trainer("cpu", rows=1, stream_from="ram").task.model)._in_ram
    monkeypatch.setattr("gossamer.training.models.streaming.layer_stream.free_in_cgroups", lambda: [0])
    trainer = run.trainer("cpu", rows=1, stream_from="ram")
    assert not stream_of(trainer.task.model)._in_ram
    assert relative_error(gradient_of(trainer)[1], expected) < 1e-4


def test_buffers_for_uploads_are_pinned(accelerator):
    device = torch.device(accelerator)
    buffer = HostMemory(device).allocate(5000).fill_(7)
    assert device.type != "cuda" or buffer.is_pinned()
    assert torch.equal(buffer.to(device).cpu(), buffer)

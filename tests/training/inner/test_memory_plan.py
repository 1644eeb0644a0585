"""Memory plans fit the device, and a model that cannot fit is rejected with a remedy."""

from __future__ import annotations

from dataclasses import replace

import msgspec
import pytest

from gossamer.training.devices.capabilities import DeviceCapabilities
from gossamer.training.inner.memory_plan import FitError, Workload, memory_needed, plan_memory, workload_of
from gossamer.training.spec.run_spec import RunSpec

GIB = 1 << 30
LAPTOP = DeviceCapabilities("cpu", 12 * GIB, fast_bf16=False)
SERVER = DeviceCapabilities("cpu", 256 * GIB, fast_bf16=True)
GPU = DeviceCapabilities("cuda", 24 * GIB, fast_bf16=True)
OLD_GPU = DeviceCapabilities("cuda", 8 * GIB, fast_bf16=False)

SMALL = Workload(
    parameters=135_000_000,
    trained=135_000_000,
    layers=30,
    width=576,
    vocabulary=49_152,
    context=512,
    batch=8,
    pretrained=True,
)
ADAPTED = replace(SMALL, trained=4_900_000)
LARGE = Workload(
    parameters=8_000_000_000,
    trained=8_000_000_000,
    layers=32,
    width=4096,
    vocabulary=128_256,
    context=1024,
    batch=8,
    pretrained=True,
)
LARGE_ADAPTED = replace(LARGE, trained=42_000_000)


def test_small_model_needs_no_savings(spec: RunSpec) -> None:
    work = workload_of(spec)
    assert work is not None
    fit = plan_memory(LAPTOP, work)
    assert (fit.rows, fit.base_dtype, fit.autocast) == (spec.train.batch, "fp32", False)
    assert not fit.checkpoint_activations
    assert "compiled" not in fit.summary
    assert "compiled" in plan_memory(LAPTOP, work, compile=True).summary


def test_mlp_needs_no_plan(labelled_spec: RunSpec) -> None:
    assert workload_of(labelled_spec) is None


@pytest.mark.parametrize(
    ("machine", "reduced", "wanted", "held", "autocast"),
    [
        (LAPTOP, True, "auto", "fp32", False),
        (LAPTOP, True, "bf16", "bf16", False),
        (SERVER, True, "auto", "bf16", True),
        (SERVER, True, "fp32", "fp32", False),
        (GPU, True, "auto", "bf16", True),
        (GPU, True, "fp32", "fp32", True),
        (GPU, True, "4bit", "nf4", True),
        (GPU, False, "auto", "fp32", False),
        (OLD_GPU, True, "auto", "fp32", False),
    ],
)
def test_frozen_model_uses_the_fastest_dtype(
    machine: DeviceCapabilities, reduced: bool, wanted: str, held: str, autocast: bool
) -> None:
    fit = plan_memory(machine, ADAPTED, allow_bf16=reduced, base_precision=wanted)
    assert (fit.base_dtype, fit.autocast) == (held, autocast)
    assert f"frozen in {held}" in fit.summary


def test_full_fine_tuning_ignores_base_precision() -> None:
    assert plan_memory(GPU, SMALL, base_precision="bf16").base_dtype == "fp32"


def test_low_memory_uses_micro_batches_then_checkpointing() -> None:
    long = replace(ADAPTED, context=2048, batch=16)
    seen = []
    for memory in (140, 24, 8, 4):
        machine = DeviceCapabilities("cuda", memory * GIB, fast_bf16=True)
        fit = plan_memory(machine, long)
        seen.append((fit.rows, fit.checkpoint_activations))
        assert memory_needed(machine, long, fit) <= machine.memory
    assert seen == [(16, False), (4, False), (1, False), (1, True)]


def test_cpu_micro_batches_are_no_larger_than_useful() -> None:
    assert [
        plan_memory(SERVER, replace(ADAPTED, context=context)).rows for context in (64, 200, 512, 2048)
    ] == [
        8,
        3,
        1,
        1,
    ]


def test_checkpointing_setting_is_respected() -> None:
    assert plan_memory(GPU, ADAPTED, checkpoint_activations="on").checkpoint_activations
    tight = DeviceCapabilities("cpu", 4 * GIB, fast_bf16=False)
    long = replace(ADAPTED, context=2048)
    assert plan_memory(tight, long).checkpoint_activations
    with pytest.raises(FitError) as caught:
        plan_memory(tight, long, checkpoint_activations="off")
    assert "checkpoint_activations = auto" in caught.value.fix


@pytest.mark.parametrize(
    ("machine", "work", "fix"),
    [
        (GPU, LARGE, "adapters"),
        (replace(GPU, memory=12 * GIB), LARGE, "base_precision = 4bit"),
        (replace(GPU, memory=12 * GIB), LARGE_ADAPTED, "base_precision = 4bit"),
        (LAPTOP, LARGE, "smaller model"),
        (LAPTOP, LARGE_ADAPTED, "smaller model"),
        (replace(LAPTOP, memory=GIB), replace(ADAPTED, context=8192), "model.context = "),
        (LAPTOP, replace(LARGE, parameters=10**9, trained=10**9, width=2048, layers=16), "adapters"),
    ],
)
def test_oversized_model_is_rejected_with_a_remedy(
    machine: DeviceCapabilities, work: Workload, fix: str
) -> None:
    with pytest.raises(FitError) as caught:
        plan_memory(machine, work)
    assert fix in caught.value.fix
    assert "GiB" in caught.value.what


def test_a_recommended_context_fits() -> None:
    machine, long = replace(LAPTOP, memory=GIB), replace(ADAPTED, context=8192)
    with pytest.raises(FitError) as caught:
        plan_memory(machine, long)
    context = int(caught.value.fix.partition("model.context = ")[2].split()[0])
    assert plan_memory(machine, replace(long, context=context)).rows >= 1


def test_4_bits_are_for_nvidia_gpus() -> None:
    with pytest.raises(FitError, match=r"4-bit .* cpu"):
        plan_memory(LAPTOP, ADAPTED, base_precision="4bit")


def test_built_in_gpt_fits_at_the_longest_context(spec: RunSpec) -> None:
    model = msgspec.structs.replace(spec.model, context=65536)
    work = workload_of(msgspec.structs.replace(spec, model=model))
    assert work is not None
    assert plan_memory(LAPTOP, work).rows >= 1

"""The Triton kernels for 8 bits, without a GPU."""

import os
import re
import subprocess
import sys

import pytest
import torch

from gossamer.training.devices.compiler import FP_FUSION

triton = pytest.importorskip("triton")

from gossamer.training.models.formats import eight_bit_kernels as kernels  # noqa: E402

POINTERS = {torch.int8: "*i8", torch.float32: "*fp32", torch.bfloat16: "*bf16"}
SHARED_BYTES_MAX = 99 * 1024


@pytest.mark.system
def test_every_kernel_gives_the_values_of_the_reference():
    command = [sys.executable, "-m", "tests.training.models.interpreted_kernels"]
    done = subprocess.run(command, env=os.environ | {"TRITON_INTERPRET": "1"}, capture_output=True, text=True)
    assert done.stdout == "all agree\n", done.stderr


class Compiling:
    """Stands in for a kernel, and compiles what a launch would."""

    def __init__(self, kernel, capability, compiled):
        self._kernel, self._capability, self._compiled = kernel, capability, compiled

    def __getitem__(self, _grid):
        return self._compile

    def _compile(self, *values, **options):
        signature, constants, attributes = {}, {}, {}
        for index, (parameter, value) in enumerate(zip(self._kernel.params, values, strict=True)):
            is_tensor = isinstance(value, torch.Tensor)
            if parameter.is_constexpr or value is None:
                signature[parameter.name], constants[parameter.name] = "constexpr", value
                continue
            signature[parameter.name] = POINTERS[value.dtype] if is_tensor else "i32"
            if is_tensor or value % 16 == 0:
                attributes[index,] = [["tt.divisibility", 16]]
        source = triton.compiler.ASTSource(self._kernel, signature, constants, attributes)
        target = triton.backends.compiler.GPUTarget("cuda", self._capability, 32)
        self._compiled.append(triton.compile(source, target, options))


@pytest.mark.system
@pytest.mark.parametrize("capability", [86, 89, 120], ids=["rtx-30", "rtx-40", "rtx-50"])
def test_every_kernel_compiles_without_spilling_registers(capability, monkeypatch, tmp_path):
    monkeypatch.setenv(*FP_FUSION)
    monkeypatch.setenv("TRITON_CACHE_DIR", str(tmp_path))
    compiled = []
    for name in ("_round", "_turn", "_multiply"):
        monkeypatch.setattr(kernels, name, Compiling(getattr(kernels, name), capability, compiled))
    with torch.device("meta"):
        inputs, gradient, reduced, a, b = (
            torch.empty(each, dtype=torch.bfloat16)
            for each in ((2048, 12288), (2048, 4096), (2048, 128), (128, 12288), (4096, 128))
        )
        stored = torch.empty(4096, 12288, dtype=torch.int8), torch.empty(4096)
    kernels.forward(*kernels.rounded(inputs, None), *stored, (reduced, b.T), inputs.dtype)
    kernels.backward(gradient, *stored, (reduced, a), 12288)
    kernels.forward(*kernels.rounded(inputs[:1], None), *stored, None, inputs.dtype)
    kernels.rounded(inputs.new_empty(2048, 53_248), None)

    assert len(compiled) == 8
    for kernel in compiled:
        (file := tmp_path / "kernel.cubin").write_bytes(kernel.asm["cubin"])
        usage = subprocess.check_output([triton.knobs.nvidia.cuobjdump.path, "-res-usage", file], text=True)
        assert re.search(r"STACK:(\d+)", usage)[1] == "0", f"{kernel.name}: {usage}"
        assert kernel.metadata.shared <= SHARED_BYTES_MAX


@pytest.mark.parametrize(("gain", "is_changed"), [(1.02, False), (1.2, True)])
def test_a_clearly_faster_tile_is_kept_and_one_that_does_not_fit_is_skipped(monkeypatch, gain, is_changed):
    def product(*arguments):
        if arguments[-1] == kernels.TILES[1]:
            raise triton.OutOfResources(200_000, 100_000, "shared memory")
        return 1 / gain if arguments[-1] == kernels.TILES[2] else 1.0

    for name, value in {"_fastest": {}, "_product": product}.items():
        monkeypatch.setattr(kernels, name, value)
    monkeypatch.setattr(kernels.speed, "device_s", lambda call, _: call())
    kernels.choose_tile(meta := torch.device("meta"))
    assert kernels.tile_of(meta) == kernels.TILES[2 if is_changed else 0]

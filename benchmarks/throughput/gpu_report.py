"""Tests Gossamer on this machine's GPU, and prints a short report to send to the maintainers.

    make test-gpu

The arguments are the files and folders that contain device tests. Exits with 1 if there is no usable GPU or
something fails. Each line is printed as soon as it is known, so a crash of the driver still leaves a report.
"""

from __future__ import annotations

import gc
import logging
import platform
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from importlib.metadata import version
from pathlib import Path

import structlog
import torch
import transformers

from benchmarks.harness import ratios
from benchmarks.throughput import pretraining_step, rival, streaming
from benchmarks.throughput.on_device import GPT2, compare
from benchmarks.throughput.pretraining_estimate import README_SIZE, SizedRun
from benchmarks.throughput.random_llama import LlamaShape, write_llama
from gossamer.common.errors import GossamerError
from gossamer.training.devices.capabilities import detect_capabilities
from gossamer.training.devices.selection import resolve_device
from gossamer.training.devices.torch_builds import find_gpus
from gossamer.training.inner.memory.memory_plan import FitError
from gossamer.training.inner.trainer import unused_gpu
from gossamer.training.models.huggingface import first_line

ROUNDS, STEPS = 3, 20
RIVAL_LLAMA = LlamaShape(
    vocabulary=128_256, width=1536, mlp_width=6144, layers=16, heads=24, key_value_heads=8
)
PRETRAINING_SIZES = (README_SIZE, 135_000_000)
"""The first that fits is timed."""
FAILURES_SHOWN = 10
TESTS_S_MAX = 1800


def main(test_paths: Sequence[str]) -> int:
    device = resolve_device("auto")
    if device.type == "cpu":
        _explain_missing_gpu()
        return 1
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING))
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    print("Testing the GPU takes a while. Please send us the following lines, even if all is well.\n")
    _describe_machine(device)
    results = [_run_tests(test_paths), *(_measure_speed(device, adapters) for adapters in (True, False))]
    results += [_measure_streaming(device), _compare_with_trl(device), _measure_pretraining(device)]
    return int(not all(results))


def _line(label: str, text: str) -> None:
    print(f"{label:<12}{text}", flush=True)


def _explain_missing_gpu() -> None:
    print("Nothing was tested: PyTorch finds no usable GPU on this machine.")
    if unused := unused_gpu("auto"):
        _line("why", f"{unused.what}: {unused.why}")
        if unused.fix:
            _line("fix", unused.fix)
    print("To run the device tests on a stand-in for a GPU: make stand-in")


def _describe_machine(device: torch.device) -> None:
    found = detect_capabilities(device)
    name = torch.cuda.get_device_name(device) if device.type == "cuda" else device.type
    drivers = sorted({f"driver {gpu.driver}" for gpu in find_gpus() if gpu.driver})
    formats = "bf16" if found.fast_bf16 else "fp16" if found.fast_fp16 else "fp32"
    _line("system", f"{platform.platform()}, Python {platform.python_version()}")
    _line(
        "packages",
        ", ".join(f"{name} {version(name)}" for name in ("gossamer", "torch", "transformers", "peft", "trl")),
    )
    _line(
        "device",
        ", ".join([name, *drivers, f"{found.memory / 2**30:.1f} GiB free", f"computes in {formats}"]),
    )


def _run_tests(paths: Sequence[str]) -> bool:
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "-m",
        "accelerator",
        "--tb=no",
        "-rfE",
        "--color=no",
        *paths,
    ]
    try:
        result = subprocess.run(command, capture_output=True, text=True, timeout=TESTS_S_MAX, check=False)
    except subprocess.TimeoutExpired:
        _line("tests", f"FAILED: not finished after {TESTS_S_MAX} s")
        return False
    lines = result.stdout.splitlines()
    if result.returncode in (0, 1):
        _line("tests", lines[-1])
    else:
        _line("tests", f"FAILED: pytest ended with code {result.returncode}")
    failures = [line for line in lines if line.startswith(("FAILED", "ERROR"))]
    for line in (failures or (result.stderr.splitlines() if result.returncode else []))[:FAILURES_SHOWN]:
        _line("", line)
    if result.returncode:
        _line("details", f".venv/bin/python -m pytest -m accelerator {' '.join(paths)}")
    return result.returncode == 0


def _measure_speed(device: torch.device, adapters: bool) -> bool:
    label = "LoRA" if adapters else "all weights"
    try:
        result = compare(str(device), GPT2, adapters=adapters, rounds=ROUNDS, steps=STEPS)
    except (GossamerError, RuntimeError) as error:
        _line(label, f"FAILED: {first_line(error)}")
        return False
    relative = ratios(result.trainer, result.plain_loop)
    _line(label, result.plan.summary)
    _line(
        "",
        f"{statistics.median(result.trainer):,.0f} tokens/s against {statistics.median(result.plain_loop):,.0f} in a "
        f"plain loop: {statistics.median(relative):.2f} times ({min(relative):.2f} to {max(relative):.2f})",
    )
    return True


def _measure_streaming(device: torch.device) -> bool:
    try:
        result = streaming.compare(str(device), streaming.SHAPE, rounds=ROUNDS)
    except (GossamerError, RuntimeError) as error:
        _line("streaming", f"FAILED: {first_line(error)}")
        return False
    _line("streaming", f"passed its self-test; {result.tokens_per_pass:,} tokens per pass")
    for figure in result.figures():
        _line(
            "",
            f"{figure.name}: {figure.median:.2f} times ({min(figure.values):.2f} to {max(figure.values):.2f})",
        )
    return True


def _measure_pretraining(device: torch.device) -> bool:
    _free_memory(device)
    for size in PRETRAINING_SIZES:
        try:
            for number, text in enumerate(pretraining_step.report(device, SizedRun.of(size))):
                _line("" if number else "pretraining", text)
            break
        except FitError as error:
            _line("pretraining", f"{size:,} parameters: {error.what}")
        except (GossamerError, RuntimeError) as error:
            _line("pretraining", f"FAILED: {first_line(error)}")
            return False
    return True


def _free_memory(device: torch.device) -> None:
    gc.collect()
    if device.type in ("cuda", "mps"):
        torch.get_device_module(device).empty_cache()


def _compare_with_trl(device: torch.device) -> bool:
    _free_memory(device)  # The trainers run in processes of their own.
    try:
        with tempfile.TemporaryDirectory() as folder:
            write_llama(base := Path(folder, "base"), RIVAL_LLAMA)
            result = rival.compare(base, str(device), rounds=ROUNDS, steps=STEPS)
    except (GossamerError, RuntimeError) as error:
        _line("SFTTrainer", f"FAILED: {first_line(error)}")
        return False
    _line("SFTTrainer", result.summary)
    for figure in result.figures():
        spread = f"{min(figure.values):,.2f} to {max(figure.values):,.2f}"
        _line("", f"{figure.name}: {figure.median:,.2f} {figure.unit} ({spread})")
    return True


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

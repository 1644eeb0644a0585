"""Runs the device tests on this machine's GPU, and compares the trainer's speed with a plain loop, TRL and Unsloth.

    make test-gpu    # runs gossamer doctor --gpu first

The arguments are the files and folders that contain device tests. Exits with 1 if there is no usable GPU or
something fails. Each line is printed as soon as it is known, so a crash of the driver still leaves a report.
"""

import logging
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
from benchmarks.throughput import rival, teaching
from benchmarks.throughput.on_device import GPT2, compare
from benchmarks.throughput.random_llama import LlamaShape, write_llama
from gossamer.common.errors import GossamerError
from gossamer.training.devices.allocator import release_unused_models
from gossamer.training.devices.selection import resolve_device
from gossamer.training.models.huggingface import first_line

ROUNDS, STEPS = 3, 20
RIVAL_LLAMA = LlamaShape(
    vocabulary=128_256, width=1536, mlp_width=6144, layers=16, heads=24, key_value_heads=8
)
FAILURES_SHOWN = 10
TESTS_S_MAX = 1800


def main(test_paths: Sequence[str]) -> int:
    device = resolve_device("auto")
    if device.type == "cpu":
        print("PyTorch finds no usable GPU. To run the device tests on a stand-in: make stand-in")
        return 1
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING))
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    print("\nThe device tests and the comparisons take a while. Please send us these lines too.\n")
    _line("packages", f"trl {version('trl')}")
    results = [_run_tests(test_paths), *(_measure_speed(device, adapters) for adapters in (True, False))]
    results.append(_compare_with_trl(device))
    if device.type == "cuda" and teaching.has_unsloth():
        release_unused_models(device)
        teaching.main([])
    return int(not all(results))


def _line(label: str, text: str) -> None:
    print(f"{label:<12}{text}", flush=True)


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


def _compare_with_trl(device: torch.device) -> bool:
    release_unused_models(device)  # The trainers run in processes of their own.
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

"""``make test-gpu`` reports the tests and the speed on a GPU, and says so if there is none."""

import re

import torch

from benchmarks.quality.untrained_model import Shape
from benchmarks.throughput import gpu_report, on_device, random_llama, rival
from benchmarks.throughput.rival_job import Measurement
from gossamer.training.spec import defaults
from tests.devices.stand_in import NAME


def test_a_machine_without_a_gpu_fails(monkeypatch, capsys):
    monkeypatch.setattr(gpu_report, "resolve_device", lambda _: torch.device("cpu"))
    assert gpu_report.main([]) == 1
    assert "no usable GPU" in capsys.readouterr().out


def test_the_report_names_failed_tests_and_compares_the_speed(stand_in, tmp_path, monkeypatch, capsys):
    tests = tmp_path / "test_card.py"
    tests.write_text(
        "import pytest\npytestmark = pytest.mark.accelerator\ndef test_good(): pass\ndef test_bad(): assert False\n"
    )
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setattr(gpu_report, "resolve_device", lambda _: torch.device(NAME))
    monkeypatch.setattr(gpu_report, "GPT2", Shape(300, context=64, width=8, layers=1, tokenizer_bytes=1000))
    for module, name, value in [
        (gpu_report, "ROUNDS", 1),
        (gpu_report, "STEPS", 1),
        (gpu_report, "RIVAL_LLAMA", random_llama.TINY_LLAMA),
        # New processes have no stand-in device. tests/benchmarks/test_rival.py runs them on the CPU.
        (
            rival,
            "_measure",
            lambda module, *_: Measurement(1.0 if module == "rival_ours" else 2.0, 1 << 20, 5.0),
        ),
        (random_llama, "TEXT_LINES", 2000),
        (defaults, "TOKENS_PER_STEP", 256),
        (on_device, "WARM_UP_STEPS", 0),
        (on_device, "TEXT_BYTES", 1 << 16),
    ]:
        monkeypatch.setattr(module, name, value)
    assert gpu_report.main([str(tests)]) == 1
    shown = capsys.readouterr().out
    assert "1 failed, 1 passed" in shown
    assert "test_bad" in shown
    assert len(re.findall(r"[\d,]+ tokens/s against [\d,]+ in a plain loop", shown)) == 2, shown
    assert "speed relative to SFTTrainer: 2.00 times" in shown

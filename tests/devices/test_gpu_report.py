"""``make test-gpu`` reports the tests and the speed on a GPU, and says so if there is none."""

import re
from functools import partial

import torch

from benchmarks.quality.untrained_model import Shape
from benchmarks.throughput import gpu_report, on_device, pretraining_estimate, random_llama, rival, streaming
from benchmarks.throughput.pretraining_estimate import SizedRun
from benchmarks.throughput.rival_job import Measurement
from gossamer.training.devices.unused_gpu import UnusedGpu
from gossamer.training.spec import defaults
from tests.devices.stand_in import NAME


def test_a_machine_without_a_gpu_is_told_why(monkeypatch, capsys):
    monkeypatch.setattr(gpu_report, "resolve_device", lambda _: torch.device("cpu"))
    monkeypatch.setattr(
        gpu_report, "unused_gpu", lambda _: UnusedGpu("the card is not used", "old driver", "update")
    )
    assert gpu_report.main([]) == 1
    shown = capsys.readouterr().out
    assert all(text in shown for text in ("no usable GPU", "old driver", "update"))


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
        (streaming, "SHAPE", random_llama.TINY_LLAMA._replace(layers=2)),
        (random_llama, "TEXT_LINES", 2000),
        (defaults, "TOKENS_PER_STEP", 256),
        (streaming, "fine_tuning_run", partial(defaults.fine_tuning_run, gpu_tokens=256)),
        (gpu_report, "PRETRAINING_SIZES", (2_000_000_000, 30_000)),
        (SizedRun, "of", partial(SizedRun.of, tokens=512)),
        (pretraining_estimate, "pretraining_context", lambda *_, **__: 64),
        (torch, "compile", lambda function, **_: function),  # Inductor has no code for the stand-in.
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
    assert "streaming   passed its self-test" in shown
    assert "streamed from RAM, relative to resident" in shown
    assert "does not fit" in shown
    assert re.findall(r"(\w+): [\d,]+ tokens/s \(estimated [\d,]+\), peak", shown) == ["eager", "compiled"], (
        shown
    )
    assert "attention: attention_by_document" in shown

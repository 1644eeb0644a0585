"""The doctor's LoRA step. test_doctor.py runs it in a real subprocess."""

import pytest

from gossamer.cli.checks import fine_tuning
from gossamer.common.errors import GossamerError
from gossamer.node.gpu_report import trial_step
from gossamer.node.home.config import NodeConfig
from gossamer.training.models.formats import four_bit
from tests.cli.checks.subjects import run_check, subject_of

WORKS = """echo a log line; echo '{"dtypes": ["bf16", "nf4"]}'"""
CRASHES = "echo no C compiler >&2; exit 1"


@pytest.mark.parametrize(
    ("program", "versions", "level", "text"),
    [
        (WORKS, {"torch": "2.14.1+cu126"}, "ok", "in bf16 and in nf4"),
        (WORKS, {"transformers": "5.99.0"}, "ok", "newer than tested: transformers 5.99.0"),
        (CRASHES, {"transformers": "5.99.0"}, "warn", "pip install 'transformers>="),
        (CRASHES, {}, "fail", "no C compiler"),
        (CRASHES, {"transformers": "4.57.0"}, "warn", "no C compiler; untested: transformers 4.57.0"),
        (CRASHES, {"peft": None}, "skip", "not installed: peft"),
        ("""echo '{"lacks_memory": true}'""", {}, "skip", "memory"),
    ],
)
async def test_the_outcome_is_reported(home, tmp_path, monkeypatch, program, versions, level, text):
    interpreter = tmp_path / "python"
    interpreter.write_text(f"#!/bin/sh\n{program}\n")
    interpreter.chmod(0o755)
    monkeypatch.setattr("sys.executable", str(interpreter))
    real = fine_tuning.installed_version
    monkeypatch.setattr(fine_tuning, "installed_version", lambda name: versions.get(name, real(name)))
    (finding,) = await run_check(subject_of(home), "fine-tuning")
    assert finding.level == level
    assert text in finding.found + finding.fix


def test_broken_4_bit_kernels_are_found_where_the_planner_would_use_them(tmp_path, monkeypatch):
    monkeypatch.setattr(four_bit.FourBitFormat, "suits", lambda _: True)
    assert trial_step.trial_step(NodeConfig(device="cpu"), tmp_path)[1:] == ["nf4"]
    real = four_bit._decode
    monkeypatch.setattr(four_bit, "_decode", lambda *arguments: real(*arguments) / 0)
    with pytest.raises(GossamerError):
        trial_step.trial_step(NodeConfig(device="cpu"), tmp_path)

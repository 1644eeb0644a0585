"""``gossamer doctor --gpu`` works from a wheel, and finds a kernel that computes wrongly."""

import os
import re
import subprocess
import sys
from pathlib import Path
from zipfile import ZipFile

import pytest

from gossamer.node.gpu_report import timing, values
from gossamer.node.gpu_report.main import run_section
from tests.devices.stand_in import NAME, Faults, aten
from tests.sources import build_wheel, copy_checkout


def test_the_report_is_written_by_an_installed_wheel(stand_in, tmp_path):
    with ZipFile(build_wheel(copy_checkout(tmp_path / "checkout"), tmp_path)[0]) as wheel:
        wheel.extractall(installed := tmp_path / "site-packages")
    paths = os.pathsep.join(map(str, [Path(__file__).with_name("doctor_startup"), installed]))
    settings = {"PYTHONPATH": paths, "GOSSAMER_DEVICE": NAME, "GOSSAMER_HOME": str(tmp_path / "home")}
    command = [sys.executable, "-P", "-m", "gossamer", "doctor", "--gpu"]
    done = subprocess.run(command, cwd=tmp_path, env=os.environ | settings, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    report = (tmp_path / "gossamer-gpu-report.txt").read_text()
    assert {line.split()[0] for line in report.splitlines()} == {"ok"}, report
    compared = re.findall(r"values +([\w -]+): .* the CPU", report)
    assert compared == ["all weights", "adapters", "streamed layers", "one-byte mode"]
    timed = re.findall(r"ok +([\w-]+) .* tokens/s \(estimated [\d,]+\), peak memory", report)
    assert timed == ["fine-tuning", "fine-tuning", "pretraining", "compiled"]


def test_a_wrong_kernel_that_no_self_test_covers_is_reported(stand_in, tmp_path, monkeypatch):
    def wrong_loss_gradient(operator, _args, result):
        if operator.overloadpacket is aten._log_softmax_backward_data:
            result.mul_(1.2)

    monkeypatch.setattr(stand_in, "faults", Faults())
    monkeypatch.setattr(stand_in.faults, "apply", wrong_loss_gradient)
    monkeypatch.setattr(values, "SHAPE", values.Shape(vocabulary=512, width=32, layers=3, mlp_width=96))
    monkeypatch.setattr(values, "CONTEXT", 64)
    failed = [line for line in run_section("values", NAME, tmp_path) if line.level == "fail"]
    assert [line.found for line in failed] == [
        f"{name}: {NAME} computes wrong gradients" for name in ("all weights", "adapters", "streamed layers")
    ]
    percent = float(failed[0].why.split("by ")[1].split("%")[0])
    assert 20 <= percent <= 44, "a gradient that is not clipped counts twice"


@pytest.mark.parametrize("section", ["fine-tuning", "pretraining"])
def test_a_full_gpu_is_not_called_faulty(stand_in, tmp_path, monkeypatch, section):
    monkeypatch.setattr(stand_in, "faults", Faults(claimed_free=1 << 20))
    monkeypatch.setattr(timing, "SIZES", (1_000_000,))
    monkeypatch.setattr(timing, "VOCABULARY", 512)
    lines = run_section(section, NAME, tmp_path)
    assert {(line.level, "stop the node" in line.fix) for line in lines} == {("skip", True)}

"""What ``gossamer doctor --gpu`` prints and writes. tests/devices/test_doctor.py runs its sections on a device."""

import json
from pathlib import Path

import pytest
import torch

from gossamer.cli.checks import gpu
from gossamer.cli.exit_codes import ExitCode
from gossamer.common.processes import ModuleQuery, NoAnswer
from gossamer.node.gpu_report import main as sections
from gossamer.node.gpu_report.lines import Line
from gossamer.training.devices.unused_gpu import UnusedGpu


@pytest.mark.parametrize("unused", [None, UnusedGpu("the card is not used", "old driver", "update it")])
def test_without_a_gpu_nothing_is_tested_or_written(gossamer, tmp_path, monkeypatch, unused):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sections, "resolve_device", lambda _: torch.device("cpu"))
    monkeypatch.setattr(sections, "find_unused_gpu", lambda: unused)
    monkeypatch.setattr(gpu, "_run_section", lambda *names: sections.run_section(*names, tmp_path))
    done = gossamer("doctor", "--gpu")
    assert (done.code, "no usable GPU" in done.out) == (ExitCode.CHECK_FAILED, True)
    assert ("old driver" in done.out, "update it" in done.out) == (bool(unused), bool(unused))
    assert not gpu.REPORT_FILE.exists()


def test_a_crashed_section_is_reported_without_personal_details(gossamer, tmp_path, monkeypatch):
    def answer(query, _timeout_s):
        if query.arguments[0] == "values":
            raise NoAnswer("crashed the test process (signal 11): cannot open /opt/clients/acme/lib.so")
        return [Line("4,000 tokens/s")]

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(ModuleQuery, "ask", answer)
    done = gossamer("doctor", "--gpu", "--json")
    result = json.loads(done.out)
    assert (done.code, result["failed"]) == (ExitCode.CHECK_FAILED, 1)
    assert [finding["check"] for finding in result["findings"]] == list(gpu.SECTIONS)
    report = Path(result["report"]).read_text()
    assert ("signal 11" in report, "acme" in report, report.count("4,000 tokens/s")) == (True, False, 4)


@pytest.mark.parametrize(
    "text",
    [
        r"cannot open 'C:\\Users\\Ada King\\AppData\\x.dll'",
        r"cannot open C:\Users\Ada King\AppData\x.dll",
        "cannot open ~/AppData/x.so",
        "cannot open torchinductor_aking on kings-laptop",
    ],
)
def test_paths_and_names_are_removed(monkeypatch, text):
    monkeypatch.setattr(Path, "home", lambda: Path("Ada King"))
    monkeypatch.setattr(gpu.getpass, "getuser", lambda: "aking")
    monkeypatch.setattr(gpu.platform, "node", lambda: "kings-laptop")
    cleaned = gpu.without_personal_details(text)
    assert cleaned.startswith("cannot open")
    assert not any(word in cleaned.lower() for word in ("ada", "king", "appdata"))

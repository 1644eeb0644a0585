"""``make install`` chooses a build of torch that the driver and the card can run."""

import random
import subprocess
import sys
from pathlib import Path

import pytest

from gossamer.training.devices import torch_builds
from tests.training.devices import gpus
from tests.training.devices.gpus import fake_machine

PLAIN = "torch==2.16.0\n"
CU126 = "torch==2.14.1+cu126 --index-url https://download.pytorch.org/whl/cu126\n"
ROCM = "torch==2.14.1+rocm7.2 --index-url https://download.pytorch.org/whl/rocm7.2\n"


@pytest.mark.parametrize(
    ("machine", "build", "arguments"),
    [
        ({}, None, PLAIN),
        ({"nvidia_smi": gpus.RTX_6000_DRIVER_580}, "cu132", PLAIN),
        ({"nvidia_smi": gpus.RTX_2080_DRIVER_580}, "cu132", PLAIN),
        ({"nvidia_smi": gpus.RTX_5060_UNDER_WSL}, "cu132", PLAIN),
        ({"nvidia_smi": gpus.RTX_4090_DRIVER_570}, "cu126", CU126),
        ({"nvidia_smi": gpus.RTX_2080_DRIVER_525}, "cu126", CU126),
        ({"nvidia_smi": gpus.GTX_1080_DRIVER_580}, "cu126", CU126),
        ({"nvidia_smi": gpus.TITAN_V_AND_RTX_5880}, "cu126", CU126),
        ({"nvidia_smi": f"{gpus.RTX_6000_DRIVER_580}\n{gpus.GTX_1080_DRIVER_580}"}, "cu126", CU126),
        ({"nvidia_smi": f"{gpus.GTX_1080_DRIVER_580}\n{gpus.RTX_5060_UNDER_WSL}"}, "cu132", PLAIN),
        ({"nvidia_smi": gpus.RTX_5090_DRIVER_570}, None, PLAIN),
        ({"nvidia_smi": gpus.RTX_2080_DRIVER_515}, None, PLAIN),
        ({"nvidia_smi": gpus.RTX_2080_DRIVER_470}, None, PLAIN),
        ({"nvidia_smi": gpus.KEPLER}, None, PLAIN),
        ({"nvidia_smi": gpus.NO_DRIVER, "pci": [gpus.NVIDIA]}, None, PLAIN),
        ({"gfx": [110000], "pci": [gpus.AMD]}, "rocm7.2", ROCM),
        ({"gfx": [90010], "pci": [gpus.AMD]}, "rocm7.2", ROCM),
        ({"gfx": [90012], "pci": [gpus.AMD]}, None, PLAIN),
        ({"gfx": [110000], "nvidia_smi": gpus.RTX_6000_DRIVER_580}, "cu132", PLAIN),
        ({"pci": [gpus.INTEL]}, None, PLAIN),
    ],
)
def test_the_build_fits_driver_and_card(tmp_path, monkeypatch, capsys, machine, build, arguments):
    fake_machine(tmp_path, monkeypatch, **machine)
    assert torch_builds.choose_build(torch_builds.find_gpus()) == build
    torch_builds.main()
    out, err = capsys.readouterr()
    assert out == arguments
    assert bool(err) == bool(machine)


def test_it_runs_before_any_package_is_installed(tmp_path, monkeypatch):
    fake_machine(tmp_path, monkeypatch, nvidia_smi=gpus.GTX_1080_DRIVER_580)
    command = [sys.executable, "-I", "-S", torch_builds.__file__]
    assert subprocess.run(command, capture_output=True, text=True, check=True).stdout == CU126


def test_the_version_is_the_tested_one():
    constraints = Path(__file__).parents[3] / "constraints.txt"
    assert f"\ntorch=={torch_builds.TORCH}\n" in constraints.read_text()


def test_an_nvidia_smi_that_hangs_counts_as_no_driver(tmp_path, monkeypatch):
    fake_machine(tmp_path, monkeypatch, nvidia_smi="", pci=[gpus.NVIDIA])
    (tmp_path / "nvidia-smi").write_text("#!/bin/sh\nexec /bin/sleep 60\n")
    monkeypatch.setattr(torch_builds, "NVIDIA_SMI_S_MAX", 0.05)
    assert torch_builds.find_gpus() == [torch_builds.Gpu("NVIDIA", "NVIDIA GPU")]


def test_a_missing_capability_is_unknown():
    assert torch_builds.parse_nvidia_smi("A, card, 580.1, [N/A]\r\n") == [
        torch_builds.Gpu("NVIDIA", "A, card", 580)
    ]


def test_damaged_output_never_raises():
    rng = random.Random(0)
    for _ in range(2000):
        text = list(gpus.TITAN_V_AND_RTX_5880)
        for _ in range(rng.randint(1, 8)):
            text[rng.randrange(len(text))] = rng.choice(["", ", ", ".", "\n", "9", "²", "[N/A]", "\0"])
        assert torch_builds.choose_build(torch_builds.parse_nvidia_smi("".join(text))) in (
            None,
            "cu126",
            "cu132",
        )

"""A GPU that torch cannot use is reported with the reason and the command that fixes it."""

import json

import pytest
import torch

from gossamer.training.devices import capabilities
from gossamer.training.devices.selection import DeviceError, resolve_device
from gossamer.training.devices.torch_builds import find_gpus
from gossamer.training.devices.unused_gpu import InstalledTorch, diagnose, has_kernels_for
from gossamer.training.inner.checks import self_test
from gossamer.training.inner.trainer import unused_gpu
from tests.training.devices import gpus
from tests.training.devices.gpus import fake_machine
from tests.training.devices.torch_builds import CU126, fake_torch

CPU = InstalledTorch("2.13.0+cpu")
CU130 = InstalledTorch("2.13.0+cu130", 13, architectures=[f"sm_{n}" for n in (75, 80, 86, 90, 100, 120)])
ROCM = InstalledTorch("2.13.0+rocm7.2", rocm=True, architectures=["gfx1030", "gfx1100"])


@pytest.mark.parametrize(
    ("found", "installed", "why", "fix"),
    [
        ({"nvidia_smi": gpus.RTX_6000_DRIVER_580}, CPU, "without CUDA", "pip install torch==2.16.0+cu132 "),
        ({"nvidia_smi": gpus.RTX_4090_DRIVER_570}, CPU, "without CUDA", "pip install torch==2.14.1+cu126 "),
        ({"nvidia_smi": gpus.RTX_4090_DRIVER_570}, CU130, "needs driver 580", "+cu126"),
        ({"nvidia_smi": gpus.GTX_1080_DRIVER_580}, CU130, "capability 6.1", "+cu126"),
        ({"nvidia_smi": gpus.RTX_5060_UNDER_WSL}, CU126, "capability 12.0", "+cu132"),
        ({"nvidia_smi": gpus.RTX_5090_DRIVER_570}, CU130, "needs 580", "reboot, then: pip install"),
        ({"nvidia_smi": gpus.RTX_2080_DRIVER_470}, CU130, "version 470", "install driver 580"),
        ({"nvidia_smi": gpus.RTX_6000_DRIVER_580}, CU130, "CUDA does not start", "reboot"),
        ({"nvidia_smi": gpus.NO_DRIVER, "pci": [gpus.NVIDIA]}, CU130, "no NVIDIA driver", "--gpus all"),
        ({"pci": [gpus.INTEL, gpus.NVIDIA], "gfx": [90012]}, CU130, "no NVIDIA driver", "ubuntu-drivers"),
        ({"gfx": [90012, 110000]}, CU130, "without ROCm", "pip install torch==2.14.1+rocm7.2 "),
        ({"gfx": [120001]}, ROCM, "no kernels for gfx1201", "+rocm7.2"),
        ({"gfx": [110000]}, ROCM, "cannot open", "usermod"),
        ({"nvidia_smi": gpus.KEPLER}, CU130, "capability 3.7", ""),
        ({"gfx": [90012]}, CPU, "gfx90c", ""),
        ({"pci": [gpus.AMD]}, CPU, "amdgpu", ""),
        ({"pci": [gpus.INTEL]}, CPU, "Intel", ""),
    ],
)
def test_reason_and_fix(tmp_path, monkeypatch, found, installed, why, fix):
    fake_machine(tmp_path, monkeypatch, **found)
    unused = diagnose(find_gpus(), installed)
    assert why in unused.why
    assert fix in unused.fix
    assert bool(unused.fix) == bool(fix)


def test_a_card_without_kernels_is_not_chosen(tmp_path, monkeypatch):
    fake_machine(tmp_path, monkeypatch, nvidia_smi=gpus.GTX_1080_DRIVER_580)
    fake_torch(monkeypatch, CU130, capability=(6, 1))
    assert resolve_device("auto").type == "cpu"
    assert unused_gpu("auto").what == "the NVIDIA GeForce GTX 1080 Ti is not used"
    with pytest.raises(DeviceError) as refused:
        resolve_device("cuda")
    assert "+cu126" in refused.value.fix

    fake_torch(monkeypatch, CU126, capability=(6, 1))
    assert resolve_device("auto").type == resolve_device("cuda:0").type == "cuda"
    assert unused_gpu("auto") is None
    with pytest.raises(DeviceError, match="no device cuda:1"):
        resolve_device("cuda:1")


def test_no_report_without_a_gpu_or_when_the_cpu_was_chosen(tmp_path, monkeypatch):
    fake_torch(monkeypatch, CPU)
    fake_machine(tmp_path, monkeypatch)
    assert unused_gpu("auto") is None
    fake_machine(tmp_path, monkeypatch, nvidia_smi=gpus.RTX_4090_DRIVER_570)
    assert unused_gpu("auto") is not None
    assert unused_gpu("cpu") is None
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    assert unused_gpu("auto") is None


def test_ptx_runs_on_later_cards(monkeypatch):
    fake_torch(
        monkeypatch, InstalledTorch("2", 13, architectures=["sm_90a", "compute_120"]), capability=(13, 0)
    )
    assert has_kernels_for(0)


def test_a_gtx_16_does_not_use_fp16(monkeypatch):
    fake_torch(monkeypatch, CU130, capability=(7, 5), fp16_speed_up=0.1)
    assert not capabilities.detect_capabilities(torch.device("cuda")).fast_fp16


@pytest.mark.parametrize(
    ("gfx", "runs", "bf16"),
    [("gfx1100", True, True), ("gfx1030:xnack-", True, False), ("gfx90c", False, False)],
)
def test_amd_cards_are_judged_by_architecture(monkeypatch, gfx, runs, bf16):
    fake_torch(monkeypatch, ROCM, capability=(10, 3), gfx=gfx)
    assert has_kernels_for(0) == runs
    found = capabilities.detect_capabilities(torch.device("cuda"))
    assert (found.fast_bf16, found.fast_fp16) == (bf16, True)


@pytest.mark.parametrize(
    ("capability", "bf16", "fp16"), [((6, 1), False, False), ((7, 5), False, True), ((8, 6), True, True)]
)
def test_nvidia_cards_are_judged_by_compute_capability(monkeypatch, capability, bf16, fp16):
    fake_torch(monkeypatch, CU126, capability=capability)
    found = capabilities.detect_capabilities(torch.device("cuda"))
    assert (found.fast_bf16, found.fast_fp16) == (bf16, fp16)


@pytest.mark.parametrize(("installed", "shares"), [(CU130, True), (ROCM, False)])
def test_an_integrated_nvidia_gpu_has_the_free_system_memory(monkeypatch, installed, shares):
    fake_torch(monkeypatch, installed, capability=(12, 1), is_integrated=True)
    monkeypatch.setattr(capabilities, "free_in_cgroups", lambda: [12345])
    found = capabilities.detect_capabilities(torch.device("cuda"))
    assert (found.shares_system_memory, found.memory) == (shares, 12345 if shares else 1 << 30)


def test_the_self_test_reports_it_to_the_doctor(tmp_path, monkeypatch, capsys):
    fake_machine(tmp_path, monkeypatch, nvidia_smi=gpus.RTX_4090_DRIVER_570)
    fake_torch(monkeypatch, CPU)
    monkeypatch.setattr("sys.argv", ["self_test", "auto"])
    self_test.main()
    outcome = json.loads(capsys.readouterr().out)
    assert outcome["result"]["device"] == "cpu"
    assert "+cu126" in outcome["unused"]["fix"]

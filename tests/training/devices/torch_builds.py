"""Makes torch behave like another of its builds."""

from types import SimpleNamespace

import torch

from gossamer.training.devices import capabilities, speed
from gossamer.training.devices.unused_gpu import InstalledTorch

CU126 = InstalledTorch("2.13.0+cu126", 12, architectures=[f"sm_{n}" for n in (50, 60, 70, 75, 80, 86, 90)])


def fake_torch(monkeypatch, installed, *, capability=None, gfx="", is_integrated=False, fp16_speed_up=4):
    """Make torch behave like the ``installed`` build. Without ``capability``, it sees no GPU."""
    monkeypatch.setattr(torch.version, "cuda", installed.cuda and f"{installed.cuda}.0")
    monkeypatch.setattr(torch.version, "hip", "7.2" if installed.rocm else None)
    monkeypatch.setattr(torch.backends.mps, "is_available", lambda: False)
    speeds = {torch.float32: 5e12, torch.float16: fp16_speed_up * 5e12}
    monkeypatch.setattr(speed, "operations_per_s", lambda _, dtype: speeds[dtype])
    capabilities._is_fp16_faster.cache_clear()
    for name, answer in {
        "is_available": capability is not None,
        "device_count": int(capability is not None),
        "get_arch_list": list(installed.architectures),
        "get_device_capability": capability,
        "get_device_properties": SimpleNamespace(gcnArchName=gfx, is_integrated=is_integrated),
        "mem_get_info": (1 << 30, 1 << 30),
    }.items():
        monkeypatch.setattr(torch.cuda, name, lambda *_, answer=answer: answer)

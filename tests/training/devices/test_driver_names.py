"""A GPU has the name by which its driver reports the use of it."""

from types import SimpleNamespace

import pytest
import torch

from gossamer.training.devices.selection import driver_name

PCI = {"pci_domain_id": 0, "pci_bus_id": 11, "pci_device_id": 0}


@pytest.mark.parametrize(
    ("device", "hip", "address", "name"),
    [
        ("cuda:1", None, PCI, "GPU-12ab"),
        ("cuda", "7.0", PCI, "0000:0b:00.0"),
        ("cuda", "6.2", {}, ""),
        ("cpu", None, PCI, ""),
    ],
)
def test_nvidia_uses_the_uuid_and_amd_the_pci_address(device, hip, address, name, monkeypatch):
    monkeypatch.setattr(torch.version, "hip", hip)
    monkeypatch.setattr(
        torch.cuda, "get_device_properties", lambda _: SimpleNamespace(uuid="12ab", **address)
    )
    assert driver_name(torch.device(device)) == name

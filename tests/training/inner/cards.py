"""Graphics cards of a given size, for memory plans."""

from dataclasses import replace

from gossamer.training.devices.capabilities import DeviceCapabilities

GIB = 1 << 30

GPU = DeviceCapabilities("cuda", 24 * GIB, fast_bf16=True, host_memory=30 * GIB)


def card(memory_gib: float, ram_gib: int = 30, *, fast_4bit: bool = False) -> DeviceCapabilities:
    return replace(GPU, memory=int(memory_gib * GIB), host_memory=ram_gib * GIB, fast_4bit=fast_4bit)

"""Graphics cards of a given size, for memory plans."""

from dataclasses import replace

from gossamer.training.devices.capabilities import DeviceCapabilities
from gossamer.training.devices.speed import RTX_4090

GIB = 1 << 30
WITHOUT_4_BITS = replace(RTX_4090, formats={"nf4": 0.0})

GPU = DeviceCapabilities("cuda", 24 * GIB, fast_bf16=True, host_memory=30 * GIB, rates=WITHOUT_4_BITS)


def card(memory_gib: float, ram_gib: int = 30, *, fast_4bit=False, fast_8bit=False) -> DeviceCapabilities:
    sized = replace(GPU, memory=int(memory_gib * GIB), host_memory=ram_gib * GIB, fast_integers=fast_8bit)
    return replace(sized, rates=RTX_4090) if fast_4bit else sized

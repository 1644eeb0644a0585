"""The cards that the empty driver can imitate. As a program, it prints the version of PyTorch for one of them."""

import os
import sys
from dataclasses import dataclass
from unittest import mock

from gossamer.training.devices.torch_builds import Gpu, build_for, uv_arguments

CARD_VARIABLE = "EMPTY_DRIVER_CARD"
DRIVER = 595


@dataclass(frozen=True)
class Card:
    name: str
    capability: int
    """The compute capability times ten."""
    free_gib: float
    """What the desktop and the CUDA context leave."""
    processors: int
    is_on_windows: bool = False
    """PyTorch has no FlashAttention there, and the trainer limits its own allocator."""

    @property
    def can_compile(self) -> bool:
        """Triton does not support older cards. Its build for Linux stands in for that for Windows."""
        return self.capability >= 70

    @property
    def torch(self) -> str:
        """The version that the installer chooses. Its CUDA 13 build for Linux stands in for the others."""
        build = build_for(Gpu("NVIDIA", self.name, DRIVER, divmod(self.capability, 10)))
        with mock.patch.object(sys, "platform", "win32" if self.is_on_windows else "linux"):
            return uv_arguments(build)[0].removeprefix("torch==")


CARDS = {
    "rtx-4090": Card("GeForce RTX 4090", 89, free_gib=23, processors=128),
    "rtx-5070": Card("GeForce RTX 5070", 120, free_gib=10.8, processors=48, is_on_windows=True),
    "rtx-3060-ti": Card("GeForce RTX 3060 Ti", 86, free_gib=7, processors=38, is_on_windows=True),
    "rtx-2070": Card("GeForce RTX 2070", 75, free_gib=7, processors=36),
    "gtx-1080": Card("GeForce GTX 1080", 61, free_gib=7.5, processors=20),
}


def current_card() -> Card:
    return CARDS[os.environ[CARD_VARIABLE]]


if __name__ == "__main__":
    print(CARDS[sys.argv[1]].torch)

"""Trains neural networks over a peer-to-peer network with no central server.

``gossamer.Swarm`` makes any PyTorch training loop a member of a swarm. Importing this package does not import torch.
"""

import os

# In a checkout, cli, node and the other subpackages are next to this folder. It holds symbolic links to them for type
# checkers and editors, but git may have written those as text files, as it does on Windows.
if not os.path.isdir(os.path.join(__path__[0], "cli")):
    __path__.append(os.path.dirname(__path__[0]))

TYPE_CHECKING = False  # Importing typing would take longer than everything else here.
if TYPE_CHECKING:
    from gossamer.loop.errors import SwarmError
    from gossamer.loop.swarm import Swarm
    from gossamer.loop.whitened_lora import WhitenedLoRA

__all__ = ["Swarm", "SwarmError", "WhitenedLoRA"]


def __getattr__(name: str) -> object:
    if name == "Swarm":
        from gossamer.loop.swarm import Swarm

        return Swarm
    if name == "SwarmError":
        from gossamer.loop.errors import SwarmError

        return SwarmError
    if name == "WhitenedLoRA":
        from gossamer.loop.whitened_lora import WhitenedLoRA

        return WhitenedLoRA
    raise AttributeError(f"module 'gossamer' has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})

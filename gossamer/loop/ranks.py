"""Makes the processes of a ``torch.distributed`` job one member.

Rank 0 talks to the node. After every step it broadcasts what all ranks do next, so that they change their weights at
the same step. These orders use a gloo group of their own, which does not wait for a GPU.
"""

from __future__ import annotations

import enum
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

ORDER_TIMEOUT = timedelta(days=30)
"""Rank 0 may wait for other members for long. If it dies, the others notice at once."""


class Order(enum.IntEnum):
    CONTINUE = 0
    READ = 1
    WRITE = 2
    ADD = 3


class Ranks:
    def __init__(self) -> None:
        is_distributed = dist.is_available() and dist.is_initialized()
        self.rank: int = dist.get_rank() if is_distributed else 0
        self.count: int = dist.get_world_size() if is_distributed else 1
        self._group: Any = dist.new_group(backend="gloo", timeout=ORDER_TIMEOUT) if self.count > 1 else None

    @property
    def is_leader(self) -> bool:
        return self.rank == 0

    @property
    def are_several(self) -> bool:
        return self._group is not None

    def disband(self) -> None:
        """Stop communicating, because the other ranks may not follow any more."""
        self._group = None

    def broadcast_order(self, order: Order = Order.CONTINUE, data: bytes = b"") -> tuple[Order, bytes]:
        """Return the arguments that rank 0 has passed."""
        if self._group is None:
            return order, data
        header = torch.tensor([order, len(data)], device="cpu")
        dist.broadcast(header, 0, self._group)
        number, size = header.tolist()
        content = bytearray(data or size)
        if size:
            dist.broadcast(torch.frombuffer(content, dtype=torch.uint8), 0, self._group)
        return Order(number), bytes(content)

    def store(self, destination: Tensor, values: Tensor) -> None:
        """Give ``destination`` on all ranks the ``values`` of rank 0, which come from ``whole(destination)``."""
        if is_sharded(destination):
            from torch.distributed.tensor import distribute_tensor

            sharded: Any = destination
            sharded.to_local().copy_(
                distribute_tensor(values, sharded.device_mesh, sharded.placements).to_local()
            )
        elif self._group is not None:
            contiguous = values.contiguous()
            dist.broadcast(contiguous, 0, self._group if values.is_cpu else None)
            if contiguous is not destination:
                destination.copy_(contiguous)


def is_sharded(tensor: Tensor) -> bool:
    """Return whether ``tensor`` is a DTensor, without the slow import of that class."""
    return hasattr(tensor, "full_tensor")


def whole(tensor: Tensor) -> Tensor:
    """Return ``tensor`` itself, or gather it if it is sharded. All ranks must then call this."""
    gathered: Tensor = tensor.full_tensor() if is_sharded(tensor) else tensor  # type: ignore[attr-defined]
    return gathered


def fsdp_modules(model: nn.Module) -> list[Any]:
    return [
        module
        for module in model.modules()
        if any(kind.__name__ == "FSDPModule" for kind in type(module).__mro__)
    ]

"""Makes the processes of a ``torch.distributed`` job one member.

Rank 0 talks to the node. After every step it broadcasts what all ranks do next, so that they change their weights at
the same step. These orders use a gloo group of their own, which does not wait for a GPU.
"""

import contextlib
import enum
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from gossamer.common.errors import GossamerError

ORDER_TIMEOUT = timedelta(days=30)
"""Rank 0 may wait a long time for other members. If a rank leaves or dies, its connections close at once."""


class Order(enum.IntEnum):
    CONTINUE = 0
    READ = 1
    WRITE = 2
    ADD = 3


class RankLost(GossamerError):
    """Another rank of this job has left the swarm or has died."""


class Ranks:
    """All ranks must create it, and call each method except ``disband``. The methods raise RankLost."""

    def __init__(self) -> None:
        is_distributed = dist.is_available() and dist.is_initialized()
        self.rank: int = dist.get_rank() if is_distributed else 0
        self.count: int = dist.get_world_size() if is_distributed else 1
        self._group: Any = dist.new_group(backend="gloo", timeout=ORDER_TIMEOUT) if self.count > 1 else None
        self._reason = "this rank has stopped communicating after an earlier error"

    @property
    def is_leader(self) -> bool:
        return self.rank == 0

    @property
    def are_several(self) -> bool:
        return self.count > 1

    def disband(self) -> None:
        """Close the group, so that any rank that waits for this one raises RankLost."""
        group, self._group = self._group, None
        if group is not None and dist.is_initialized():
            with contextlib.suppress(ValueError):  # The program has replaced its process groups.
                dist.destroy_process_group(group)

    def broadcast_order(self, order: Order = Order.CONTINUE, data: bytes = b"") -> tuple[Order, bytes]:
        """Return the arguments that rank 0 has passed."""
        if not self.are_several:
            return order, data
        header = torch.tensor([order, len(data)], device="cpu")
        self._broadcast(header)
        number, size = header.tolist()
        content = bytearray(data if self.is_leader else size)
        if size:
            self._broadcast(torch.frombuffer(content, dtype=torch.uint8))
        return Order(number), bytes(content)

    def gather(self, tensor: Tensor) -> Tensor:
        """Return ``whole(tensor)``."""
        return self._communicate(lambda: whole(tensor)) if is_sharded(tensor) else tensor

    def store(self, destination: Tensor, values: Tensor) -> None:
        """Give ``destination`` on all ranks the ``values`` of rank 0, which come from ``gather(destination)``."""
        if is_sharded(destination):
            self._communicate(lambda: _scatter(values, destination))
        elif self.are_several:
            self._broadcast(contiguous := values.contiguous())
            if contiguous is not destination:
                destination.copy_(contiguous)

    def _broadcast(self, tensor: Tensor) -> None:
        self._communicate(lambda: dist.broadcast(tensor, 0, self._group if tensor.is_cpu else None))

    def _communicate[T](self, collective: Callable[[], T]) -> T:
        if self._group is not None or not self.are_several:
            try:
                return collective()
            except RuntimeError as error:
                # Keep only the text. The traceback refers to the group, and would keep its connections open.
                self._reason = str(error).partition("\n")[0]
            self.disband()
        raise RankLost(
            f"rank {self.rank} has lost contact with another rank",
            why=self._reason,
            fix=[
                "look for an error of that rank",
                "and check that all ranks take the same steps, and call merge() and close() together",
            ],
        )


def is_sharded(tensor: Tensor) -> bool:
    """Return whether ``tensor`` is a DTensor, without the slow import of that class."""
    return hasattr(tensor, "full_tensor")


def local_part(tensor: Tensor) -> Tensor:
    """Return this rank's values as real numbers, outside of autograd and without the tensor's version counter."""
    data: Any = tensor.data
    local: Tensor = data.to_local().data if is_sharded(data) else data
    return torch.view_as_real(local) if local.is_complex() else local


def whole(tensor: Tensor) -> Tensor:
    """Return ``tensor`` itself, or gather it if it is sharded. All ranks must then call this."""
    if not is_sharded(tensor):
        return tensor
    sharded: Any = tensor
    # Shards that are offloaded to the CPU still have to travel between the devices of the mesh.
    gathered: Tensor = sharded.to(sharded.device_mesh.device_type).full_tensor()
    return gathered


def _scatter(values: Tensor, sharded: Any) -> None:
    from torch.distributed.tensor import distribute_tensor

    sharded.to_local().copy_(distribute_tensor(values, sharded.device_mesh, sharded.placements).to_local())


def fsdp_modules(model: nn.Module) -> list[Any]:
    return [
        module
        for module in model.modules()
        if any(kind.__name__ == "FSDPModule" for kind in type(module).__mro__)
    ]

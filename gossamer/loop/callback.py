"""What the callbacks for transformers and Lightning have in common."""

import math
from collections.abc import Iterable
from typing import Any

import torch.distributed as dist
from torch import nn

from gossamer.loop.errors import SwarmError
from gossamer.loop.meaning import vocabulary_of
from gossamer.loop.reseeding import reseed
from gossamer.loop.swarm import STEPS_MAX, Swarm


class BaseCallback:
    def __init__(
        self, where: str, *, reseed: bool = True, exit_wait_s: float = 600.0, **options: Any
    ) -> None:
        if not isinstance(where, str):
            raise TypeError("SwarmCallback takes an invite, a run id or a name for a run")
        if taken := options.keys() & {"model", "optimizer", "scheduler", "steps"}:
            raise TypeError(f"SwarmCallback takes no {min(taken)}: it uses the trainer's")
        self._where = where
        self._may_reseed = reseed
        self._exit_wait_s = exit_wait_s
        self._options = options
        self.swarm: Swarm | None = None
        self._is_open = False

    def _join(
        self,
        model: nn.Module,
        optimizer: Any,
        scheduler: Any = None,
        *,
        steps: float = math.inf,
        tokenizer: Any = None,
    ) -> Swarm:
        self._leave(wait=False)
        length = int(steps) if 1 <= steps <= STEPS_MAX else None
        compare = {"vocabulary": vocabulary_of(tokenizer), **(self._options.get("compare") or {})}
        options: dict[str, Any] = self._options | {"compare": compare}
        swarm = Swarm(self._where, model, optimizer, scheduler=scheduler, steps=length, **options)
        swarm.exit_wait_s = self._exit_wait_s
        self.swarm, self._is_open = swarm.start(), True
        return swarm

    def _leave(self, *, wait: bool = True) -> None:
        if self.swarm is not None and self._is_open:
            self._is_open = False
            self.swarm.close(wait=wait)

    def _vary_data(self, swarm: Swarm, loaders: Iterable[Any], *, has_skipped: bool) -> bool:
        """Give this member its own order of the data, and return whether anything has changed.

        A member that starts alone keeps the program's order. Later members have a peer, and are reseeded.
        """
        if not self._may_reseed or not (swarm.peers or has_skipped):
            return False
        seeds = [swarm.seed]
        if dist.is_available() and dist.is_initialized():
            dist.broadcast_object_list(seeds)
        reseed(loaders, seeds[0])
        return True

    def _stats(self) -> dict[str, float]:
        stats = {} if self.swarm is None else self.swarm.stats()
        return {f"swarm/{name}": value for name, value in stats.items()}


def unsupported(what: str, why: str) -> SwarmError:
    return SwarmError(
        f"SwarmCallback does not work with {what}", why=why, fix="train on one device, or with DDP or FSDP2"
    )


def deepspeed_error() -> SwarmError:
    return unsupported("DeepSpeed", "it keeps its own copy of the weights, which would overwrite every merge")


def xla_error() -> SwarmError:
    return unsupported("XLA devices", "their processes do not communicate through torch.distributed")

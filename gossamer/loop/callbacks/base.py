"""What the callbacks for transformers and Lightning have in common."""

import math
from collections.abc import Sequence
from typing import Any

import torch.distributed as dist
from torch import nn

from gossamer.common.formatting import pluralize
from gossamer.loop.callbacks.data_digest import data_digest
from gossamer.loop.callbacks.division import Division
from gossamer.loop.callbacks.reseeding import keep_order, reseed, set_order
from gossamer.loop.errors import SwarmError, log
from gossamer.loop.meaning import vocabulary_of
from gossamer.loop.swarm import STEPS_MAX, Swarm

IN_STEPS = "the length is given in steps, and not in epochs"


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
        self._division: Division | None = None
        self._data = b""
        self._why_undivided = ""

    def _plan_division(
        self,
        loaders: Sequence[Any],
        steps: float,
        steps_per_epoch: float,
        *,
        block: int = 1,
        obstacle: str = "",
    ) -> None:
        """Call this before ``_join``. With an ``obstacle``, this member takes all of its steps itself."""
        if not self._may_reseed:
            obstacle = "reseed is false"
        elif math.isinf(steps_per_epoch) or math.isinf(steps):
            obstacle = obstacle or "the number of steps is not known"
        self._data = _of_first_rank(
            b"" if obstacle else data_digest(loaders, int(steps), int(steps_per_epoch))
        )
        self._division = Division(int(steps_per_epoch), block) if self._data else None
        self._why_undivided = obstacle or "the data cannot be compared with that of other members"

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
        swarm.exit_wait_s, swarm._data = self._exit_wait_s, self._data
        self.swarm, self._is_open = swarm.start(), True
        if not _has_ranks() or dist.get_rank() == 0:
            log.info("%s", self._division_text())
        return swarm

    def _division_text(self) -> str:
        if self._division is None:
            return f"this member takes all of its steps itself, because {self._why_undivided}"
        if others := self._other_holders:
            return (
                f"dividing the epochs with {pluralize(others, 'member')} with the same data: each takes its share of"
                " the steps, and the step count covers them all"
            )
        return (
            "this member keeps its own epochs, because no other has the same data, batch size and number of epochs."
            " It divides them with any that joins"
        )

    @property
    def _other_holders(self) -> int:
        return max(0, len(self.swarm._holders()) - 1) if self.swarm is not None and self._division else 0

    def _is_own(self, step: int) -> bool:
        """Return whether this member takes ``step``, which counts from 0, and does not leave it to another."""
        if self.swarm is None or self._division is None or not self._is_open:
            return True
        return self._division.is_own(step, self.swarm._holders())

    def _share_order(self, loaders: Sequence[Any], epoch: int, *, is_under_way: bool) -> bool:
        """Give ``epoch`` the order that it has for the members with the same data, and return whether there are any.

        A founder that has begun alone has the program's order.
        """
        if is_shared := bool(self._other_holders and (epoch or not is_under_way)):
            set_order(loaders, int.from_bytes(self._data[:4]) + epoch)
        return is_shared

    def _leave(self, *, wait: bool = True) -> None:
        if self.swarm is not None and self._is_open:
            self._is_open = False
            self.swarm.close(wait=wait)

    def _vary_data(self, swarm: Swarm, loaders: Sequence[Any], *, has_skipped: bool) -> bool:
        """Give this member its own random seeds and order of the data, and return whether the order has changed.

        A member that starts alone keeps the program's. One that divides its epochs keeps the order.
        """
        if not self._may_reseed or not (swarm.peers or has_skipped):
            return False
        if keeps_order := bool(self._other_holders or (self._division and not swarm.peers)):
            keep_order(loaders)
        reseed([] if keeps_order else loaders, _of_first_rank(swarm.seed))
        return not keeps_order

    def _stats(self) -> dict[str, float]:
        stats = {} if self.swarm is None else self.swarm.stats()
        return {f"swarm/{name}": value for name, value in stats.items()}


def _has_ranks() -> bool:
    return bool(dist.is_available() and dist.is_initialized())


def _of_first_rank[T](value: T) -> T:
    values = [value]
    if _has_ranks():
        dist.broadcast_object_list(values)
    return values[0]


def unsupported(what: str, why: str) -> SwarmError:
    return SwarmError(
        f"SwarmCallback does not work with {what}", why=why, fix="train on one device, or with DDP or FSDP2"
    )


def deepspeed_error() -> SwarmError:
    return unsupported("DeepSpeed", "it keeps its own copy of the weights, which would overwrite every merge")


def xla_error() -> SwarmError:
    return unsupported("XLA devices", "their processes do not communicate through torch.distributed")

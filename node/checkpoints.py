"""Checkpoints: the trainer's state on disk, in two generations, each named by its own hash.

Owns the ``checkpoints/`` folder of a run. A generation is one file,
``<serial>-<step>-<BLAKE3 hex>-<merge>.safetensors``: the name says what the bytes must hash to and which merge the
weights stand on, so no manifest can disagree with them. The serial number tells which is newer: a step does not,
because a merge changes the weights between two steps. A new generation is durable before the oldest is deleted; loading
takes the newest whose bytes match their name and falls back one.

Relies on: Disk.write_parts (old bytes or new, never a mix). Never looks inside the state.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass

import structlog
from blake3 import blake3

from gossamer.common.buffers import Data
from gossamer.gossip.disk import Disk

FOLDER = "checkpoints"
GENERATIONS = 2

NAME = re.compile(r"([0-9]{12,})-([0-9]+)-([0-9a-f]{64})(?:-([0-9a-f]+))?\.safetensors")

log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A verified generation: ``state`` is what ``Learner.save`` returned at ``step``."""

    step: int
    state: bytes
    serial: int
    is_newest: bool
    on: bytes | None
    """The merge that it stands on; None where an earlier version wrote it."""


async def _at_once(work: Callable[[], Data]) -> Data:
    return work()


class Checkpoints:
    """Saves and finds the trainer's state of one run."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self.step = 0
        """Step of the newest generation known to be on disk; 0 when there is none."""

    async def save(
        self,
        step: int,
        state: bytes | Iterable[Data],
        on: bytes = b"",
        run: Callable[[Callable[[], Data]], Awaitable[Data]] = _at_once,
    ) -> str:
        """Make ``state`` the newest generation, durably, and return its hash. Raises OSError, the older ones intact.

        ``on``: the merge that it stands on. ``run``: where its parts are read and hashed, one at a time.
        """
        newest = next(iter(await self._generations()), None)
        serial = 1 + (_parse(newest)[0] if newest is not None else 0)
        parts, hasher = iter([state] if isinstance(state, bytes) else state), blake3()

        def next_part() -> Data:
            hasher.update(part := next(parts, b""))
            return part

        def name() -> str:
            return f"{serial:012d}-{step}-{hasher.hexdigest()}{'-' if on else ''}{on.hex()}.safetensors"

        await self._disk.write_parts(FOLDER, lambda: run(next_part), name)
        self.step = step
        for old in (await self._generations())[GENERATIONS:]:
            await self._disk.delete(old)
        return hasher.hexdigest()

    async def load(self, *, below: int | None = None) -> Checkpoint | None:
        """The newest generation whose bytes are whole, or None. Damaged ones are logged and left for inspection.

        ``below``: older than the one with this serial number."""
        generations = await self._generations()
        for path in generations:
            serial, step, named_hash = _parse(path)
            if below is not None and serial >= below:
                continue
            try:
                state = await self._disk.read(path)
            except OSError as error:
                log.warning("checkpoint unreadable", path=path, error=str(error))
                continue
            if blake3(state).hexdigest() == named_hash:
                self.step = step
                return Checkpoint(step, state, serial, is_newest=path == generations[0], on=_merge_in(path))
            log.warning("checkpoint damaged, trying the one before", path=path)
        return None

    async def _generations(self) -> list[str]:
        """Paths, newest first; other files in the folder are not ours to touch."""
        paths = [path for path, _ in await self._disk.list(FOLDER) if _is_generation(path)]
        return sorted(paths, reverse=True)


def _is_generation(path: str) -> bool:
    return NAME.fullmatch(path.rsplit("/", 1)[-1]) is not None


def _parse(path: str) -> tuple[int, int, str]:
    """Serial number, step and hash."""
    name = NAME.fullmatch(path.rsplit("/", 1)[-1])
    assert name is not None, "only generations are parsed"
    return int(name[1]), int(name[2]), name[3]


def _merge_in(path: str) -> bytes | None:
    name = NAME.fullmatch(path.rsplit("/", 1)[-1])
    return None if name is None or name[4] is None else bytes.fromhex(name[4])


def step_in(name: str) -> int | None:
    """The step that the file called ``name`` was taken at; None where it is no checkpoint."""
    generation = NAME.fullmatch(name)
    return None if generation is None else int(generation[2])

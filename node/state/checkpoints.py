"""Trainer checkpoints on disk. The newest two generations are kept.

A generation is one file, ``checkpoints/<serial>-<step>-<BLAKE3 hex>-<merge>.safetensors``, and the account
with the same serial number, which is written first. The serial number orders the generations; the step cannot, because
a merge changes the weights between two steps. A new generation is written atomically and is durable before the oldest
is deleted.
"""

import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass

import structlog
import trio
from blake3 import blake3

from gossamer.common.buffers import Data
from gossamer.gossip.disk import Disk
from gossamer.node.state.account import Account, Run, delete_other_accounts, read_account, write_account

FOLDER = "checkpoints"
GENERATIONS = 2
HASHED_AT_ONCE_BYTES = 16 << 20

NAME = re.compile(r"([0-9]{12,})-([0-9]+)-([0-9a-f]{64})(?:-([0-9a-f]+))?\.safetensors")

log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A verified generation: ``state`` is what ``Learner.save`` returned at ``step``."""

    step: int
    state: Data
    """A large state is memory-mapped."""
    serial: int
    path: str
    is_newest: bool
    based_on: bytes | None
    """The merge that the weights are based on, if the checkpoint was written with an account."""
    account: Account | None = None
    """None if it is damaged, or in one-byte mode."""

    def account_or_base(self, genesis: bytes) -> Account:
        return self.account or Account(self.based_on or genesis)


async def _run_inline(work: Callable[[], Data]) -> Data:
    return work()


class Checkpoints:
    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self.step = 0
        """Step of the newest generation known to be on disk; 0 when there is none."""
        self.size = 0
        """The bytes of the last generation that this object has written."""
        self._saving = 0

    async def save(
        self,
        step: int,
        state: bytes | Iterable[Data],
        account: Account | None = None,
        run: Run = _run_inline,
    ) -> str:
        """Durably write ``state`` as the newest generation and return its hash.

        ``run`` executes the reading and hashing of each part, one at a time. Raises OSError, in which case the older
        generations are intact.
        """
        newest = next(iter(await self._generations()), None)
        serial = 1 + (_parse(newest)[0] if newest is not None else 0)
        based_on = b"" if account is None else account.base
        parts, hasher = iter([state] if isinstance(state, bytes) else state), blake3()

        sizes: list[int] = []

        def next_part() -> Data:
            hasher.update(part := next(parts, b""))
            sizes.append(memoryview(part).nbytes)
            return part

        def name() -> str:
            return f"{serial:012d}-{step}-{hasher.hexdigest()}{'-' if based_on else ''}{based_on.hex()}.safetensors"

        if account is not None:
            await write_account(self._disk, serial, account, run)
        self._saving += 1
        try:
            await self._disk.write_parts(FOLDER, lambda: run(next_part), name)
        finally:
            self._saving -= 1
        self.step, self.size = step, sum(sizes)
        generations = await self._generations()
        for old in generations[GENERATIONS:]:
            await self._disk.delete(old)
        if account is not None:
            await delete_other_accounts(self._disk, [_parse(path)[0] for path in generations[:GENERATIONS]])
        return hasher.hexdigest()

    async def load(self, *, below: int | None = None) -> Checkpoint | None:
        """Return the newest intact generation with a serial under ``below``. Damaged files are kept for inspection."""
        generations = await self._generations()
        for path in generations:
            serial, step, named_hash = _parse(path)
            if below is not None and serial >= below:
                continue
            try:
                state = await self._disk.view(path)
            except OSError as error:
                log.warning("checkpoint unreadable", path=path, error=str(error))
                continue
            if await _hash_of(state) == named_hash:
                self.step = step
                based_on = _merge_in(path)
                account = await read_account(self._disk, serial) if based_on else None
                if account is not None and account.base != based_on:
                    account = None  # It is left over from a failed checkpoint.
                return Checkpoint(step, state, serial, path, path == generations[0], based_on, account)
            log.warning("checkpoint damaged, trying the previous one", path=path)
        return None

    async def clear(self) -> None:
        """Delete all generations, including one that is still being written. Raises OSError."""
        while self._saving:  # noqa: ASYNC110 - this is too rare for an event
            await trio.sleep(0.1)
        for path in await self._generations():
            await self._disk.delete(path)
        self.step = 0

    async def _generations(self) -> list[str]:
        paths = [path for path, _ in await self._disk.list(FOLDER) if _is_generation(path)]
        return sorted(paths, reverse=True)


async def _hash_of(state: Data) -> str:
    """Hash a checkpoint. A memory-mapped one may take many seconds, so other tasks run in between."""
    if isinstance(state, bytes):
        return blake3(state).hexdigest()
    hasher = blake3()
    for start in range(0, len(state), HASHED_AT_ONCE_BYTES):
        hasher.update(state[start : start + HASHED_AT_ONCE_BYTES])
        await trio.lowlevel.checkpoint()
    return hasher.hexdigest()


def _is_generation(path: str) -> bool:
    return NAME.fullmatch(path.rsplit("/", 1)[-1]) is not None


def _parse(path: str) -> tuple[int, int, str]:
    """Return the serial number, step and hash in a checkpoint's path."""
    name = NAME.fullmatch(path.rsplit("/", 1)[-1])
    assert name is not None, "only generations are parsed"
    return int(name[1]), int(name[2]), name[3]


def _merge_in(path: str) -> bytes | None:
    name = NAME.fullmatch(path.rsplit("/", 1)[-1])
    return None if name is None or name[4] is None else bytes.fromhex(name[4])


def checkpoint_step_of(name: str) -> int | None:
    """Return the step in a checkpoint's file name, or None if ``name`` is not a checkpoint."""
    generation = NAME.fullmatch(name)
    return None if generation is None else int(generation[2])

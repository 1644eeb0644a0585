"""Keeps the unread shares on disk, so that a run still waits for an absent member's data after a restart."""

import contextlib
import math

import msgspec
import trio

from gossamer.gossip.stored_file import JSON, StoredFile
from gossamer.node.runtime import Runtime
from gossamer.node.weights.pacing.shares import KnownShare, KnownShares
from gossamer.training.spec.run_spec import RunSpec

SAVED_EVERY_S = 60.0


class _Stored(msgspec.Struct, frozen=True):
    shares: list[KnownShare]


FILE = StoredFile("shares.json", _Stored, JSON)


class StoredShares:
    """``shares`` is None if the run waits for no absent member. A stranger must not be able to hold it up."""

    def __init__(self, spec: RunSpec, runtime: Runtime) -> None:
        waits = not (spec.merge.newcomers or spec.shared_data)
        self.shares = KnownShares(runtime.wall_time_s) if waits else None
        self._disk = runtime.disk
        self._saved: list[KnownShare] = []
        self._saved_s = -math.inf

    async def restore(self) -> None:
        if self.shares and (stored := await FILE.load(self._disk)):
            self.shares.all = self._saved = stored.shares

    async def save(self) -> None:
        if (
            self.shares
            and self.shares.all != self._saved
            and trio.current_time() >= self._saved_s + SAVED_EVERY_S
        ):
            self._saved, self._saved_s = self.shares.all, trio.current_time()
            with contextlib.suppress(OSError):  # Checkpoints report a full disk.
                await FILE.write(self._disk, _Stored(self._saved))

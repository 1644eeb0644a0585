"""Remembers which weights each adopted merge had, so that no member can pass off others as an earlier merge."""

import contextlib

from blake3 import blake3

from gossamer.gossip.disk import Disk
from gossamer.gossip.stored_file import HASHED_JSON, StoredFile
from gossamer.node.status import MergeReport

SEEN_MAX = 4096
FILE = StoredFile("merges/seen.json", dict[int, bytes], HASHED_JSON, sync=False)


def fingerprint(record: bytes, weights: bytes) -> bytes:
    return blake3(record + weights).digest(16)


def fingerprint_of(report: MergeReport) -> bytes:
    return fingerprint(bytes.fromhex(report.record), bytes.fromhex(report.weights_hash))


class SeenMerges:
    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._by_height: dict[int, bytes] = {}

    def add(self, report: MergeReport) -> None:
        self._by_height[report.height] = fingerprint_of(report)
        if len(self._by_height) > SEEN_MAX:
            del self._by_height[min(self._by_height)]

    def forget_after(self, height: int) -> None:
        """Two branches have parted there, so later heights no longer identify a merge."""
        self._by_height = {each: seen for each, seen in self._by_height.items() if each <= height}

    def at(self, height: int) -> bytes:
        return self._by_height.get(height, b"")

    async def restore(self) -> None:
        self._by_height = await FILE.load(self._disk) or {}

    async def save(self) -> None:
        with contextlib.suppress(OSError):  # The other members remember these merges too.
            await FILE.write(self._disk, self._by_height)

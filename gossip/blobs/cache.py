"""The in-memory tier of the blob store: an LRU cache of blobs on disk, plus volatile blobs that are not on disk."""

from collections import OrderedDict

from gossamer.common.buffers import Data
from gossamer.gossip.blobs.manifests import BlobSource, data_of
from gossamer.gossip.messages import BlobRef

VOLATILE_SHARE = 0.5
"""The default share of the cache that volatile blobs may use. Beyond it, they are written to disk."""

COPY_SHARE = 1 / 4
"""The share of the cache that one blob may take. Larger blobs are read by chunk, usually from the page cache."""


class BlobCache:
    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self.volatile_bytes_max = int(bytes_max * VOLATILE_SHARE)
        self._copies: OrderedDict[BlobRef, Data] = OrderedDict()
        """Copies of blobs on disk, least recently used first."""
        self._volatile: dict[BlobRef, BlobSource] = {}
        self._bytes_copied = 0
        self.volatile_bytes = 0

    @property
    def bytes_held(self) -> int:
        return self._bytes_copied + self.volatile_bytes

    def hold_volatile(self, ref: BlobRef, data: BlobSource) -> bool:
        """Hold a blob that is not on disk. Return False if it does not fit."""
        if self.volatile_bytes + ref.size > self.volatile_bytes_max:
            return False
        self._volatile[ref] = data
        self.volatile_bytes += ref.size
        return True

    def is_volatile(self, ref: BlobRef) -> bool:
        return ref in self._volatile

    def release_volatile(self, ref: BlobRef) -> bool:
        """Stop holding a volatile blob. Return whether it was held."""
        if self._volatile.pop(ref, None) is None:
            return False
        self.volatile_bytes -= ref.size
        return True

    def cache_copy(self, ref: BlobRef, data: Data) -> None:
        """Cache a blob that is on disk unless it is too large, evicting the least recently used copies."""
        if ref not in self._copies and ref not in self._volatile and ref.size <= self._bytes_max * COPY_SHARE:
            self._copies[ref] = data
            self._bytes_copied += ref.size
        capacity = max(self._bytes_max - self.volatile_bytes, self._bytes_max * COPY_SHARE)
        while self._bytes_copied > capacity:
            oldest, _ = self._copies.popitem(last=False)
            self._bytes_copied -= oldest.size

    def get(self, ref: BlobRef) -> Data | None:
        if ref in self._copies:
            self._copies.move_to_end(ref)
        return self.peek(ref)

    def peek(self, ref: BlobRef) -> Data | None:
        """Return a blob if it is in memory, without marking it as used."""
        return data_of(self._volatile[ref]) if ref in self._volatile else self._copies.get(ref)

    def drop(self, ref: BlobRef) -> bool:
        """Remove a blob from memory. Return whether it was volatile."""
        if self._copies.pop(ref, None) is not None:
            self._bytes_copied -= ref.size
        return self.release_volatile(ref)

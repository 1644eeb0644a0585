"""Compute what members download of five typical data sets, with the real layout and reader but without I/O.

    python -m benchmarks.data.hub_traffic

The sizes are assumed, and footers, lookahead and validation files are not counted.
"""

import statistics
from dataclasses import replace
from functools import cache
from itertools import pairwise
from types import SimpleNamespace
from typing import Any, NamedTuple

import numpy as np

from gossamer.training.data.files.remote import RemoteData, RemoteFile
from gossamer.training.data.shards.layout import ShardLayout
from gossamer.training.data.shards.sources import remote_sources
from gossamer.training.data.shards.store import BYTES_MAX
from gossamer.training.data.sharing import STRIPES_MAX, Holder
from gossamer.training.tokens.shards.reader import ShardReader
from gossamer.training.tokens.shards.sequences import ROWS_MAX, ShardedSequences

MB = 10**6
SEEDS = 5
PLACES = 3 * STRIPES_MAX
"""The reader goes through this many ranges of shards. Their first and last shards include every window."""


class HubLayout(NamedTuple):
    suffix: str
    files: int
    file_mb: int
    row_group_mb: int
    growth: float
    """How many times as large the data is in the cache."""


LAYOUTS = {
    "OpenHermes-2.5": HubLayout(".json", 1, 1936, 0, 1),
    "1 GB from push_to_hub": HubLayout(".parquet", 4, 250, 50, 2),
    "30 GB from push_to_hub": HubLayout(".parquet", 120, 250, 50, 2),
    "c4:en": HubLayout(".json.gz", 1024, 319, 0, 2.6),
    "fineweb-edu:sample-10BT": HubLayout(".parquet", 14, 2036, 3, 1.7),
}

Extents = dict[tuple[str, int], int]


class Traffic:
    """One member's downloads, with a cache that drops the least recently used extents."""

    def __init__(self, growth: float) -> None:
        self.total = self.before_first_step = self._cached_bytes = 0
        self._cached: Extents = {}
        self._capacity = BYTES_MAX / growth

    def use(self, extents: Extents) -> None:
        for extent, size in extents.items():
            if self._cached.pop(extent, None) is None:
                self.total += size
                self._cached_bytes += size
            self._cached[extent] = size
        while self._cached_bytes > self._capacity:
            self._cached_bytes -= self._cached.pop(next(iter(self._cached)))


@cache
def extents_by_place(hub: HubLayout) -> tuple[ShardLayout, list[tuple[Extents, Extents]]]:
    size = hub.file_mb * MB
    listed = [RemoteFile("train", f"{number}{hub.suffix}", size, (0, size)) for number in range(hub.files)]
    files = remote_sources(RemoteData(b"", listed, lambda *_: b""))
    if hub.suffix == ".json":
        files = [replace(file, access="array") for file in files]
    layout = ShardLayout(files, hub.row_group_mb * MB)
    edges = (place * len(layout) // PLACES for place in range(PLACES + 1))

    def extents_of(shard: int) -> Extents:
        return {(each.file.name, each.number): size // each.parts for each in layout.pieces(shard)}

    return layout, [(extents_of(start), extents_of(end - 1)) for start, end in pairwise(edges)]


class OneSequence:
    tokens = 1

    def __len__(self) -> int:
        return 1


def read_epoch(hub: HubLayout, members: int, seed: int) -> tuple[int, float]:
    """Return the most bytes that a member downloads before its first step, and all downloads over the data's size."""
    layout, extents = extents_by_place(hub)
    first: Any = SimpleNamespace(batches=OneSequence())
    loader: Any = SimpleNamespace(get=lambda _: (first.batches, None))
    data = ShardedSequences(
        first=first,
        shards=PLACES,
        slots=1,
        loader=loader,
        content=b"",
        context=1,
        files=hub.files,
        size=layout.size,
        notes=None,
        block_stripes=layout.block_stripes,
    )
    readers = {str(each): ShardReader(data, run=bytes([seed]), peer=str(each)) for each in range(members)}
    traffic = {peer: Traffic(hub.growth) for peer in readers}
    for peer, reader in readers.items():
        reader.divide(1, [Holder(other, 1, 1.0) for other in readers if other != peer])
        traffic[peer].use(extents[0][0])
    for _ in range(PLACES // members):
        positions = np.max([reader.positions for reader in readers.values()], axis=0)
        for reader, own in zip(readers.values(), traffic.values(), strict=True):
            reader.observe(positions)
            for needed in extents[reader.take(1)[0] // ROWS_MAX]:
                own.use(needed)
                own.before_first_step = own.before_first_step or own.total
    total = sum(each.total for each in traffic.values())
    return max(each.before_first_step for each in traffic.values()), total / layout.size


def main() -> None:
    for name, hub in LAYOUTS.items():
        _, ((sample, _), *_) = extents_by_place(hub)
        print(f"{name}: a plan downloads {sum(sample.values()) / MB:,.0f} MB")
        for members in (1, 4, 16):
            starts, ratios = zip(*(read_epoch(hub, members, seed) for seed in range(SEEDS)), strict=True)
            print(
                f"  {members:2} members: up to {max(starts) / MB:,.0f} MB before the first step; an epoch downloads"
                f" {statistics.mean(ratios):.2f} times the data ({min(ratios):.2f} to {max(ratios):.2f})"
            )


if __name__ == "__main__":
    main()

"""Downloads a rival branch's results together with the other members of this side.

The rival may be a single home uplink. Each member therefore takes only its share of the partitions from there, and the
rest from its partners, so that the rival uploads its state about once.
"""

from collections.abc import Awaitable, Callable, Sequence

import trio

from gossamer.common.errors import GossamerError
from gossamer.gossip.merge.host import ResultRefused
from gossamer.gossip.merge.timeouts import ASSUMED_UPLINK_BYTES_PER_S
from gossamer.gossip.merge.transfer.stragglers import run_transfers
from gossamer.gossip.messages import BlobRef
from gossamer.p2p.transport import PeerId

POLLS = 8
"""How often a partner is asked before the rival is."""
POLL_S_MIN = 0.25
"""The partitions of a small model take a few round trips."""
SLACK = 2.0
"""A partner gets this many times as long for a partition as the rival's uplink should need."""

Obtain = Callable[[int, Sequence[PeerId]], Awaitable[None]]
"""Stores a partition from any of the given holders, or raises GossamerError or OSError."""


async def download_branch(
    results: Sequence[BlobRef],
    obtain: Obtain,
    *,
    local: PeerId,
    partners: Sequence[PeerId],
    holders: Sequence[PeerId],
) -> None:
    """Obtain all ``results``, which ``holders`` have, and which ``partners`` want too. Raises GossamerError."""
    readers = sorted({local, *partners})
    download = _Download(obtain, [*holders, *partners], len(readers) * max(ref.size for ref in results))
    own = readers.index(local)

    async def take_share(number: int) -> None:
        share = list(range(number, len(results), len(readers)))
        if number == own:
            return await download.from_anyone(share)
        rest = await download.from_partner(share, readers[number])
        # That partner has failed. The others begin with different partitions, and pass those on too.
        first = own * len(rest) // len(readers)
        return await download.from_anyone(rest[first:] + rest[:first])

    if errors := await run_transfers(range(min(len(readers), len(results))), take_share):
        raise next(iter(errors.values()))


class _Download:
    """``bytes_at_once`` is what the rival has to upload for every reader to get one partition."""

    def __init__(self, obtain: Obtain, holders: Sequence[PeerId], bytes_at_once: int) -> None:
        self._obtain = obtain
        self._holders = holders
        self._partition_s = bytes_at_once / ASSUMED_UPLINK_BYTES_PER_S
        self._reading_rival = trio.Lock()

    async def from_anyone(self, partitions: Sequence[int]) -> None:
        async with self._reading_rival:
            for partition in partitions:
                await self._store(partition, self._holders)

    async def from_partner(self, partitions: list[int], partner: PeerId) -> list[int]:
        """Return the partitions that ``partner`` has not passed on in time."""
        failures = 0
        while partitions and failures < POLLS:
            try:
                await self._store(partitions[0], [partner])
            except ResultRefused:
                raise
            except GossamerError:
                # While this node still reads its own share, the rival may simply be slow.
                if not self._reading_rival.locked():
                    failures += 1
                await trio.sleep(max(POLL_S_MIN, SLACK * self._partition_s / POLLS))
            else:
                partitions = partitions[1:]
                failures = 0
        return partitions

    async def _store(self, partition: int, holders: Sequence[PeerId]) -> None:
        try:
            await self._obtain(partition, holders)
        except OSError as error:
            raise GossamerError(f"its weights could not be stored: {error}") from error

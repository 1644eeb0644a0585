"""The committed merge records that this node holds, on disk and in memory.

Each record is a checksummed file, ``merges/records/<hash>``. The head is the record that outranks all others,
so there is no head pointer that could disagree with the files, and giving up a branch means deleting it. Callers verify
records before adding them, and loading checks their hashes again. Only the head and its ancestors are retained, up to
the limits.
"""

import contextlib
import math

import trio

from gossamer.common.errors import MalformedMessage
from gossamer.common.limits import Limits
from gossamer.gossip.disk import Disk
from gossamer.gossip.merge.messages import CommittedRecord
from gossamer.gossip.merge.rules.fork_choice import outranks
from gossamer.gossip.merge.rules.record import MergeRound, genesis_hash, record_hash
from gossamer.gossip.notifier import ChangeNotifier
from gossamer.gossip.stored_file import DIGEST_BYTES, SEALED_CBOR

RECORDS = "merges/records"


class MergeChain:
    def __init__(
        self, disk: Disk, *, run: bytes, limits: Limits, rotation: int = 1, genesis: MergeRound | None = None
    ) -> None:
        self.length_min = min(rotation * limits.merge_records_kept, limits.merge_records_kept_max)
        self._disk = disk
        self._limits = limits
        self._records: dict[bytes, CommittedRecord] = {}
        self._file_bytes: dict[bytes, int] = {}
        self._writing = trio.Lock()
        """Serializes changes, because a commit and a heartbeat may deliver the same record at once."""
        self.length_max = limits.merge_records_kept_max
        self._genesis = genesis or MergeRound.genesis(run)
        self.head = genesis_hash(run)
        """Hash of the newest record, or of genesis."""
        self.current_round = self._genesis
        """The undecided round after the head."""
        self.extended = ChangeNotifier()
        """Notified after records were added."""
        self.extended_s = -math.inf
        """When that last happened in this incarnation."""
        self.lost: set[bytes] = set()
        """Hashes of records whose files are damaged. The files stay until the records are fetched again, so
        that a node that restarts in between still knows that the chain advanced.
        """

    @property
    def head_record(self) -> CommittedRecord | None:
        return self._records.get(self.head)

    def get(self, digest: bytes) -> CommittedRecord | None:
        return self._records.get(digest)

    def holds(self, digest: bytes) -> bool:
        """Return whether ``digest`` is genesis or a retained record."""
        return digest in self._records or digest == self._genesis.parent

    def records(self) -> list[CommittedRecord]:
        """Return the head and its retained ancestors, oldest first."""
        records, digest = [], self.head
        while (committed := self._records.get(digest)) is not None:
            records.append(committed)
            digest = committed.record.parent
        return records[::-1]

    def round_after(self, digest: bytes) -> MergeRound | None:
        """Return the round after the given record or genesis hash, or None if the record is not held."""
        if digest == self._genesis.parent:
            return self._genesis
        committed = self._records.get(digest)
        return MergeRound.after(committed.record) if committed is not None else None

    async def load(self) -> None:
        """Read the records, and delete those that are no longer retained."""
        await self.read()
        await self._prune()

    async def read(self) -> None:
        """Read the records without changing the disk. Damaged or unreadable ones are added to ``lost``."""
        for path, _ in await self._disk.list(RECORDS):
            digest = _digest_from_path(path)
            if digest is None:
                continue  # Not a record file.
            try:
                data = await self._disk.read(path)
                committed = SEALED_CBOR.decode(data, CommittedRecord)
            except MalformedMessage, OSError:
                self.lost.add(digest)
                continue
            if record_hash(committed.record) == digest and committed.record.run == self.current_round.run:
                self._records[digest], self._file_bytes[digest] = committed, len(data)
                self.follow(digest)

    async def add(self, committed: CommittedRecord) -> None:
        """Store a verified record durably. It becomes the head if it outranks the current one."""
        digest = record_hash(committed.record)
        if digest in self._records:
            return
        await self._store(digest, committed)
        self.follow(digest)

    async def _store(self, digest: bytes, committed: CommittedRecord) -> None:
        data = SEALED_CBOR.encode(committed)
        await self._disk.write_atomic(_path(digest), data)
        self._records[digest], self._file_bytes[digest] = committed, len(data)
        self.lost.discard(digest)

    async def add_branch(self, branch: list[CommittedRecord]) -> bool:
        """Store verified records, oldest first, and return whether the head changed."""
        async with self._writing:
            before = self.head
            for committed in branch:
                await self.add(committed)
            await self._prune()
            self._notify()
            return self.head != before

    async def replace_branch(self, branch: list[CommittedRecord]) -> None:
        """Make verified records the chain's only branch, although its own outranks them. Empty means genesis."""
        async with self._writing:
            head = record_hash(branch[-1].record) if branch else self._genesis.parent
            try:
                for committed in branch:
                    await self.add(committed)
                others = self._records.keys() - self._retained(head)
                # After a crash, what remains of the old branch still leads back to the fork.
                newest_first = sorted(
                    others, key=lambda digest: (-self._records[digest].record.height, digest)
                )
                await self._disk.delete(*map(_path, newest_first))
                self.move_head(head)
                for committed in branch[-1:]:  # This syncs the folder, and with it the deletions.
                    with contextlib.suppress(OSError):
                        await self._store(head, committed)
            finally:
                await self._prune()
            self._notify()

    def _notify(self) -> None:
        self.extended_s = trio.current_time()
        self.extended.notify()

    def move_head(self, digest: bytes) -> None:
        """Make a stored record or genesis the head, whatever its rank."""
        self.head, self.current_round = digest, self.round_after(digest) or self._genesis

    def __len__(self) -> int:
        return len(self._records)

    def follow(self, digest: bytes) -> None:
        """Make a stored record the head if it outranks the current one."""
        round_ = MergeRound.after(self._records[digest].record)
        if outranks(round_.participants_total, digest, self.current_round.participants_total, self.head):
            self.head, self.current_round = digest, round_

    async def _prune(self) -> None:
        for stale in self._records.keys() - self._retained(self.head):
            await self._disk.delete(_path(stale))
            del self._records[stale], self._file_bytes[stale]

    def _retained(self, head: bytes) -> set[bytes]:
        """Return ``head`` and as many of its ancestors as the limits allow."""
        limits = self._limits
        retained: set[bytes] = set()
        size, digest = 0, head
        while digest in self._records and (
            len(retained) < self.length_min
            or (len(retained) < limits.merge_records_kept_max and size < limits.merge_records_bytes_max)
        ):
            retained.add(digest)
            size += self._file_bytes[digest] - DIGEST_BYTES
            digest = self._records[digest].record.parent
        return retained


def _path(digest: bytes) -> str:
    return f"{RECORDS}/{digest.hex()}"


def _digest_from_path(path: str) -> bytes | None:
    try:
        digest = bytes.fromhex(path.removeprefix(f"{RECORDS}/"))
    except ValueError:
        return None
    return digest if len(digest) == DIGEST_BYTES else None

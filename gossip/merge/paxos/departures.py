"""Tracks the members, including this node, that have stopped cleanly and promised not to vote.

A *departure* at height H says: "I have accepted no record at height H or above, and I will not vote until I have
rejoined." It travels in the member's signed heartbeat. Departed members can be left out of an electorate at once and
safely: every quorum is then a majority of the members that can still vote, so any two quorums intersect.

The state is kept in ``merges/departures``. A node's own departure is on disk before it is announced, so the promise
survives a restart. ``gossip.merge.rounds.rejoin`` ends a departure.
"""

from collections.abc import Collection

import msgspec
import trio

from gossamer.common.limits import Limits
from gossamer.gossip.disk import Disk
from gossamer.gossip.merge.messages import VotingStatus
from gossamer.gossip.merge.rules.record import MergeRound
from gossamer.gossip.stored_file import SEALED_CBOR, StoredFile
from gossamer.p2p.transport import PeerId

DEPARTURES = "merges/departures"


class OwnDeparture(msgspec.Struct, frozen=True, kw_only=True):
    """This node's departure, until it has rejoined."""

    height: int
    earlier: tuple[PeerId, ...] = ()
    """Members that departed before this node did. They cannot vote again without its confirmation."""
    successors: tuple[PeerId, ...] = ()
    """Members outside the roster that may have taken over, because this node was the last voter to leave."""


class _Stored(msgspec.Struct, frozen=True, kw_only=True):
    own: OwnDeparture | None
    statuses: dict[PeerId, VotingStatus]


class Departures:
    def __init__(self, disk: Disk, *, local: PeerId, limits: Limits) -> None:
        self.own: OwnDeparture | None = None
        """While this is set, the node does not vote."""
        self.announced = 0
        """The departure height for this node's heartbeats; 0 for none."""
        self._disk = disk
        self._file = StoredFile(DEPARTURES, _Stored, SEALED_CBOR)
        self._local = local
        self._limits = limits
        self._statuses: dict[PeerId, VotingStatus] = {}
        """The newest status of each member that has ever departed, least recently updated first."""
        self._saving = trio.Lock()

    async def load(self, round_: MergeRound) -> None:
        """Read the state back. After damage to the file, assume a departure: the node may have announced one."""
        try:
            stored = await self._file.read(self._disk)
        except FileNotFoundError:
            return
        except OSError:
            self.own = OwnDeparture(height=round_.height + 1)
            return
        self.own, self._statuses = stored.own, stored.statuses
        self.announced = self.own.height if self.own else 0

    async def save(self) -> None:
        async with self._saving:
            await self._write(self.own)

    async def _write(self, own: OwnDeparture | None) -> None:
        await self._file.write(self._disk, _Stored(own=own, statuses=self._statuses))

    def update(self, peer: PeerId, status: VotingStatus) -> bool:
        """Apply the status in a heartbeat of ``peer``. Return whether its departure began, changed or ended."""
        if not status.departure and peer not in self._statuses:
            return False
        return self._keep_if_newer(peer, status)

    def note_rejoin(self, peer: PeerId, status: VotingStatus) -> None:
        """Apply the status in a rejoin message of ``peer``. It is stored so that an older departure cannot win."""
        self._keep_if_newer(peer, status)
        if self.own is not None:
            earlier = tuple(other for other in self.own.earlier if other != peer)
            self.own = msgspec.structs.replace(self.own, earlier=earlier)

    def _keep_if_newer(self, peer: PeerId, status: VotingStatus) -> bool:
        known = self._statuses.get(peer)
        if known is not None and (status.incarnation, status.sequence) < (known.incarnation, known.sequence):
            return False
        self._statuses.pop(peer, None)
        self._statuses[peer] = status
        if len(self._statuses) > self._limits.members_max:
            del self._statuses[next(iter(self._statuses))]
        return status.departure != (known.departure if known else 0)

    def abstaining(self) -> set[PeerId]:
        """Return the other members whose newest status is a departure, at any height."""
        return {peer for peer, status in self._statuses.items() if status.departure}

    def departed(self, round_: MergeRound) -> set[PeerId]:
        """Return the other members that will not vote in ``round_`` and have accepted nothing in it.

        A contribution above the height of a departure shows that its author has rejoined since.
        """
        heights = {peer: status.departure for peer, status in self._statuses.items() if status.departure}
        contributed = {entry.peer: entry.last_height for entry in round_.roster if entry.peer in heights}
        return {
            peer for peer, height in heights.items() if contributed.get(peer, 0) <= height <= round_.height
        }

    async def depart(self, round_: MergeRound, *, height: int, alive: Collection[PeerId]) -> None:
        """Stop voting now, and announce the departure once it is on disk. On OSError, nothing is announced."""
        if self.own is None:
            departed = self.departed(round_)
            others = set(alive) - departed - {self._local}
            is_last = others.isdisjoint(round_.members)
            self.own = OwnDeparture(
                height=height,
                earlier=tuple(sorted(departed)),
                successors=tuple(sorted(others)) if is_last else (),
            )
        await self.save()
        self.announced = self.own.height

    def must_confirm(self, round_: MergeRound) -> frozenset[PeerId]:
        """Return the members that may have relied on this node's departure and must confirm its return."""
        if self.own is None:
            return frozenset()
        roster = round_.members
        if self._local not in roster and round_.height > self.own.height:
            return frozenset()  # No electorate includes this node until it contributes again.
        still_away = self.departed(round_).intersection(self.own.earlier)
        return roster.union(self.own.successors) - still_away - {self._local}

    async def end_departure(self) -> None:
        """Resume voting once the end of the departure is on disk. Raises OSError."""
        async with self._saving:
            await self._write(None)
            self.own, self.announced = None, 0

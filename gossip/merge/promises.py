"""The promises that a proposer has collected, and the Paxos rule for which record it must propose again."""

from __future__ import annotations

from collections.abc import Callable, Collection

from gossamer.gossip.merge.messages import AcceptedRecord, MergeRecord
from gossamer.gossip.merge.record import MergeRound, can_decide, electorate, quorum
from gossamer.p2p.transport import PeerId


class Promises:
    """The promises for one ballot in one round, whose electorate is ``voters``.

    ``select_absent(members)`` returns the members that have departed or have been silent for long.
    """

    def __init__(
        self,
        round_: MergeRound,
        voters: frozenset[PeerId],
        select_absent: Callable[[Collection[PeerId]], Collection[PeerId]],
    ) -> None:
        self.promised_by: set[PeerId] = set()
        self.accepted: dict[PeerId, AcceptedRecord] = {}
        """Previously accepted records, by the member that reported them."""
        self._link = round_
        self._voters = voters
        self._select_absent = select_absent

    def to_propose_again(self) -> AcceptedRecord | None:
        """Return the accepted record to propose again, or None if the proposer is free to make a new one.

        As in Paxos, this is the record with the highest ballot among those that may have been decided. If a
        quorum has promised without having accepted a record, that record is not decided and never will be. It
        is then not binding, and a single member may have forged it.

        If no record is binding, but so many members have accepted one that a new record would find no quorum,
        the record with the most acceptors is returned.
        """
        viable = [a for a in self.accepted.values() if not self._is_abandoned(a.record)]
        binding = [a for a in viable if not self._is_quorum_without(self.acceptors(a.record), a.record)]
        if binding:
            return max(binding, key=lambda a: a.ballot)
        useful = [a for a in viable if not self._is_quorum_without(self.accepted, a.record)]
        return max(useful, key=lambda a: (len(self.acceptors(a.record)), a.ballot), default=None)

    def _is_quorum_without(self, acceptors: Collection[PeerId], record: MergeRecord) -> bool:
        """Return whether the members that promised, excluding ``acceptors``, are a quorum for ``record``."""
        members = electorate(record, self._link)
        return len((self.promised_by & members).difference(acceptors)) >= quorum(members)

    def acceptors(self, record: MergeRecord) -> list[PeerId]:
        return [peer for peer, accepted in self.accepted.items() if accepted.record == record]

    def _is_abandoned(self, record: MergeRecord) -> bool:
        """Return whether too many voters of ``record`` are gone for it ever to be decided.

        A record's electorate is fixed, so proposing it again would block the survivors forever. Only members outside
        this attempt's electorate count as gone. If they decided the record before they left, they are on another
        branch, as after a long network partition, and the fork-choice rule (``outranks``) reunites the two.
        """
        members = electorate(record, self._link)
        return not can_decide(members, self._select_absent(members - self._voters))

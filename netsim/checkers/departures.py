"""The ``departures`` checker: a clean stop shrinks the quorum without ever allowing two records in one round."""

import trio

from gossamer.gossip.membership.messages import Heartbeat
from gossamer.gossip.merge.history.chain import RECORDS
from gossamer.gossip.merge.paxos.acceptor import AcceptorState
from gossamer.gossip.merge.paxos.departures import DEPARTURES
from gossamer.gossip.merge.rounds.member import PROMISE
from gossamer.gossip.merge.rules.record import ROSTER_ROUNDS, MergeRound
from gossamer.gossip.merge.timeouts import ABSENT_PERIODS_CONFIRMED
from gossamer.gossip.messages import GossipMessage
from gossamer.netsim.checkers.base import BaseChecker, MachineView, ReportFailure, WorldView, short_hash
from gossamer.netsim.checkers.order import damaged_under
from gossamer.node.peers.heartbeat_fields import Signals
from gossamer.node.weights.mode import WeightsNode


class Departures(BaseChecker):
    """A departure is true and durable when it is announced, and persists across restarts until the member rejoins.

    Two records in one round always require a timeout: a voter gave up on a member that was silent or failed to
    vote, or a returning member gave up on its confirmations. Departures alone never suffice, whether they arrive, are
    lost or are withdrawn at once. The ``agreement`` checker cannot verify this, because it allows two records whenever
    their electorates differ enough.
    """

    name = "departures"

    def __init__(self, world: WorldView, report: ReportFailure) -> None:
        super().__init__(world, report)
        self._departed: set[int] = set()
        """Machines that have announced a departure and have not rejoined."""
        self._accepted_on: dict[int, MergeRound] = {}
        """For each machine, the last round in which it accepted a record."""
        self._unconfirmed_until: dict[int, int] = {}
        """For machines that rejoined by timeout, the last height at which others may rely on their departure."""
        self._excused: set[bytes] = set()
        """Rounds that may have two records."""
        self._committed: dict[bytes, bytes] = {}
        """The first record that was seen committed in each round."""

    def attach(self, machine: MachineView, node: WeightsNode) -> None:
        merger, started_s = node.mode.merger, trio.current_time()

        def voted(_: None, round_: MergeRound, state: AcceptorState) -> None:
            self._check_vote(machine, round_, state)
            if self._has_timed_out(machine, node, round_, started_s):
                self._excused.add(round_.parent)

        self.hook(node.contact.registers.publish).before(
            lambda kind, body, now_s: self._check_heartbeat(machine, node, body)
        )
        self.hook(merger.member.write).after(voted)
        self.hook(merger.departures.depart).after(lambda *_, **__: self._check_durable(machine))
        self.hook(merger.departures.end_departure).before(lambda: self._note_return(machine, node))
        self.hook(merger.chain.follow).after(lambda _, digest: self._check_committed(node, digest))

    def _check_durable(self, machine: MachineView) -> None:
        if machine.disk.is_unsynced(DEPARTURES):
            self.fail("announced its departure before it was on disk", machine.number)

    def _check_heartbeat(self, machine: MachineView, node: WeightsNode, body: GossipMessage) -> None:
        if not isinstance(body, Heartbeat) or not (departure := Signals.read(node.spec, body).departure):
            return
        self._departed.add(machine.number)
        round_ = self._accepted_on.get(machine.number)
        if round_ is not None and round_.parent == node.mode.merger.head and departure <= round_.height:
            self.fail(f"departed at merge {departure} with a vote on merge {round_.height}", machine.number)

    def _check_vote(self, machine: MachineView, round_: MergeRound, state: AcceptorState) -> None:
        if machine.number in self._departed:
            self.fail(
                f"voted in round {short_hash(round_.parent)} after announcing its departure", machine.number
            )
        if state.accepted is not None:
            self._accepted_on[machine.number] = round_
        else:
            self._accepted_on.pop(machine.number, None)

    def _has_timed_out(
        self, machine: MachineView, node: WeightsNode, round_: MergeRound, started_s: float
    ) -> bool:
        now_s, timeout_s = trio.current_time(), ABSENT_PERIODS_CONFIRMED * self.world.spec.merge.period_s
        awaited = round_.voters(node.mode.merger.departures.departed(round_)) - {node.contact.local}
        silent_s = max((node.contact.members.unheard_s(peer, now_s) for peer in awaited), default=0.0)
        return (
            min(silent_s, now_s - started_s) > timeout_s
            or not awaited.isdisjoint(node.mode.merger.non_voters.failing_since(now_s - timeout_s))
            or not awaited.isdisjoint(
                node.mode.merger.rivals.members()
            )  # An earlier fork needed the timeout.
            or round_.height <= self._unconfirmed_until.get(machine.number, 0)
            or damaged_under(machine, RECORDS)
            or damaged_under(machine, PROMISE)
        )

    def _note_return(self, machine: MachineView, node: WeightsNode) -> None:
        self._departed.discard(machine.number)
        if trio.current_time() >= node.mode.merger.rejoiner.deadline_s:
            self._unconfirmed_until[machine.number] = (
                node.mode.merger.chain.current_round.height + ROSTER_ROUNDS
            )

    def _check_committed(self, node: WeightsNode, name: bytes) -> None:
        committed = node.mode.merger.chain.get(name)
        assert committed is not None
        record = committed.record
        if self._committed.get(record.parent) == name:
            return
        round_ = node.mode.merger.chain.round_after(record.parent)
        names_its_electorate = round_ is None or not round_.voters(record.absent)
        if names_its_electorate or not any(self.is_honest(vote.peer) for vote in committed.acknowledgements):
            self._excused.add(record.parent)
        first = self._committed.setdefault(record.parent, name)
        if first != name and record.parent not in self._excused:
            self.fail(
                f"records {short_hash(first)} and {short_hash(name)}"
                f" share round {short_hash(record.parent)} without a timeout"
            )

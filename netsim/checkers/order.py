"""The ``monotonic`` and ``agreement`` checkers: counters, the merge chain and Paxos votes never go backwards."""

import math
from collections import OrderedDict, defaultdict, deque
from collections.abc import Sequence

import trio

from gossamer.gossip.blobs.manifests import FOLDER
from gossamer.gossip.membership.messages import Heartbeat, SignedRegister
from gossamer.gossip.merge.history.chain import RECORDS, MergeChain
from gossamer.gossip.merge.messages import Ballot, CommittedRecord, MergeRecord
from gossamer.gossip.merge.paxos.acceptor import AcceptorState
from gossamer.gossip.merge.rounds.member import PROMISE
from gossamer.gossip.merge.rules.record import MergeRound, electorate, has_sums
from gossamer.gossip.merge.timeouts import ABSENT_PERIODS
from gossamer.gossip.messages import BlobRef, GossipMessage
from gossamer.netsim.checkers.base import BaseChecker, MachineView, ReportFailure, WorldView, short_hash
from gossamer.node.estimates.write_sizes import WRITTEN_EVERY_MAX
from gossamer.node.state.persistent_state import PATH as NODE_STATE
from gossamer.node.weights.mode import WeightsNode
from gossamer.p2p.transport import PeerId

ROUNDS_TRACKED = 32


class Monotonic(BaseChecker):
    """Incarnations, register versions, steps, passed merge points and the head's participant count never decrease.

    The incarnation also keeps increasing across every kind of stop and across disk damage, where the clock
    replaces the lost value. The head survives every stop unless a record was damaged. The count
    falls, and a finished run resumes, only when a node changes branches, which ``fork-choice`` checks.
    With stewards, the merge points also go back to such a branch, and with a rollback or a combination.
    """

    name = "monotonic"
    every_s = 2.0

    def __init__(self, world: WorldView, report: ReportFailure) -> None:
        super().__init__(world, report)
        self._incarnations: dict[int, int] = {}
        self._participants: dict[int, int] = {}
        self._yielded_to: dict[int, int] = {}
        """The participants of the branch to which a machine has begun to yield."""
        self._returned_to: dict[int, int] = {}
        """The merge point of that branch. Genesis is never adopted, so the count falls only at the next merge."""
        self._counters: dict[int, tuple[int, int, int]] = {}
        self._published: dict[int, tuple[int, ...]] = {}

    def attach(self, machine: MachineView, node: WeightsNode) -> None:
        number = machine.number
        self._counters.pop(number, None)
        self._published.pop(number, None)
        incarnation = node.contact.registers.incarnation
        if incarnation <= self._incarnations.get(number, -1):
            self.fail(f"incarnation {incarnation} after {self._incarnations[number]}", number)
        if machine.disk.is_unsynced(NODE_STATE):
            self.fail(f"incarnation {incarnation} started before it was on disk", number)
        self._incarnations[number] = incarnation

        table = node.contact.registers

        held: defaultdict[str, dict[PeerId, SignedRegister]] = defaultdict(dict)

        def on_change(author: PeerId, kind: str, body: GossipMessage | None) -> None:
            registers, register = held[kind], table.get(author, kind)
            if register is None:
                del registers[author]
                return
            if version_of(register) < version_of(registers.get(author, register)):
                self.fail(f"replaced a register of {author} with an older one", number)
            registers[author] = register

        def publish(kind: str, body: GossipMessage, now_s: float) -> None:
            if isinstance(body, Heartbeat):
                self._check_heartbeat(number, body, paused=bool(node.contact.reputation.pause_reason))

        table.on_change(on_change)
        self.hook(table.publish).before(publish)
        self.hook(node.mode.merger.load).after(lambda _: self._check_chain(machine, node))
        # A run may end and resume between two samples.
        self.hook(node.mode.schedule.merge_committed).after(lambda *_: self._check_counters(machine, node))
        chain = node.mode.merger.chain
        # The old branch's files are deleted before the head moves, and the power may fail in between.
        self.hook(chain.replace_branch).before(lambda branch: self._note_yield(number, branch))
        self.hook(chain.move_head).after(lambda *_: self._forget_participants(number))

    def _note_yield(self, number: int, branch: Sequence[CommittedRecord]) -> None:
        self._yielded_to[number] = branch[-1].record.participants_total if branch else 0
        self._returned_to[number] = branch[-1].record.point if branch else 0

    def _forget_participants(self, number: int) -> None:
        self._participants[number] = self._yielded_to.pop(number)
        if counters := self._counters.get(number):
            self._counters[number] = *counters[:2], 0
        if published := self._published.get(number):
            self._published[number] = *published[:2], 0, *published[3:]

    def check(self, now_s: float) -> None:
        for machine, node in self.running():
            self._check_counters(machine, node)

    def ended(self, machine: MachineView, node: WeightsNode, how: str) -> None:
        self._check_counters(machine, node)

    def _check_counters(self, machine: MachineView, node: WeightsNode) -> None:
        number = machine.number
        now = node.mode.trainer.step, node.mode.schedule.points_passed, node.mode.merger.head_participants
        before = self._counters.get(number, now)
        if now[1] < before[1] and (
            self._returned_to.pop(number, None) in (now[1], 0) or self._may_be_rewound(node)
        ):
            before = before[0], 0, before[2]
        for what, value, earlier in zip(("step", "merge points", "participants"), now, before, strict=True):
            if value < earlier:
                self.fail(f"{what} fell from {earlier} to {value}", number)
        may_reopen = node.mode.schedule.is_final(now[1])
        self._counters[number] = now[0], 0 if may_reopen else now[1], now[2]
        self._participants[number] = max(self._participants.get(number, 0), now[2])
        self._incarnations[number] = max(self._incarnations[number], node.contact.registers.incarnation)

    def _may_be_rewound(self, node: WeightsNode) -> bool:
        records = node.mode.merger.chain.records()
        return bool(self.world.spec.stewards) and not all(has_sums(each.record) for each in records)

    def _check_heartbeat(self, number: int, beat: Heartbeat, *, paused: bool) -> None:
        # A node that is only paused may withdraw its goodbye.
        now = beat.step, beat.tokens, beat.head_participants, int(beat.leaving and not paused)
        before = self._published.get(number, now)
        if any(value < earlier for value, earlier in zip(now, before, strict=True)):
            self.fail(f"published {now} (step, tokens, participants, leaving) after {before}", number)
        self._published[number] = now

    def _check_chain(self, machine: MachineView, node: WeightsNode) -> None:
        held, before = node.mode.merger.head_participants, self._participants.get(machine.number, 0)
        if self._yielded_to.pop(machine.number, math.inf) <= held:
            self._participants[machine.number] = held
        elif held < before and not damaged_under(machine, RECORDS):
            self.fail(f"restarted with {held} participants in its chain, down from {before}", machine.number)


class Agreement(BaseChecker):
    """At most one record is committed per round, and no fault makes an acceptor break a promise.

    Two records in one round are allowed in two cases. The quorums of their electorates may be disjoint, at
    genesis or after a network partition so long that each side counts the other as absent. Or fewer than a
    quorum of the earlier record's electorate vote in the later one, because they gave up on the earlier
    record as undecidable. A member that merged alone may also repeat a round after a flipped bit has destroyed
    the only copy of its results, or after it has left its record for a branch whose weights never arrived.

    A promise or acceptance, with all results of the accepted record, is on disk before it is sent, and binds
    all later incarnations (Lamport, "Paxos Made Simple", 2001, section 2.2). Once a vote in another round has
    replaced it, it binds only for as long as an absent voter is waited for.
    """

    name = "agreement"

    def __init__(self, world: WorldView, report: ReportFailure) -> None:
        super().__init__(world, report)
        self._committed: OrderedDict[bytes, dict[bytes, tuple[Ballot, frozenset[str]]]] = OrderedDict()
        """Parent hash -> record hash -> (the record's ballot, its electorate)."""
        self._acceptor_states: OrderedDict[tuple[int, bytes], AcceptorState] = OrderedDict()
        """(machine, parent hash) -> the latest promise and acceptance."""
        self._last_round: dict[int, bytes] = {}
        self._expiring: deque[tuple[float, AcceptorState, int]] = deque()
        """When each replaced vote stops binding, and its machine."""
        self._damaged: set[str] = set()
        """The members that have started from a disk with a flipped bit."""
        self._returned: set[tuple[str, bytes]] = set()
        """(member, parent hash) for each round to which a member has returned after giving up its head."""

    def attach(self, machine: MachineView, node: WeightsNode) -> None:
        chain = node.mode.merger.chain
        if machine.disk.has_flipped_bits():
            self._damaged.add(machine.identity.peer)

        self.hook(node.mode.merger.give_up_head).after(
            lambda *_: self._returned.add((machine.identity.peer, chain.head))
        )
        self.hook(chain.follow).after(lambda _, digest: self._check_committed(chain, digest))
        self.hook(node.mode.merger.member.write).after(
            lambda _, round_, state: self._check_vote(machine, round_.parent, state, chain),
        )

    def _check_committed(self, chain: MergeChain, name: bytes) -> None:
        committed = chain.get(name)
        if committed is None or name in self._committed.get(committed.record.parent, {}):
            return
        record = committed.record
        round_ = MergeRound.genesis(record.run) if record.height == 1 else chain.round_after(record.parent)
        if round_ is None:
            return  # A newcomer takes this record on trust. It was checked when earlier members committed it.
        members: frozenset[str] = electorate(record, round_)
        known = self._committed.setdefault(record.parent, {})
        for other, (ballot, theirs) in known.items():
            earlier, later = (theirs, members) if ballot < record.ballot else (members, theirs)
            must_meet = majority_of(members) + majority_of(theirs) > len(members | theirs)
            is_only_copy_lost = (
                len(theirs) == 1
                and theirs == members
                and all(peer in self._damaged or (peer, record.parent) in self._returned for peer in theirs)
            )
            if must_meet and len(earlier & later) >= majority_of(earlier) and not is_only_copy_lost:
                self.fail(
                    f"records {short_hash(other)} and {short_hash(name)} are both committed"
                    f" in round {short_hash(record.parent)},"
                    f" by {len(theirs)} and {len(members)} members of {len(members | theirs)}"
                )
        known[name] = record.ballot, members
        while len(self._committed) > ROUNDS_TRACKED:
            self._committed.popitem(last=False)

    def _check_vote(
        self,
        machine: MachineView,
        parent: bytes,
        state: AcceptorState,
        chain: MergeChain | None = None,
    ) -> None:
        """Check a new acceptor state. ``chain`` holds the records that precede the accepted one."""
        self._expire_votes(machine.number, parent)
        before = self._acceptor_states.pop((machine.number, parent), AcceptorState(parent=parent))
        where = f"in round {short_hash(parent)}"
        if ballot_key(state.promised) < ballot_key(before.promised):
            self.fail(
                f"answered ballot {format_ballot(state.promised)} {where} after {format_ballot(before.promised)}",
                machine.number,
            )
        if before.accepted is not None and (
            state.accepted is None or state.accepted.ballot < before.accepted.ballot
        ):
            self.fail(
                f"forgot the record that it accepted {where} under ballot {format_ballot(before.accepted.ballot)}",
                machine.number,
            )
        if machine.disk.is_unsynced(PROMISE):
            self.fail(f"voted {where} before the vote was on disk", machine.number)
        if state.accepted is not None and state.accepted != before.accepted:
            self._check_results(machine, state.accepted.record, chain)
        self._acceptor_states[machine.number, parent] = state
        while len(self._acceptor_states) > ROUNDS_TRACKED * len(self.world.machines):
            self._acceptor_states.popitem(last=False)

    def _expire_votes(self, number: int, parent: bytes) -> None:
        now_s, last = trio.current_time(), self._last_round.get(number, parent)
        self._last_round[number] = parent
        if last != parent and (state := self._acceptor_states.get((number, last))):
            self._expiring.append((now_s + ABSENT_PERIODS * self.world.spec.merge.period_s, state, number))
        while self._expiring and self._expiring[0][0] < now_s:
            _, state, voter = self._expiring.popleft()
            if self._acceptor_states.get((voter, state.parent)) is state:
                del self._acceptor_states[voter, state.parent]

    def _check_results(self, machine: MachineView, record: MergeRecord, chain: MergeChain | None) -> None:
        """Check that an accepted record's results are durable, or can be recomputed from durable blobs.

        The acceptor may be the only member that can supply them once the record is decided.
        """
        missing, replayed = not_durable(machine, record.results), 0
        while missing and record.updates and replayed < WRITTEN_EVERY_MAX * len(record.results):
            missing = not_durable(machine, record.updates)
            before = None if chain is None else chain.get(record.parent)
            if missing or before is None:
                break
            replayed, record = replayed + len(record.updates), before.record
            missing = not_durable(machine, record.results)
        if missing:
            self.fail(f"accepted a record before {missing} was on disk", machine.number)


def not_durable(machine: MachineView, refs: Sequence[BlobRef]) -> str | None:
    """Return the path of the first blob that a power cut could lose, ignoring those damaged by a disk fault."""
    disk = machine.disk
    for path in (f"{FOLDER}/{ref.root.hex()}-{ref.size}" for ref in refs):
        if path not in disk.damaged and (disk.peek(path) is None or disk.is_unsynced(path)):
            return path
    return None


def majority_of(members: frozenset[str]) -> int:
    return len(members) // 2 + 1


def ballot_key(ballot: Ballot | None) -> tuple[int, str]:
    return (-1, "") if ballot is None else (ballot.attempt, ballot.proposer)


def format_ballot(ballot: Ballot | None) -> str:
    return "none" if ballot is None else f"{ballot.attempt} of {ballot.proposer[-8:]}"


def version_of(register: SignedRegister) -> tuple[int, int]:
    return register.incarnation, register.sequence


def damaged_under(machine: MachineView, folder: str) -> bool:
    return any(path.startswith(folder) for path in machine.disk.damaged)

"""Paxos safety under random schedules: a round never decides two different records.

The state machines run without a network. A seeded generator draws requests and replies from one pool, and drops,
duplicates, reorders and delays them. Proposers start, die and restart. Acceptors restart from their durable state, or
die permanently, which the others learn at once. Sums are replaced by hashes, since safety does not depend on them.
"""

import itertools
import random
from dataclasses import dataclass, field

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gossamer.common.cbor import decode, encode
from gossamer.common.errors import CallRefused
from gossamer.common.limits import Limits
from gossamer.gossip.merge.messages import (
    AcceptedRecord,
    Ballot,
    Contribution,
    MergeAccept,
    MergeCall,
    MergeOffer,
    MergePlan,
    MergeRecord,
    MergeResults,
    Nack,
    PartitionResult,
)
from gossamer.gossip.merge.paxos.acceptor import AcceptorState, accept, promise
from gossamer.gossip.merge.paxos.effects import AttemptFailed, InspectResults, RoundDecided, SendRequest
from gossamer.gossip.merge.paxos.proposer import Liveness, Proposal
from gossamer.gossip.merge.paxos.sums import vertex_cover
from gossamer.gossip.merge.rules.record import (
    MergeRound,
    can_decide,
    electorate,
    owners,
    quorum,
    record_hash,
    sign_acknowledgement,
    sign_contribution,
)
from gossamer.gossip.merge.rules.validation import check_committed, check_record
from gossamer.gossip.merge.timeouts import MergeTimeouts
from tests.gossip.merge.paxos.values import PARTITIONS, SHAPE, ref
from tests.gossip.merge.rules.records import FIRST, PEERS, record_on
from tests.gossip.merge.world import CheapSigner, peer_named
from tests.gossip.world import RUN

ROUNDS = {
    "genesis": MergeRound.genesis(RUN),
    "later": MergeRound.after(record_on(MergeRound.genesis(RUN), PEERS, PEERS)),
}


@dataclass
class Peer:
    """One member: an acceptor that persists its state before it replies, and possibly a proposer."""

    name: str
    round_: MergeRound
    state: AcceptorState = field(init=False)
    proposal: Proposal | None = None
    incarnation: int = 0
    forgetful: bool = False
    dead: set[str] = field(default_factory=set)
    """The members that have died permanently."""

    def __post_init__(self):
        self.state = AcceptorState(parent=self.round_.parent)

    def answer(self, request):
        """Return the reply, or None for a refusal."""
        try:
            match request:
                case MergeCall():
                    state, answer = promise(self.state, request.ballot)
                    self.write(state)
                    if isinstance(answer, Nack):
                        return answer
                    inputs = [ref(self.name, self.incarnation, partition) for partition in range(PARTITIONS)]
                    offer = Contribution(
                        peer=self.name, weight=1, moved=list(range(PARTITIONS)), inputs=inputs
                    )
                    signed = sign_contribution(CheapSigner(self.name), self.round_, offer)
                    return MergeOffer(contribution=signed, accepted=answer)
                case MergePlan():
                    names = [contribution.peer for contribution in request.contributors]
                    chosen = owners(request.parent, names, PARTITIONS, 1)
                    results = [
                        PartitionResult(
                            partition=partition,
                            blob=ref(partition, [c.signature for c in request.contributors]),
                            update=None,
                        )
                        for partition in range(PARTITIONS)
                        if self.name in chosen[partition]
                    ]
                    return MergeResults(results=results, missing=[])
                case MergeAccept():
                    check_record(request.record, self.round_, SHAPE, CheapSigner(self.name))
                    if request.record.ballot == request.ballot and not self.may_abandon_for(request.record):
                        return None
                    state, nack = accept(
                        self.state, AcceptedRecord(ballot=request.ballot, record=request.record)
                    )
                    self.write(state)
                    return nack or sign_acknowledgement(
                        CheapSigner(self.name), request.record, request.ballot
                    )
        except CallRefused:
            return None

    def may_abandon_for(self, record):
        """Return whether the previously accepted record, if any, may be abandoned for ``record``."""
        if self.state.accepted is None or self.state.accepted.record == record:
            return True
        deciders = electorate(self.state.accepted.record, self.round_)
        return not can_decide(deciders, self.dead - electorate(record, self.round_))

    def write(self, state):
        """Round-trip the state through its encoding, as a restart would."""
        if self.forgetful:
            state = AcceptorState(parent=state.parent, promised=state.promised)
        self.state = decode(encode(state), AcceptorState, bytes_max=1 << 20)


def decided_under(
    round_: MergeRound,
    count: int,
    seed: int,
    loss: float,
    *,
    forgetful: bool = False,
    wavering: bool = False,
    mortal: int = 0,
) -> list[tuple[MergeRecord, frozenset[str]]]:
    """Run a random schedule with ``count`` members, and return each decided record with its electorate.

    With ``wavering``, each attempt declares up to two other members absent. Up to ``mortal`` members die permanently.
    """
    rng = random.Random(seed)
    names = [peer_named(number) for number in range(count)]
    dead = set()
    peers = {name: Peer(name, round_, forgetful=forgetful, dead=dead) for name in names}
    pool = []
    decided = {}

    def perform(peer, proposal, effects):
        for effect in effects:
            match effect:
                case SendRequest():
                    pool.append(("request", peer, proposal, effect))
                case InspectResults():
                    faults = (
                        {rng.randrange(PARTITIONS): rng.choice([None, "norm"])} if rng.random() < loss else {}
                    )
                    perform(peer, proposal, proposal.on_inspected(effect.record, faults))
                case RoundDecided():
                    check_committed(effect.committed, round_, SHAPE, CheapSigner(names[0]))
                    record = effect.committed.record
                    decided[record_hash(record)] = record, electorate(record, round_)
                    peer.proposal = None
                case AttemptFailed():
                    peer.proposal = None

    for _ in range(120 * count):
        draw = rng.random()
        peer = peers[rng.choice([name for name in names if name not in dead])]
        if draw < 0.04:
            highest = peer.state.promised.attempt if peer.state.promised else -1
            others = [name for name in names if name != peer.name]
            peer.proposal = Proposal(
                round_=round_,
                ballot=Ballot(attempt=highest + 1, proposer=peer.name),
                point=1,
                liveness=Liveness(
                    alive=[name for name in names if name not in dead],
                    absent=rng.sample(others, rng.randint(0, 2)) if wavering else round_.voters(()) & dead,
                    select_absent=dead.intersection,
                ),
                shape=SHAPE,
                timeouts=MergeTimeouts(Limits()),
                signer=CheapSigner(peer.name),
            )
            # A proposer's promise to itself is durable before any peer sees its ballot.
            state, _ = promise(peer.state, peer.proposal._ballot)
            peer.write(state)
            perform(peer, peer.proposal, peer.proposal.start())
        elif draw < 0.05:
            peer.proposal = None
            peer.incarnation += 1
        elif draw < 0.06 and len(dead) < mortal:
            peer.proposal = None
            dead.add(peer.name)
        elif draw < 0.08 and peer.proposal is not None:
            perform(peer, peer.proposal, peer.proposal.on_deadline(peer.proposal._stage))
        elif pool:
            index = rng.randrange(len(pool))
            message = pool[index] if rng.random() < 0.1 else pool.pop(index)
            if rng.random() < loss:
                continue
            match message:
                case "request", _, _, ask if ask.peer in dead:
                    continue
                case "request", asker, proposal, ask:
                    reply = peers[ask.peer].answer(ask.request)
                    pool.append(("reply", asker, proposal, (ask, reply)))
                case "reply", asker, proposal, (ask, reply):
                    if asker.proposal is not proposal:
                        continue
                    if reply is None:
                        effects = proposal.on_reply(ask.peer, ask.stage, None)
                    else:
                        effects = proposal.on_reply(ask.peer, ask.stage, reply)
                    perform(asker, proposal, effects)
    return list(decided.values())


@settings(max_examples=60, deadline=None)
@given(
    round_=st.sampled_from(sorted(ROUNDS)),
    count=st.integers(1, 5),
    seed=st.integers(0, 1 << 32),
    loss=st.sampled_from([0.0, 0.05, 0.3]),
)
def test_round_is_never_decided_twice(round_, count, seed, loss):
    # The later round always has the same five voters. At genesis, the electorate is the members that take part.
    assert len(decided_under(ROUNDS[round_], count if round_ == "genesis" else 5, seed, loss)) <= 1


@pytest.mark.system
@settings(max_examples=60, deadline=None)
@given(seed=st.integers(0, 1 << 32), loss=st.sampled_from([0.0, 0.05, 0.3]))
def test_two_records_are_decided_only_if_their_quorums_can_be_disjoint(seed, loss):
    decided = decided_under(ROUNDS["later"], 5, seed, loss, wavering=True)
    for (_, one), (_, other) in itertools.combinations(decided, 2):
        assert quorum(one) + quorum(other) <= len(one | other)


@pytest.mark.system
@settings(max_examples=80, deadline=None)
@given(
    round_=st.sampled_from(sorted(ROUNDS)),
    mortal=st.integers(1, 4),
    seed=st.integers(0, 1 << 32),
    loss=st.sampled_from([0.0, 0.05, 0.3]),
)
def test_a_second_record_is_decided_only_without_a_quorum_of_the_first(round_, mortal, seed, loss):
    """Voters of the earlier record that are not voters of the later one are dead, so it had to be abandoned."""
    for decision in itertools.combinations(decided_under(ROUNDS[round_], 5, seed, loss, mortal=mortal), 2):
        (_, earlier), (_, later) = sorted(decision, key=lambda record_and_voters: record_and_voters[0].ballot)
        assert len(earlier & later) < quorum(earlier)


@pytest.mark.sweep
@pytest.mark.parametrize("round_", ROUNDS)
def test_survivors_decide_whatever_was_accepted_before(round_):
    assert all(decided_under(ROUNDS[round_], 5, seed, 0.0, mortal=4) for seed in range(40))


def test_random_schedules_reach_decisions():
    decisions = sum(len(decided_under(ROUNDS["later"], 5, seed, 0.05)) for seed in range(20))
    assert decisions >= 10


def test_random_schedules_detect_a_broken_acceptor():
    """Acceptors that do not persist their acceptance must lead to a double decision in some schedule."""
    assert any(len(decided_under(ROUNDS["later"], 5, seed, 0.05, forgetful=True)) > 1 for seed in range(60))


def test_old_record_is_proposed_again_only_with_promises_from_its_own_electorate():
    """Otherwise it could be decided although that electorate has since decided another record.

    Only the first proposer has accepted its own record when it declares three members absent. The third
    member that its second attempt reaches has already accepted the second proposer's record.
    """
    round_ = ROUNDS["later"]
    peers = [Peer(peer_named(number), round_) for number in range(5)]

    def attempt(number, *, proposer, absent, called, accepting):
        """Return the outcome of an attempt whose call reaches ``called`` and whose accept reaches ``accepting``."""
        proposal = Proposal(
            round_=round_,
            ballot=Ballot(attempt=number, proposer=peers[proposer].name),
            point=1,
            liveness=Liveness(
                alive=[peers[one].name for one in called],
                absent=[peers[one].name for one in absent],
                select_absent=lambda members: (),
            ),
            shape=SHAPE,
            timeouts=MergeTimeouts(Limits()),
            signer=CheapSigner(peers[proposer].name),
        )
        effects = proposal.start()
        while asked := [effect for effect in effects if isinstance(effect, SendRequest | InspectResults)]:
            effects = []
            for ask in asked:
                if isinstance(ask, InspectResults):
                    effects += proposal.on_inspected(ask.record, {})
                    continue
                reached = accepting if isinstance(ask.request, MergeAccept) else called
                peer = next(peer for peer in peers if peer.name == ask.peer)
                reply = peer.answer(ask.request) if peers.index(peer) in reached else None
                if reply is None:
                    effects += proposal.on_reply(ask.peer, ask.stage, None)
                else:
                    effects += proposal.on_reply(ask.peer, ask.stage, reply)
        return effects[-1]

    alone = attempt(0, proposer=0, absent=[], called=[0, 1, 2], accepting=[0])
    assert isinstance(alone, AttemptFailed)
    others = attempt(1, proposer=2, absent=[], called=[2, 3, 4], accepting=[2, 3, 4])
    assert isinstance(others, RoundDecided)
    again = attempt(2, proposer=0, absent=[2, 3, 4], called=[0, 1], accepting=[0, 1, 3])
    assert isinstance(again, AttemptFailed)
    assert "3 members must take part" in again.why
    assert "interrupted merge, and 2 answered" in again.why


def test_an_acceptor_refuses_a_second_record_under_one_ballot():
    ballot = Ballot(attempt=0, proposer=PEERS[0])
    state, _ = accept(AcceptorState(parent=FIRST.parent), AcceptedRecord(ballot=ballot, record=FIRST))
    other = record_on(MergeRound.genesis(RUN), contributors=PEERS[:2])
    with pytest.raises(CallRefused):
        accept(state, AcceptedRecord(ballot=ballot, record=other))
    accept(state, AcceptedRecord(ballot=ballot, record=FIRST))


def test_ballot_too_far_ahead_is_refused():
    with pytest.raises(CallRefused):
        promise(AcceptorState(parent=bytes(32)), Ballot(attempt=1 << 40, proposer=PEERS[0]))


@pytest.mark.parametrize(
    ("edges", "expected"),
    [
        ([], ""),
        (["ab"], "b"),
        (["ab", "ac", "ad"], "a"),
        (["ad", "bd", "cd"], "d"),
        (["ab", "ba"], "a"),
        (["ad", "bd", "cd", "ab", "ac"], "ad"),
    ],
)
def test_cover_drops_the_peers_in_most_reports(edges, expected):
    assert vertex_cover(tuple(edge) for edge in edges) == set(expected)

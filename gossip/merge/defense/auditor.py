"""Finds, publishes and verifies evidence of wrong sums, in robust runs in which several members sum each partition.

An owner signs its sums, and a sum follows exactly from signed inputs. So a wrong one convicts its owner before any
member that fetches the inputs and recomputes it. Each such member blocks the owner, and a majority of blocks expels it.

The proposer finds a wrong sum when the owners disagree. In case all owners of a partition collude, an acceptor
recomputes a sum that does not resemble its own input, and members recompute random partitions of committed merges.
Before a voter accepts sums that only assistants have computed, it recomputes a random sample of them.
"""

import contextlib
import math
import statistics
from collections.abc import Awaitable, Callable

import structlog
import trio

from gossamer.common.errors import GossamerError
from gossamer.gossip.merge.context import MergeContext
from gossamer.gossip.merge.messages import MergeRecord, MergeReply, WrongSum
from gossamer.gossip.merge.rules.record import (
    MergeRound,
    assistants_of,
    check_contributions,
    check_sums,
    owners_of,
    require,
    signed_sums,
)
from gossamer.gossip.messages import BlobRef, GossipMessage
from gossamer.p2p.transport import PeerId

AUDITED_SHARE, AUDITS_PER_PARTITION = 1 / 4, 1 / 4
"""The probability that a contributor recomputes one partition of a merge, and the most audits that a partition gets on
average. Each fetches an input from every member, so without that limit they would dominate a large swarm's traffic.
"""
ASSISTED_SAMPLE_SHARE = 1 / 8
"""The share of the assistants' partitions that the voters recompute. Each takes its part, and at least one."""
WAITING_MAX = 16
"""Limit on the evidence that waits for verification."""
WAITING_PER_PEER_MAX = 4
FETCH_S, BYTES_PER_S_MIN = 10.0, 1 << 16
"""An input must arrive within this time, plus the time for its size at this rate."""

Ask = Callable[[PeerId, GossipMessage, float], Awaitable[MergeReply]]
"""Sends a request with a timeout, and returns the reply. Raises GossamerError."""

log = structlog.get_logger()


class SumAuditor:
    def __init__(self, context: MergeContext, *, ask: Ask) -> None:
        self._swarm = context.swarm
        self._chain = context.chain
        self._all_reduce = context.all_reduce
        self._judge = context.host.judge
        self._shape = context.shape
        self._ask = ask
        self._accusers: list[PeerId] = []
        """The sender of each piece of evidence that waits or is being verified."""
        self._received_in, self._received = trio.open_memory_channel[tuple[PeerId, WrongSum]](WAITING_MAX)
        self._checked: MergeRecord | None = None
        """The last record whose assistants this node has checked."""
        self._audits_in, self._audits = trio.open_memory_channel[list[WrongSum]](0)

    async def run(self) -> None:
        async with trio.open_nursery() as self._nursery:
            self._nursery.start_soon(self._audit_merges)
            async for accuser, evidence in self._received:
                await self._verify(accuser, evidence)
                self._accusers.remove(accuser)

    def accuse(self, evidence: WrongSum) -> None:
        """Block the owner of a sum that this node has found to be wrong, and send the evidence to all members."""
        self._convict(evidence)
        self._nursery.start_soon(self._publish, evidence)

    def on_evidence(self, peer: PeerId, evidence: WrongSum) -> None:
        """Queue ``evidence`` for verification. Raises RecordRefused if it is malformed."""
        require(
            self._shape.rules.checks_sums, "malformed", "evidence in a run whose sums cannot be recomputed"
        )
        if (round_ := self._chain.round_after(evidence.parent)) is None:
            return
        signer, moved = self._swarm.signer, evidence.contributors[0].moved
        is_signed = any(
            result.partition == evidence.partition and result.update for result in evidence.results
        )
        is_summed = evidence.partition in moved and max(moved) < self._shape.partitions
        uses_updates = self._shape.uses_updates(first=round_.is_genesis)
        require(is_signed and is_summed and uses_updates, "malformed", "evidence about no update")
        check_contributions(round_.run, round_.parent, evidence.contributors, moved, self._shape, signer)
        check_sums(round_, evidence.contributors, evidence.results, evidence.owner, signer)
        if self._accusers.count(peer) < WAITING_PER_PEER_MAX:
            with contextlib.suppress(trio.WouldBlock):
                self._received_in.send_nowait((peer, evidence))
                self._accusers.append(peer)

    def sample(self, record: MergeRecord) -> None:
        """Perhaps audit one partition of a merge that was just committed, unless an audit is running."""
        rng, local, round_ = self._swarm.rng, self._swarm.local, self._chain.round_after(record.parent)
        contributed = any(contribution.peer == local for contribution in record.contributors)
        if not (self._shape.rules.checks_sums and record.updates and contributed) or round_ is None:
            return
        share = min(AUDITED_SHARE, AUDITS_PER_PARTITION * len(record.moved) / len(record.contributors))
        if rng.random() < share and (claims := self._claims(record, round_, rng.choice(record.moved))):
            with contextlib.suppress(trio.WouldBlock):
                self._audits_in.send_nowait(claims)

    async def doubts(self, record: MergeRecord, round_: MergeRound) -> bool:
        """Return whether a proposed sum looks wrong, and recomputing it does not show that it is right."""
        if await self.assisted_faults(record, round_):
            return True
        for partition, update, own in self._comparable(record):
            claims = self._claims(record, round_, partition)
            if claims and not await self._judge.is_plausible(partition, update, own):
                return await self._audit(claims) is not False
        return False

    async def assisted_faults(self, record: MergeRecord, round_: MergeRound) -> dict[int, bool | None]:
        """As a voter, return any partition of assistants whose sum is wrong (True) or cannot be checked (None)."""
        if not assistants_of(record) or self._swarm.local not in round_.members or self._checked == record:
            return {}
        for partition in await self._assisted_to_check(record, round_):
            claims = self._claims(record, round_, partition)
            if (is_wrong := await self._audit(claims)) is not True:
                await self._judge.release_inputs(_inputs_of(claims[0]), are_evidence=False)
            if is_wrong is not False:
                return {partition: is_wrong}
        self._checked = record
        return {}

    async def _assisted_to_check(self, record: MergeRecord, round_: MergeRound) -> list[int]:
        """Return the partitions that leave a voter out or do not resemble this node's input, and a random sample."""
        assert record.review
        owners = owners_of(record, round_, self._shape)
        assisted = [at for at in record.moved if round_.members.isdisjoint(owners[at])]
        own = next(
            (each for each in record.contributors if each.peer == self._swarm.local and each.weight > 1), None
        )
        suspect = []
        for partition in assisted:
            index = record.moved.index(partition)
            verdict = record.review.verdicts[index]
            left_out = {record.contributors[each].peer for each in verdict.too_long + verdict.opposed}
            if not left_out.isdisjoint(round_.members) or (
                own
                and not await self._judge.is_plausible(partition, record.updates[index], own.inputs[index])
            ):
                suspect.append(partition)
        count = math.ceil(ASSISTED_SAMPLE_SHARE * len(assisted) / len(round_.members))
        return list(dict.fromkeys([*suspect, *self._swarm.rng.sample(assisted, count)]))

    def _comparable(self, record: MergeRecord) -> list[tuple[int, BlobRef, BlobRef]]:
        """Return (partition, update, own input) for each sum in which this node's input has a typical weight."""
        peers, review = [contribution.peer for contribution in record.contributors], record.review
        is_voter = any(entry.peer == self._swarm.local for entry in record.roster)
        if not (
            self._shape.rules.checks_sums
            and record.updates
            and review
            and is_voter
            and self._swarm.local in peers
        ):
            return []
        own = record.contributors[index := peers.index(self._swarm.local)]
        if own.weight < max(
            2, statistics.median_low(contribution.weight for contribution in record.contributors) / 2
        ):
            return []
        sums = zip(record.moved, record.updates, own.inputs, review.verdicts, strict=True)
        return [
            (p, update, ref)
            for p, update, ref, verdict in sums
            if index not in verdict.too_long + verdict.opposed
        ]

    def _claims(self, record: MergeRecord, round_: MergeRound, partition: int) -> list[WrongSum]:
        """Return what each owner of ``partition`` has signed, or nothing if this node is one of them."""
        claims = [
            WrongSum(
                parent=record.parent,
                contributors=record.contributors,
                owner=owner,
                results=results,
                partition=partition,
            )
            for owner, results in signed_sums(record, round_, self._shape)
            if any(result.partition == partition for result in results)
        ]
        return [] if any(claim.owner.peer == self._swarm.local for claim in claims) else claims

    async def _audit_merges(self) -> None:
        async for claims in self._audits:
            if not await self._audit(claims):
                await self._judge.release_inputs(_inputs_of(claims[0]), are_evidence=False)

    async def _audit(self, claims: list[WrongSum]) -> bool | None:
        is_wrong = await self._is_wrong(claims[0], holders=[])
        for claim in claims if is_wrong else ():
            self.accuse(claim)
        return is_wrong

    async def _verify(self, accuser: PeerId, evidence: WrongSum) -> None:
        owner = evidence.owner.peer
        if owner == self._swarm.local or owner in self._swarm.reputation.block_list:
            return
        is_wrong = await self._is_wrong(evidence, holders=[accuser])
        await self._judge.release_inputs(_inputs_of(evidence), are_evidence=True)
        if is_wrong:
            self._convict(evidence)
        elif is_wrong is not None:
            self._swarm.report(accuser, "false-evidence", f"the sum of {owner} is correct")

    async def _is_wrong(self, claim: WrongSum, *, holders: list[PeerId]) -> bool | None:
        """Recompute a signed sum. Return None if its round or one of its inputs is unavailable."""
        if (round_ := self._chain.round_after(claim.parent)) is None:
            return None
        timeout_s = FETCH_S + _inputs_of(claim)[0].size / BYTES_PER_S_MIN
        try:
            correct = await self._all_reduce.recompute_update(
                round_, claim.partition, claim.contributors, holders, timeout_s
            )
        except GossamerError as error:
            log.debug("sum not verified", height=round_.height, reason=error.what)
            return None
        return any(r.partition == claim.partition and (r.update, r.verdict) != correct for r in claim.results)

    def _convict(self, evidence: WrongSum) -> None:
        owner, round_ = PeerId(evidence.owner.peer), self._chain.round_after(evidence.parent)
        if owner != self._swarm.local and round_ is not None:
            reason = f"it signed a wrong sum in merge {round_.height}"
            log.warning("wrong sum", peer=owner, height=round_.height, partition=evidence.partition)
            self._swarm.reputation.block(owner, reason)
            self._swarm.report(owner, "equivocation", reason)

    async def _publish(self, evidence: WrongSum) -> None:
        async def send(peer: PeerId) -> None:
            with contextlib.suppress(GossamerError):
                await self._ask(peer, evidence, self._swarm.limits.call_timeout_s)

        await self._judge.release_inputs(_inputs_of(evidence), are_evidence=True)
        async with trio.open_nursery() as nursery:
            for peer in self._swarm.alive():
                if peer not in (self._swarm.local, evidence.owner.peer):
                    nursery.start_soon(send, peer)


def _inputs_of(claim: WrongSum) -> list[BlobRef]:
    return [entry.inputs[entry.moved.index(claim.partition)] for entry in claim.contributors]

"""Newcomers of a run for strangers that present made-up branches.

They contribute once, so that the voters know them. From then on, they follow the real chain in secret, and advertise a
validly signed rival in which all voters are absent and the run has ended.
"""

import contextlib
from collections.abc import Awaitable, Callable, Sequence

import trio
from msgspec.structs import replace

from gossamer.gossip.blobs.manifests import BlobMissing
from gossamer.gossip.membership.messages import Heartbeat
from gossamer.gossip.merge.messages import (
    Ballot,
    CommittedRecord,
    Contribution,
    MergeRecord,
    PartitionResult,
    SumsSignature,
    Verdict,
)
from gossamer.gossip.merge.rules import record as rules
from gossamer.gossip.merge.rules.blob_sizes import Precision
from gossamer.gossip.merge.rules.record import MergeRound
from gossamer.gossip.messages import BlobRef
from gossamer.netsim.world.forgery import override
from gossamer.node.weights.mode import WeightsNode
from gossamer.training.codecs.plain import FP32

FORGED_EVERY_S = 8.0
"""Long enough for the voters to examine one branch before the next appears."""


class BranchForgers:
    """Patches each identity of one forger. Its branches have the real weights times ``scale``, and claim the tokens of
    a real contribution times ``inflation``.
    """

    def __init__(self, *, scale: float, inflation: int) -> None:
        self._scale = scale
        self._inflation = inflation
        self._nodes: list[WeightsNode] = []
        self.forged: dict[bytes, CommittedRecord] = {}
        """The heads of all branches so far, by hash."""

    def __call__(self, node: WeightsNode) -> None:
        if not self._nodes:
            override(node.mode.start, self._start)
        self._nodes.append(node)
        override(node.mode.heartbeat, self._heartbeat)
        override(node.mode.merge_host.contributions.contribute, self._contribute)
        override(node.mode.merger.chain.get, lambda honest, digest: self.forged.get(digest) or honest(digest))
        override(node.mode.merger.chain.holds, lambda honest, digest: digest in self.forged or honest(digest))

    def _start(self, honest: Callable[[trio.Nursery], None], nursery: trio.Nursery) -> None:
        honest(nursery)
        nursery.start_soon(self._run, self._nodes[0])

    def _heartbeat(self, honest: Callable[[Heartbeat], Heartbeat], common: Heartbeat) -> Heartbeat:
        if not self.forged:
            return honest(common)
        head = next(reversed(self.forged))
        record = self.forged[head].record
        return replace(
            honest(common), head=head, head_height=record.height, head_participants=record.participants_total
        )

    async def _contribute(
        self,
        honest: Callable[[bytes, Sequence[int], Precision], Awaitable[Contribution | None]],
        parent: bytes,
        moved: Sequence[int],
        precision: Precision,
    ) -> Contribution | None:
        return None if self.forged else await honest(parent, moved, precision)

    async def _run(self, node: WeightsNode) -> None:
        chain = node.mode.merger.chain
        while True:
            await trio.sleep(FORGED_EVERY_S)
            real = chain.get(node.mode.merge_host.head)
            round_ = chain.round_after(real.record.parent) if real and real.record.updates else None
            if real and round_ and any(each.peer == node.contact.local for each in round_.standings):
                with contextlib.suppress(BlobMissing):  # A later merge has replaced the weights.
                    results = [await self._forge_result(ref) for ref in real.record.results]
                    self._present(self._with_review(self._rival_of(real.record, round_, results), round_))

    async def _forge_result(self, real: BlobRef) -> BlobRef:
        data = await self._nodes[0].store.get(real)
        forged = FP32.encode(self._scale * FP32.decode(data, len(data) // 4))
        refs = [await node.store.put(forged, owner="forged") for node in self._nodes]
        return refs[0]

    def _rival_of(self, real: MergeRecord, round_: MergeRound, results: list[BlobRef]) -> MergeRecord:
        node = self._nodes[0]
        local = node.contact.local
        merge_rules = node.mode.rules
        copied = real.contributors[0]
        claim = Contribution(
            peer=local, weight=self._inflation * copied.weight, moved=copied.moved, inputs=copied.inputs
        )
        contributors = [rules.sign_contribution(node.runtime.signer, round_, claim)]
        identities = [each.contact.local for each in self._nodes]
        absent = sorted(round_.members.difference(identities))
        record = MergeRecord(
            run=real.run,
            parent=real.parent,
            height=real.height,
            point=merge_rules.points,
            ballot=Ballot(attempt=0, proposer=local),
            contributors=contributors,
            results=results,
            moved=real.moved,
            updates=real.updates,
            roster=rules.next_roster(round_, [local], identities, absent, merge_rules),
            absent=list(absent),
            participants_total=round_.participants_total + len(contributors),
            work=rules.next_work(round_, contributors, merge_rules),
            decisions=real.decisions,
        )
        return replace(record, left_out=rules.next_left_out(record, round_))

    def _with_review(self, record: MergeRecord, round_: MergeRound) -> MergeRecord:
        signer = self._nodes[0].runtime.signer
        sums = [
            PartitionResult(
                partition=partition, blob=record.results[partition], update=update, verdict=Verdict()
            )
            for partition, update in zip(record.moved, record.updates, strict=True)
        ]
        owner = SumsSignature(
            peer=signer.peer, signature=rules.sign_sums(signer, round_, record.contributors, sums)
        )
        verdicts = [Verdict()] * len(sums)
        review = rules.next_review(
            round_, record.contributors, record.roster, verdicts=verdicts, signatures=[owner]
        )
        return replace(record, review=review)

    def _present(self, record: MergeRecord) -> None:
        signers = sorted((node.runtime.signer for node in self._nodes), key=lambda signer: signer.peer)
        acknowledgements = [rules.sign_acknowledgement(signer, record, record.ballot) for signer in signers]
        self.forged[rules.record_hash(record)] = CommittedRecord(
            record=record, ballot=record.ballot, acknowledgements=acknowledgements
        )
        for node in self._nodes:
            node.publish_heartbeat()

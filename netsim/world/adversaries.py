"""Faulty and malicious members for runs with ``merge.robust``. Each function patches a node that has not started yet.

``accomplices`` are the peers that an attacker colludes with. It may be filled in after the node is patched.
"""

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from functools import partial
from typing import Any

import torch
from blake3 import blake3
from msgspec.structs import replace
from torch import Tensor

from gossamer.gossip.membership.messages import RollbackVote
from gossamer.gossip.merge.defense.guard import RobustGuard
from gossamer.gossip.merge.messages import (
    CommittedRecord,
    Contribution,
    MergeAccept,
    MergePlan,
    MergeResults,
    PartitionResult,
    SignedContribution,
    WrongSum,
)
from gossamer.gossip.merge.paxos.effects import ProposerEffect
from gossamer.gossip.merge.paxos.proposer import Proposal
from gossamer.gossip.merge.rules.blob_sizes import Precision
from gossamer.gossip.merge.rules.record import MergeRound, owners_in, signed_sums
from gossamer.gossip.merge.rules.standings import Trust, is_proven
from gossamer.gossip.messages import BlobRef, GossipMessage
from gossamer.netsim.world.forgery import contributing_forged_inputs, forged_bytes, override
from gossamer.node.weights.mode import WeightsNode
from gossamer.p2p.transport import PeerId
from gossamer.training.layout import TensorSpan
from gossamer.training.outer.robust import OPPOSED_AGREEMENT

Corrupt = Callable[[WeightsNode], None]

MANY_TOKENS = 10**9


def _noise_like(values: Tensor, seed: bytes) -> Tensor:
    """Return normal noise with the norm of ``values``."""
    generator = torch.Generator().manual_seed(int.from_bytes(blake3(seed).digest(7)))
    return torch.randn(len(values), generator=generator) * values.square().mean().sqrt()


def scaling(factor: float) -> Corrupt:
    return contributing_forged_inputs(lambda values, _: factor * values)


def sending_noise(factor: float) -> Corrupt:
    """Contribute fresh noise with ``factor`` times the honest norm, as a broken GPU might."""

    def corrupt(node: WeightsNode) -> None:
        def forge(values: Tensor, _: Sequence[TensorSpan]) -> Tensor:
            return factor * _noise_like(values, node.contact.local.encode() + values.numpy().tobytes())

        contributing_forged_inputs(forge)(node)

    return corrupt


def boasting(node: WeightsNode) -> None:
    """Train honestly, but claim a huge number of tokens for each contribution."""

    async def contribute(
        honest: Callable[[bytes, Sequence[int], Precision], Awaitable[Contribution | None]],
        parent: bytes,
        moved: Sequence[int],
        precision: Precision,
    ) -> Contribution | None:
        contribution = await honest(parent, moved, precision)
        return contribution and replace(contribution, weight=MANY_TOKENS)

    override(node.mode.merge_host.contributions.contribute, contribute)


def boasting_with_zeros(node: WeightsNode) -> None:
    scaling(0.0)(node)
    boasting(node)


def reversing_within_limits(node: WeightsNode) -> None:
    """Reverse the update while the agreement is safely above the limit. Otherwise send noise, to let it recover."""

    def forge(values: Tensor, _: Sequence[TensorSpan]) -> Tensor:
        standings = node.mode.merger.chain.current_round.standings
        agreement = next((each.agreement for each in standings if each.peer == node.contact.local), 0)
        if agreement > OPPOSED_AGREEMENT / 2:
            return -values
        return _noise_like(values, node.contact.local.encode() + values.numpy().tobytes())

    contributing_forged_inputs(forge)(node)


def _fixed_direction(node: WeightsNode, values: Tensor, spans: Sequence[TensorSpan]) -> Tensor:
    return _noise_like(values, f"{node.contact.local}/{spans[0].name}/{spans[0].stop}".encode())


def drifting(node: WeightsNode) -> None:
    """Push in one fixed random direction, with the honest norm. It neither opposes nor copies anybody's update."""
    contributing_forged_inputs(partial(_fixed_direction, node))(node)


def drifting_at_full_weight(node: WeightsNode) -> None:
    """Drift while this newcomer has its full weight, and otherwise train honestly to earn it."""

    def forge(values: Tensor, spans: Sequence[TensorSpan]) -> Tensor:
        standings = node.mode.merger.chain.current_round.standings
        has_weight = any(each.peer == node.contact.local and is_proven(each) for each in standings)
        return _fixed_direction(node, values, spans) if has_weight else values

    contributing_forged_inputs(forge)(node)


def _guard_of(node: WeightsNode) -> RobustGuard:
    assert isinstance(node.mode.merger.guard, RobustGuard)
    return node.mode.merger.guard


def _accept_anything(node: WeightsNode) -> None:
    @contextlib.asynccontextmanager
    async def check_proposal(
        _: object, round_: MergeRound, request: MergeAccept, *, lists_present: bool
    ) -> AsyncIterator[None]:
        yield

    guard = _guard_of(node)
    override(guard.check_proposal, check_proposal)
    override(guard.auditor.sample, lambda _, record: None)
    override(guard.auditor.on_evidence, lambda _, peer, evidence: None)
    override(guard.auditor.accuse, lambda _, evidence: None)


async def _reversed_sum(node: WeightsNode, parent: bytes, result: PartitionResult) -> PartitionResult:
    """Return a sum that is reversed and three times too long, with the result that follows from it."""
    host = node.mode.merge_host
    if result.update is None or (updates := host.values.rules.outer.optimizer) is None:
        return result
    data = await node.store.get(result.update)
    forged = forged_bytes(
        data, lambda values, _: -3 * values, host.values.partitions, result.partition, updates.codec
    )
    update = await node.store.put(forged, volatile=True)
    return replace(result, update=update, blob=await host.sums.apply_update(parent, result.partition, update))


def lying_owner(accomplices: Collection[str] | None = None) -> Corrupt:
    """Sign wrong sums: always or, with ``accomplices``, only where no honest member computes the same sum."""

    def corrupt(node: WeightsNode) -> None:
        plans: list[MergePlan] = []

        async def sum_planned(
            honest: Callable[[MergeRound, MergePlan], Awaitable[MergeResults]],
            round_: MergeRound,
            plan: MergePlan,
        ) -> MergeResults:
            plans[:] = [plan]
            return await honest(round_, plan)

        async def sum_partition(
            honest: Callable[..., Awaitable[PartitionResult]],
            parent: bytes,
            partition: int,
            inputs: Sequence[tuple[PeerId, BlobRef, int]],
            trust: Sequence[Trust] = (),
        ) -> PartitionResult:
            result, shape = await honest(parent, partition, inputs, trust), node.mode.merge_host.shape
            round_ = node.mode.merger.chain.current_round
            owners = [
                owner
                for plan in plans
                for owner in owners_in(round_, plan.contributors, shape, plan.assistants or ()).get(
                    partition, []
                )
            ]
            is_unobserved = accomplices is None or set(owners) <= set(accomplices)
            return await _reversed_sum(node, parent, result) if is_unobserved else result

        _accept_anything(node)
        override(node.mode.merger.step.sum, sum_planned)
        override(node.mode.merge_host.sums.sum_partition, sum_partition)

    return corrupt


def _on_proposal(node: WeightsNode, patch: Callable[[Proposal], None]) -> None:
    """Make the node propose as soon as a merge is due, whoever's turn it is, and patch each of its proposals."""
    merger = node.mode.merger

    async def run_attempt(honest: Callable[[Proposal], Awaitable[Any]], proposal: Proposal) -> Any:
        patch(proposal)
        return await honest(proposal)

    def turn_s(
        honest: Callable[..., float], parent: bytes, alive: Collection[PeerId], now_s: float, **options: Any
    ) -> float:
        return honest(parent, alive if merger.member.promised else [node.contact.local], now_s, **options)

    _accept_anything(node)
    override(merger._runner.run, run_attempt)
    override(merger._rotation.turn_s, turn_s)


def dropping_proposer(accomplices: Collection[str] = ()) -> Corrupt:
    """Contribute reversed updates, and propose merges in which the attackers outnumber the others."""

    def corrupt(node: WeightsNode) -> None:
        def plan(
            honest: Callable[[list[SignedContribution]], list[ProposerEffect]],
            contributors: list[SignedContribution],
            *_: object,
        ) -> list[ProposerEffect]:
            allies = {node.contact.local, *accomplices}
            others = [entry for entry in contributors if entry.peer not in allies][: len(allies) - 1]
            return honest([entry for entry in contributors if entry.peer in allies or entry in others])

        scaling(-1.0)(node)
        _on_proposal(node, lambda proposal: override(proposal._plan, plan))

    return corrupt


def inventing_proposer(node: WeightsNode) -> None:
    """Replace the owners' sums in its proposals."""

    async def request(
        honest: Callable[[PeerId, GossipMessage, float], Awaitable[Any]],
        peer: PeerId,
        request: GossipMessage,
        timeout_s: float,
    ) -> Any:
        if (
            isinstance(request, MergeAccept)
            and (record := request.record).updates
            and peer != node.contact.local
        ):
            first = PartitionResult(
                partition=record.moved[0], blob=record.results[0], update=record.updates[0]
            )
            forged = await _reversed_sum(node, record.parent, first)
            results = [forged.blob if n == forged.partition else ref for n, ref in enumerate(record.results)]
            request = replace(
                request, record=replace(record, results=results, updates=[forged.update, *record.updates[1:]])
            )
        return await honest(peer, request, timeout_s)

    _on_proposal(node, lambda proposal: None)
    override(node.mode.merger._request, request)


def voting_falsely(node: WeightsNode) -> None:
    """Vote to block every member, and to return to the first merge that this node has seen."""
    guard, chain = _guard_of(node), node.mode.merger.chain

    def decided(
        honest: Callable[[Sequence[CommittedRecord]], None], branch: Sequence[CommittedRecord]
    ) -> None:
        record = branch[-1].record
        vote = RollbackVote(height=record.height, results=tuple(record.results), after=0)
        guard.votes.own_rollback = guard.votes.own_rollback or vote
        for peer in chain.current_round.voters(absent=[node.contact.local]):
            node.contact.reputation.block(peer, "out of spite")
        honest(branch)

    override(guard.decided, decided)


def accusing_falsely(node: WeightsNode) -> None:
    """Present a correct sum of every merge as evidence."""
    guard, chain, shape = _guard_of(node), node.mode.merger.chain, node.mode.merge_host.shape

    def decided(
        honest: Callable[[Sequence[CommittedRecord]], None], branch: Sequence[CommittedRecord]
    ) -> None:
        honest(branch)
        record = branch[-1].record
        if record.updates and (round_ := chain.round_after(record.parent)) is not None:
            owner, results = signed_sums(record, round_, shape)[0]
            guard.auditor.accuse(
                WrongSum(
                    parent=record.parent,
                    contributors=record.contributors,
                    owner=owner,
                    results=results,
                    partition=results[0].partition,
                )
            )

    override(guard.decided, decided)

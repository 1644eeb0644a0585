"""Byzantine members: real nodes with exactly one faulty method or component.

The node otherwise behaves normally under its own identity, so the attack reaches as deep into the protocol as
it can. Checkers and tests define how honest members must respond.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType
from typing import cast

import torch
from msgspec.structs import replace
from torch import Tensor

from gossamer.common.cbor import decode
from gossamer.gossip.blobs.server import BlobServer
from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.membership.envelopes import OfferResult
from gossamer.gossip.membership.messages import PACKED_REGISTER_BYTES_MAX, Heartbeat, SignedRegister
from gossamer.gossip.membership.register_table import TableDifference
from gossamer.gossip.merge.messages import PartitionResult
from gossamer.gossip.merge.rules.standings import Trust
from gossamer.gossip.messages import BlobRef, GossipMessage
from gossamer.netsim.world import adversaries
from gossamer.netsim.world.forgery import Forge, contributing_forged_inputs, forged_bytes, override
from gossamer.node.trainer.handle import TrainerHandle
from gossamer.node.weights.exchanges.plugin import exchanges_of
from gossamer.node.weights.exchanges.snapshots import SnapshotServer
from gossamer.node.weights.mode import WeightsNode
from gossamer.p2p.transport import PeerId
from gossamer.training.layout import TensorSpan
from gossamer.training.spec.schedules import Schedule


@dataclass(frozen=True, slots=True)
class Attacker:
    about: str
    """A one-line description. It is the detail of attack events, so changing it changes trace hashes."""
    offence: str
    """The offence that honest members record in the attacker's reputation. Empty if the attack is merely useless."""
    corrupt: Callable[[WeightsNode], None]
    """Patches a node that has not started yet. The patch lasts for one incarnation."""


def with_a_nan(values: Tensor, _: Sequence[TensorSpan]) -> Tensor:
    values[len(values) // 2] = torch.nan
    return values


def one_short(values: Tensor, _: Sequence[TensorSpan]) -> Tensor:
    return values[:-1]


def a_million_times(values: Tensor, _: Sequence[TensorSpan]) -> Tensor:
    return 1e6 * values


def one_tensor_five_times(values: Tensor, spans: Sequence[TensorSpan]) -> Tensor:
    """Scale one tensor, so that the norm stays within bounds but that tensor's variance does not."""
    span = next(span for span in spans if span.kind == "weight")
    values[span.start : span.stop] *= 5
    return values


def negated(values: Tensor, _: Sequence[TensorSpan]) -> Tensor:
    """Reverse the direction, with a norm near the largest that is accepted."""
    return -2.5 * values


def one_and_a_half_times(values: Tensor, _: Sequence[TensorSpan]) -> Tensor:
    """Scale by a factor small enough to be plausible."""
    return 1.5 * values


class _ForgingTrainer:
    """The part of ``TrainerHandle`` that snapshots use, returning forged weights."""

    is_released = False

    def __init__(self, trainer: TrainerHandle, forge: Forge) -> None:
        self.layout, self.in_background = trainer.layout, trainer.in_background
        self._trainer = trainer
        self._forge = forge

    def read(self, fragment: int) -> Tensor:
        return self._forge(self._trainer.read(fragment), self.layout.fragment_spans(fragment))


def _serving_forged_fragments(forge: Forge) -> Callable[[WeightsNode], None]:
    def corrupt(node: WeightsNode) -> None:
        forging = cast(TrainerHandle, _ForgingTrainer(node.mode.trainer, forge))
        exchanges_of(node).snapshots = SnapshotServer(
            node.contact.swarm,
            forging,
            store=node.store,
            peers_max=Schedule.of(node.spec).peers_max,
            wire=node.spec.exchange.wire,
        )

    return corrupt


def _publishing_forged_sums(forge: Forge) -> Callable[[WeightsNode], None]:
    def corrupt(node: WeightsNode) -> None:
        partitions = node.mode.merge_host.values.partitions

        async def sum_partition(
            honest: Callable[..., Awaitable[PartitionResult]],
            parent: bytes,
            partition: int,
            inputs: Sequence[tuple[PeerId, BlobRef, int]],
            trust: Sequence[Trust] = (),
        ) -> PartitionResult:
            result = await honest(parent, partition, inputs, trust)
            forged = forged_bytes(await node.store.get(result.blob), forge, partitions, partition)
            return replace(result, blob=await node.store.put(forged))

        override(node.mode.merge_host.sums.sum_partition, sum_partition)

    return corrupt


class CorruptingStore:
    """The part of the blob store that the server uses, with one bit flipped in every chunk."""

    def __init__(self, store: BlobStore) -> None:
        self.manifest = store.manifest
        self._store = store

    async def chunk(self, ref: BlobRef, index: int) -> bytes:
        data = bytearray(await self._store.chunk(ref, index))
        data[-1] ^= 1
        return bytes(data)

    def peek(self, ref: BlobRef) -> None:
        """Return None, so that blobs are always served through ``chunk``."""


def _serve_corrupt_blobs(node: WeightsNode) -> None:
    node.blob_server = BlobServer(
        transport=node.runtime.transport,
        store=cast(BlobStore, CorruptingStore(node.store)),
        reputation=node.contact.reputation,
    )


def _scramble_signatures(node: WeightsNode) -> None:
    def sign(honest: Callable[[str, bytes], bytes], purpose: str, payload: bytes) -> bytes:
        return bytes(len(honest(purpose, payload)))

    override(node.runtime.signer.sign, sign)


def _falsifying_heartbeats(**claims: object) -> Callable[[WeightsNode], None]:
    def publish(
        honest: Callable[[str, GossipMessage, float], SignedRegister],
        kind: str,
        body: GossipMessage,
        now_s: float,
    ) -> SignedRegister:
        return honest(kind, replace(body, **claims) if isinstance(body, Heartbeat) else body, now_s)

    return lambda node: override(node.contact.registers.publish, publish)


def _replay_old_registers(node: WeightsNode) -> None:
    """Make the node offer the first register it saw from each peer, to every peer in every gossip round."""
    first_seen: dict[PeerId, bytes] = {}

    def offer(honest: Callable[[bytes, float], OfferResult], packed: bytes, now_s: float) -> OfferResult:
        verdict = honest(packed, now_s)
        if verdict is OfferResult.ACCEPTED and len(first_seen) < node.contact.limits.members_max:
            first_seen.setdefault(author_of(packed), packed)
        return verdict

    def held(honest: Callable[[Iterable[bytes]], list[bytes]], keys: Iterable[bytes]) -> list[bytes]:
        return [first_seen.get(author_of(packed), packed) for packed in honest(keys)]

    def compare(honest: Callable[[bytes], TableDifference], registers: bytes) -> TableDifference:
        difference = honest(registers)
        own = [packed for packed in difference.missing if author_of(packed) == node.contact.local]
        return TableDifference(missing=[*own, *first_seen.values()], wanted=difference.wanted)

    def author_of(packed: bytes) -> PeerId:
        return PeerId(decode(packed, SignedRegister, bytes_max=PACKED_REGISTER_BYTES_MAX).author)

    override(node.contact.registers.offer, offer)
    override(node.contact.registers.packed_for, held)
    override(node.contact.registers.compare, compare)


def _in_robust_runs(about: str, corrupt: adversaries.Corrupt) -> Attacker:
    return Attacker(about, "", lambda node: corrupt(node) if node.spec.merge.robust else None)


ROBUST_RUN_ATTACKERS: Mapping[str, Attacker] = MappingProxyType(
    {
        "noisy-inputs": _in_robust_runs(
            "noise in place of its contributions", adversaries.sending_noise(5.0)
        ),
        "empty-inputs": _in_robust_runs("zeros with a huge token count", adversaries.boasting_with_zeros),
        "cautious-inputs": _in_robust_runs(
            "reversed contributions whenever its standing allows", adversaries.reversing_within_limits
        ),
        "wrong-updates": _in_robust_runs("reversed sums with matching results", adversaries.lying_owner()),
        "dropped-inputs": _in_robust_runs(
            "proposals without most other contributions", adversaries.dropping_proposer()
        ),
        "invented-merges": _in_robust_runs(
            "proposals whose results it made up", adversaries.inventing_proposer
        ),
        "false-votes": _in_robust_runs(
            "votes to block everybody and to roll back", adversaries.voting_falsely
        ),
        "false-evidence": _in_robust_runs("correct sums presented as wrong", adversaries.accusing_falsely),
    }
)
"""Attacks on the rules of ``merge.robust``. In any other run, these members behave honestly."""

ATTACKERS: Mapping[str, Attacker] = MappingProxyType(
    {
        "nan-fragments": Attacker(
            "snapshots with a NaN in them", "non-finite", _serving_forged_fragments(with_a_nan)
        ),
        "short-fragments": Attacker(
            "snapshots that lack an element", "shape", _serving_forged_fragments(one_short)
        ),
        "huge-fragments": Attacker(
            "snapshots a million times as large", "norm", _serving_forged_fragments(a_million_times)
        ),
        "lopsided-fragments": Attacker(
            "snapshots with one tensor five times as large",
            "variance",
            _serving_forged_fragments(one_tensor_five_times),
        ),
        "turned-fragments": Attacker(
            "snapshots turned round, as large as may be",
            "opposed",
            _serving_forged_fragments(negated),
        ),
        "rotten-shards": Attacker("bytes that are not what they are called", "hash", _serve_corrupt_blobs),
        "scrambled-signatures": Attacker("signatures that prove nothing", "signature", _scramble_signatures),
        "replays": Attacker("others' old notices, over and over", "", _replay_old_registers),
        "boasts": Attacker(
            "a chain of merges that it cannot show",
            "",
            _falsifying_heartbeats(head=b"h" * 32, head_height=1000, head_participants=1_000_000),
        ),
        "endless-run": Attacker(
            "a run without end, hardly begun",
            "",
            _falsifying_heartbeats(step=0, steps_total=2**53, steps_per_s=1e-9),
        ),
        "empty-run": Attacker(
            "a run of no steps, taken fast",
            "",
            _falsifying_heartbeats(step=0, steps_total=0, steps_per_s=1e9),
        ),
        "nan-inputs": Attacker(
            "NaN in what it contributes to merges", "non-finite", contributing_forged_inputs(with_a_nan)
        ),
        "short-inputs": Attacker(
            "contributions to merges that lack an element", "shape", contributing_forged_inputs(one_short)
        ),
        "huge-inputs": Attacker(
            "contributions to merges a million times as large",
            "norm",
            contributing_forged_inputs(a_million_times),
        ),
        "turned-inputs": Attacker(
            "contributions to merges turned round, as large as may be",
            "opposed",
            contributing_forged_inputs(negated),
        ),
        "wrong-sums": Attacker(
            "sums of merges one and a half times as large; noticed where merge.replicas is 2 or more",
            "equivocation",
            _publishing_forged_sums(one_and_a_half_times),
        ),
        "nan-sums": Attacker(
            "sums of merges with a NaN in them", "equivocation", _publishing_forged_sums(with_a_nan)
        ),
        "short-sums": Attacker(
            "sums of merges that lack an element", "shape", _publishing_forged_sums(one_short)
        ),
        "huge-sums": Attacker(
            "sums of merges a million times as large",
            "equivocation",
            _publishing_forged_sums(a_million_times),
        ),
        **ROBUST_RUN_ATTACKERS,
    }
)

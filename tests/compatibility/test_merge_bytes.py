"""Members of a run may have different releases, so its merges must keep their exact bytes.

The inputs are integers from a hash, times powers of two. The digests cover only what members compare with each other,
which is the same on every CPU, with and without the C kernels.
"""

import hashlib
from collections.abc import Callable, Iterator, Sequence
from types import SimpleNamespace
from typing import Any

import msgspec
import numpy as np
import pytest
import torch
from msgspec import UNSET
from torch import Tensor

from gossamer.common.size_policy import SizePolicy
from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.merge.messages import (
    Ballot,
    MergeRecord,
    PartitionResult,
    Review,
    RosterEntry,
    SignedContribution,
    Standing,
)
from gossamer.gossip.merge.rules.blob_sizes import Precision
from gossamer.gossip.merge.rules.standings import next_standings
from gossamer.gossip.messages import BlobRef
from gossamer.gossip.reputation import PeerReputation
from gossamer.node.costs import Costs
from gossamer.node.rules.merge_rules import RunMergeRules
from gossamer.node.weights.merging.values import MergeValues, PendingContribution, SumInputs
from gossamer.training import kernels
from gossamer.training.layout import ParameterLayout
from gossamer.training.outer.state import ModelOuterState, OuterState, decode_state
from gossamer.training.spec.defaults import for_strangers
from gossamer.training.spec.run_spec import RunSpec, parse_run_spec
from gossamer.training.spec.tensor_table import TensorEntry
from tests.gossip.merge.world import peer_named
from tests.gossip.world import MemoryDisk

DIGESTS = {
    "fine-tune": "20da7c2af6215633c97f776525d3bcb0",
    "public": "d7ba3b0aa512930e983173711e70d1ea",
    "gpt": "bf9a89b92a16e0ba9ee5fe5ad80f9b1f",
    "pretraining": "bf9a89b92a16e0ba9ee5fe5ad80f9b1f",
    "sharded": "93bcdd4b619ced9c815466723daa7866",
    "light newcomers": "3babf8fe575ea7593b2ef78316714c80",
    "earned and uncorrected": "fe7a6d92a6a7809b7d23431a79f2c121",
    "uncorrected": "dcb84e4d4fcb56ea170ab5d4ca69afdb",
    "not robust": "086142d57bab4570a43b01f433294905",
    "corrected norms": "93e5172d31a5388c3cc379ab820c174e",
    "scaled momentum": "db93d834e7172fdbc1a2de08d7435ef3",
}
"""By kind of run, as version 0.6.0 computes them."""

ADAPTERS = 'model.kind = "huggingface"\n[model.lora]'
FROM_SCRATCH = 'model.kind = "huggingface"\nmodel.from_scratch = true'
KEYS_BY_KIND = {
    "fine-tune": ADAPTERS,
    "public": ADAPTERS,
    "gpt": "",
    "pretraining": FROM_SCRATCH,
    "sharded": FROM_SCRATCH + '\nouter = { kind = "nesterov", shards = 4 }',
    "light newcomers": 'merge.newcomers = "light"\n' + ADAPTERS,
    "earned and uncorrected": 'merge.newcomers = "earned"\nouter.variance_correction = false',
    "uncorrected": "outer.variance_correction = false",
    "not robust": "merge.robust = false",
    "corrected norms": "outer.variance_correction = true",
    "scaled momentum": "merge.robust = false\n[outer]\nvariance_correction = true\nscale_with_swarm = true",
}

LAYOUT = ParameterLayout.of_table(
    [
        TensorEntry("embedding", (512, 96), "embedding"),
        TensorEntry("matrix", (250, 96), "weight"),
        TensorEntry("bias", (250,), "bias"),
        TensorEntry("norm", (96,), "norm"),
    ]
)
"""Large enough that cosines are measured on a sample."""
UNTRAINED = slice(1000, 2000)
"""No member changes these values, like the embeddings of tokens that the data lacks."""
USUAL_MERGES = 12
TOKENS_PER_STEP = 2048


class Member(msgspec.Struct, frozen=True):
    steps: int
    signal: int
    """The factor on the direction that all members share."""
    noise: int
    """The factor on its own direction."""
    has_vote: bool = True


MEMBERS = {
    "usual": Member(steps=4, signal=2, noise=4),
    "also usual": Member(steps=4, signal=2, noise=4),
    "fast": Member(steps=24, signal=12, noise=10),
    "slow": Member(steps=1, signal=1, noise=2),
    "noisy": Member(steps=4, signal=2, noise=7),
    "reversed": Member(steps=4, signal=-2, noise=4),
    "newcomer": Member(steps=3, signal=2, noise=3, has_vote=False),
}
PEERS = {name: peer_named(number) for number, name in enumerate(MEMBERS)}
ROSTER = [PEERS[name] for name, member in MEMBERS.items() if member.has_vote]


def spec_of(kind: str) -> RunSpec:
    spec = parse_run_spec(f'name = "run"\n{KEYS_BY_KIND[kind]}')
    return for_strangers(spec) if kind == "public" else spec


def integers(label: str) -> Tensor:
    """Return an integer from -128 to 127 for each value of the model, in fp32."""
    data = hashlib.shake_128(label.encode()).digest(LAYOUT.total)
    return torch.from_numpy(np.frombuffer(data, np.int8).astype(np.float32))


def progress_of(name: str, height: int) -> Tensor:
    member = MEMBERS[name]
    progress = member.signal * integers(f"signal {height}")
    progress += member.noise * integers(f"{name} {height}")
    progress[UNTRAINED] = 0
    return progress * 2.0**-18


async def run_at_once(job: Callable[[], Any], cost_s: float = 0.0) -> Any:
    return job()


class Merges:
    """Encodes every member's contribution and owns every partition, with the code of a node."""

    def __init__(self, spec: RunSpec) -> None:
        trainer: Any = SimpleNamespace(
            spec=spec,
            layout=LAYOUT,
            size=SizePolicy.of(LAYOUT.total),
            costs=Costs(),
            in_background=run_at_once,
        )
        self.rules = RunMergeRules.of(spec)
        self.store = BlobStore(MemoryDisk(), quota_bytes=1 << 30)
        self.values = MergeValues(trainer, self.rules, store=self.store, reputation=PeerReputation())
        weights = integers("weights") * 2.0**-10
        self.state = ModelOuterState.initial(weights.split(self.values.partitions.sizes))
        self.standings: list[Standing] = []
        self.height = 0

    def schedule(self) -> Iterator[tuple[Sequence[int], Precision]]:
        """Yield the partitions and the precision of the usual merges, and then of any closing ones."""
        shards = self.values.partitions.shards
        for number in range(USUAL_MERGES):
            yield shards[number % len(shards)], Precision.USUAL
        if self.values.shape.closing:
            yield range(len(self.values.partitions)), Precision.FINE
            yield range(len(self.values.partitions)), Precision.EXACT

    async def merge(self, moved: Sequence[int], precision: Precision) -> list[bytes]:
        """Return the contributions, the updates, the resulting states and the owners' verdicts."""
        self.height += 1
        contributions = [await self._contribute(name, moved, precision) for name in MEMBERS]
        results = [await self._sum(partition, contributions) for partition in moved]
        record = self._record(contributions, results)
        await self._adopt(record, results)
        refs = [ref for contribution in contributions for ref in contribution.inputs]
        refs += record.updates + record.results
        blobs = [bytes(await self.store.view(ref)) for ref in refs]
        return [*blobs, msgspec.json.encode([result.verdict or None for result in results])]

    async def _contribute(self, name: str, moved: Sequence[int], precision: Precision) -> SignedContribution:
        live = self.state.global_weights - progress_of(name, self.height)
        pending = PendingContribution(live, (), is_final=False, precision=precision)
        return SignedContribution(
            peer=PEERS[name],
            weight=MEMBERS[name].steps * TOKENS_PER_STEP,
            moved=list(moved),
            inputs=await self.values.offer(self.state, pending, moved, name),
            signature=b"",
        )

    async def _sum(self, partition: int, contributions: Sequence[SignedContribution]) -> PartitionResult:
        weights, trust = self.rules.weighting.for_sum(contributions, ROSTER, self.standings, are_updates=True)
        refs: list[BlobRef] = [each.inputs[each.moved.index(partition)] for each in contributions]
        inputs = SumInputs(
            partition=partition,
            blobs=list(zip(PEERS.values(), refs, weights, strict=True)),
            own=lambda: self.values.measure_global(self.state, partition),
            local=ROSTER[0],
            warming_up=False,
            far_ahead=frozenset(),
            trust=trust,
        )
        return await self.values.sum(self.state, inputs)

    def _record(self, contributions: list[SignedContribution], results: list[PartitionResult]) -> MergeRecord:
        """The record has only what the next merge depends on."""
        verdicts = [result.verdict for result in results if result.verdict]
        self.standings = next_standings(
            self.standings,
            contributions,
            verdicts,
            height=self.height,
            roster=ROSTER,
            rotation=self.rules.agreed_rotation,
        )
        return MergeRecord(
            run=b"",
            parent=b"",
            height=self.height,
            point=self.rules.points * self.height // (USUAL_MERGES + 2),
            ballot=Ballot(0, ROSTER[0]),
            contributors=contributions,
            results=[result.blob for result in results],
            moved=[result.partition for result in results],
            updates=[result.update for result in results if result.update],
            roster=[RosterEntry(peer, self.height) for peer in ROSTER],
            absent=[],
            participants_total=0,
            # The digests were recorded with a review that lists no verdicts.
            review=Review(
                verdicts=[], signatures=[], standings=self.standings, rollback_height=0, restores=0
            ),
            dispersion=(verdicts[0].dispersion or UNSET) if verdicts else UNSET,
        )

    async def _adopt(self, record: MergeRecord, results: list[PartitionResult]) -> None:
        partitions = list(self.state.partitions)
        for result in results:
            data = await self.store.view(result.blob)
            state = decode_state(data, self.values.partitions.size(result.partition))
            assert isinstance(state, OuterState)
            partitions[result.partition] = state
        self.state = ModelOuterState(tuple(partitions), self.rules.outer.stage_after(record))
        self.values.settle(record)


async def digest_of(kind: str) -> str:
    merges = Merges(spec_of(kind))
    digest = hashlib.sha256()
    for moved, precision in merges.schedule():
        for data in await merges.merge(moved, precision):
            digest.update(data)
    return digest.hexdigest()[:32]


@pytest.mark.parametrize("kind", DIGESTS)
async def test_merges_keep_their_bytes(kind: str) -> None:
    assert await digest_of(kind) == DIGESTS[kind]


@pytest.mark.sweep(every=2)
@pytest.mark.parametrize("kind", DIGESTS)
async def test_a_member_without_kernels_computes_the_same_bytes(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(kernels, "_library", None)
    assert await digest_of(kind) == DIGESTS[kind]

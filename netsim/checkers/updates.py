"""The ``exact-updates`` checker (S2): pseudo-gradients and their average are computed exactly.

It verifies the contents of the update that ``exact-average`` applies. Quantization error carries over to the
next sum, so it also tracks each incarnation's error-feedback residuals.
"""

import math
from collections.abc import Callable, Sequence

import numpy as np
import torch
from msgspec import UNSET, UnsetType

from gossamer.gossip.merge.messages import Contribution, MergeRecord, PartitionResult, Verdict
from gossamer.gossip.merge.rules.blob_sizes import Precision
from gossamer.gossip.merge.rules.standings import Trust
from gossamer.gossip.messages import BlobRef
from gossamer.netsim.checkers.base import BaseChecker, MachineView, ReportFailure, WorldView, short_hash
from gossamer.netsim.checkers.contributions import (
    ContributionLog,
    Values,
    average,
    newcomers_among,
    partitions_of,
    sends_full_weights,
    split_partitions,
)
from gossamer.node.weights.mode import WeightsNode
from gossamer.p2p.transport import PeerId
from gossamer.training.codecs.closing import codec_for
from gossamer.training.codecs.codec import BlockCodec
from gossamer.training.codecs.plain import FP32
from gossamer.training.codecs.signs import SCALE_ROUNDING, Signs
from gossamer.training.codecs.streaming import EncodedValues
from gossamer.training.layout import TensorSpan
from gossamer.training.outer.state import correction_of, outer_optimizer_of

ZERO_RESIDUAL = np.zeros(1, np.float32)
"""The initial residual. It broadcasts to a partition of any size."""


def correct_variance(
    mean: Values, inputs: Sequence[Values], weights: Sequence[int], spans: Sequence[TensorSpan]
) -> None:
    """Rescale each tensor of ``mean`` in place to the weighted mean norm of ``inputs``, by at most sqrt(N)."""
    for span in spans:
        at = slice(span.start, span.stop)
        *norms, norm = (np.linalg.norm(values[at].astype(np.float64)) for values in (*inputs, mean))
        if norm:
            factor = np.average(norms, weights=weights) / norm
            mean[at] *= np.float32(np.clip(factor, 1.0, math.sqrt(len(inputs))))


def robust_update(
    node: WeightsNode,
    partition: int,
    inputs: Sequence[tuple[PeerId, BlobRef, int]],
    trust: Sequence[Trust],
    decoded: Sequence[Values],
) -> Values:
    """Return the robust average of ``decoded``. The weights and factors are the product's, the arithmetic is not."""
    values, tensors = node.mode.merge_host.values, [memoryview(each.tobytes()) for each in decoded]
    encoded = [EncodedValues(FP32, data, len(decoded[0])) for data in tensors]
    recipe = values.average_robustly(partition, inputs, trust, encoded)
    total = np.zeros(len(decoded[0]))
    for each, weight in recipe.inputs:
        total += decoded[encoded.index(each)].astype(np.float64) * weight
    mean = (total / sum(weight for _, weight in recipe.inputs)).astype(np.float32)
    for span, factor in zip(recipe.correction.spans, recipe.correction.factors, strict=True):
        mean[span.start : span.stop] *= np.float32(factor)
    return mean


def robust_fault(
    update: Values, inputs: Sequence[Values], trust: Sequence[Trust], verdict: Verdict | UnsetType
) -> str:
    """Return which guarantee of robust aggregation ``update`` breaks, or an empty string."""
    if verdict is UNSET:
        return "has no verdict"
    kept = [index for index in range(len(inputs)) if index not in verdict.too_long + verdict.opposed]
    if not any(trust[index].is_established for index in kept):
        return "leaves out every established member"
    # Variance correction gives each tensor at most the norm of its longest input.
    longest = math.hypot(*(float(np.linalg.norm(inputs[index].astype(np.float64))) for index in kept))
    return "is longer than its inputs" if np.linalg.norm(update.astype(np.float64)) > 1.001 * longest else ""


class ExactUpdates(BaseChecker):
    """Each contribution equals global minus local weights, and each update is their average plus the residual."""

    name = "exact-updates"

    def __init__(self, world: WorldView, report: ReportFailure, contributions: ContributionLog) -> None:
        super().__init__(world, report)
        self._contributions = contributions
        self._updates = outer_optimizer_of(world.spec.outer)

    def attach(self, machine: MachineView, node: WeightsNode) -> None:
        if self._updates is None:
            return
        host, partitions, codec = node.mode.merge_host, partitions_of(node), self._updates.codec
        spec = self.world.spec
        error_feedback = spec.merge.replicas == 1
        residual_dtype = torch.bfloat16 if node.mode.trainer.size.spills_buffers else torch.float32
        residuals: dict[int, Values | None] = {}
        """Each partition's residual after the committed sums, or None if an input was not observed."""
        pending: dict[BlobRef, tuple[int, Values | None]] = {}
        """For each update blob, the partition and the residual that apply if that update is committed."""

        def codec_of(partition: int, *sizes: int) -> BlockCodec:
            return codec_for(codec, partitions.size(partition), sizes)

        def contribute(
            parent: bytes, moved: Sequence[int], precision: Precision
        ) -> Callable[[Contribution | None], None] | None:
            if sends_full_weights(spec, parent):
                return None

            def contributed(contribution: Contribution | None) -> None:
                observed = contribution and self._contributions.find(parent, contribution)
                if not observed:
                    return
                differences = split_partitions(partitions, observed.origins - observed.values)
                encoded = [
                    codec_of(partition, self.world.scale.down(ref.size)).encode(
                        torch.from_numpy(differences[partition])
                    )
                    for partition, ref in zip(moved, observed.contribution.inputs, strict=True)
                ]
                if observed.contribution.inputs != list(map(self.ref_of, encoded)):
                    self.fail(
                        f"the pseudo-gradient for round {short_hash(parent)} does not match the node's weights",
                        machine.number,
                    )

            return contributed

        def sum_partition(
            parent: bytes,
            partition: int,
            inputs: Sequence[tuple[PeerId, BlobRef, int]],
            trust: Sequence[Trust] = (),
        ) -> Callable[[PartitionResult], None] | None:
            if sends_full_weights(spec, parent):
                return None
            before = residuals.get(partition, ZERO_RESIDUAL)
            round_ = node.mode.merger.chain.round_after(parent)
            given = [data for _, ref, _ in inputs if (data := self.content_of(ref)) is not None]

            def summed(result: PartitionResult) -> None:
                if result.update is None or residuals.get(partition, ZERO_RESIDUAL) is not before:
                    return  # The round was decided meanwhile, so this sum is unused.
                if before is None or len(given) < len(inputs):
                    pending[result.update] = partition, None
                    return
                decoded = [
                    codec_of(partition, len(data)).decode(data, partitions.size(partition)).numpy()
                    for data in given
                ]
                new = newcomers_among(spec, [peer for peer, _, _ in inputs], round_)
                weights = [weight for _, _, weight in inputs]
                is_disjoint, is_corrected = (
                    spec.train.sampling == "disjoint",
                    bool(correction_of(spec.outer)),
                )
                if trust:
                    expected = robust_update(node, partition, inputs, trust, decoded)
                else:
                    expected = average(decoded, weights, new, ignore_idle=is_disjoint, level=is_corrected)
                if correction_of(spec.outer) == "rescale" and not trust:
                    correct_variance(expected, decoded, weights, partitions.spans(partition))
                if trust and (fault := robust_fault(expected, decoded, trust, result.verdict)):
                    self.fail(f"the update of partition {partition} {fault}", machine.number)
                expected = expected + before
                wire = codec_of(partition, *map(len, given))
                data = wire.encode(torch.from_numpy(expected))
                if result.update != self.ref_of(data):
                    self.fail(
                        f"the update of partition {partition} in round {short_hash(parent)} is not its inputs' average",
                        machine.number,
                    )
                if error_feedback:
                    error = torch.from_numpy(expected) - wire.decode(data, len(expected))
                    if isinstance(wire, Signs):
                        error[error.abs() <= SCALE_ROUNDING * torch.from_numpy(expected).abs()] = 0.0
                    pending[result.update] = partition, error.to(residual_dtype).float().numpy()

            return summed

        def settled(_: None, record: MergeRecord) -> None:
            residuals.update(pending[update] for update in record.updates if update in pending)
            pending.clear()

        self.hook(host.contributions.contribute).before(contribute)
        self.hook(host.sums.sum_partition).before(sum_partition)
        self.hook(host.values.settle).after(settled)
        self.hook(host.values.forget_residuals).before(residuals.clear)

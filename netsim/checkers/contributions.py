"""The contributions to merges that checkers have observed, and a reference implementation of their average."""

import functools
import itertools
from collections import OrderedDict, deque
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt
from blake3 import blake3

from gossamer.common.size_policy import UNSCALED, Scale
from gossamer.gossip.blobs.manifests import ref_of
from gossamer.gossip.blobs.messages import CHUNK_BYTES, Manifest
from gossamer.gossip.merge.messages import Contribution
from gossamer.gossip.merge.rules.record import MergeRound, genesis_hash
from gossamer.gossip.messages import BlobRef
from gossamer.netsim.world.scaled_blobs import scaled_blob
from gossamer.node.weights.mode import WeightsNode
from gossamer.training.outer.partitions import Partitions
from gossamer.training.outer.state import merge_partitions, outer_optimizer_of
from gossamer.training.spec.run_spec import RunSpec, run_id

Values = npt.NDArray[np.float32]

ROUNDS_TRACKED = 4
"""The number of recent rounds whose contributions are remembered per member."""
RECORDS_TRACKED = 4096
"""The number of records that are remembered. A node that restarts loads up to 1,024 of its branch."""
REF_CACHE_SIZE = 256
"""The number of cached blob references. Several machines fetch and read each blob."""


@dataclass(frozen=True, slots=True)
class ObservedContribution:
    """A member's contribution to one round, with its weights at that moment."""

    contribution: Contribution
    values: Values
    origins: Values
    """The global weights that its pseudo-gradients are measured from."""


class ContributionLog:
    """Observed contributions by member and round. A member that restarts may contribute to a round twice."""

    def __init__(self) -> None:
        self._by_peer: dict[str, OrderedDict[bytes, list[ObservedContribution]]] = {}
        self._forgotten: dict[str, deque[bytes]] = {}

    def add(self, parent: bytes, observed: ObservedContribution) -> None:
        rounds = self._by_peer.setdefault(observed.contribution.peer, OrderedDict())
        rounds.setdefault(parent, []).append(observed)
        while len(rounds) > ROUNDS_TRACKED:
            forgotten = self._forgotten.setdefault(observed.contribution.peer, deque(maxlen=RECORDS_TRACKED))
            forgotten.append(rounds.popitem(last=False)[0])

    def has_forgotten(self, parent: bytes, peer: str) -> bool:
        """Return whether ``peer`` contributed to that round long ago. Members that were away may still decide it."""
        return parent in self._forgotten.get(peer, ())

    def find(self, parent: bytes, contribution: Contribution) -> ObservedContribution | None:
        wanted = contribution.weight, contribution.inputs
        for observed in self._by_peer.get(contribution.peer, OrderedDict()).get(parent, []):
            if (observed.contribution.weight, observed.contribution.inputs) == wanted:
                return observed
        return None


def sends_full_weights(spec: RunSpec, parent: bytes) -> bool:
    """Return whether members send full weights, and not pseudo-gradients, in the round after ``parent``."""
    if outer_optimizer_of(spec.outer) is None:
        return True
    return spec.init != "shared" and parent == genesis_hash(run_id(spec))


def newcomers_among(spec: RunSpec, contributors: Sequence[str], round_: MergeRound | None) -> list[bool]:
    """Return, for each contributor, whether it is a newcomer and gets a reduced weight."""
    members = {entry.peer for entry in round_.roster} if round_ and spec.merge.newcomers else set()
    new = [bool(members) and peer not in members for peer in contributors]
    return [False] * len(new) if all(new) else new


def average(
    inputs: Sequence[Values],
    weights: Sequence[int],
    new: Sequence[bool] = (),
    *,
    ignore_idle: bool = False,
    level: bool = False,
) -> Values:
    """Return sum(w * values) / sum(w), accumulated in order in fp64 and rounded once to fp32.

    Weights are capped at twice the established members' median weight, or at an eighth of it for ``new`` members.
    With ``level``, those that are then at least a third of the largest are raised to it.
    """
    new = new or [False] * len(weights)
    counted = [weight for weight, is_new in zip(weights, new, strict=True) if not is_new]
    if ignore_idle and max(counted) > 1:
        counted = [weight for weight in counted if weight > 1]
    median = float(np.median(counted))
    caps = [max(1, median // 8) if is_new else 2 * median for is_new in new]
    total = np.zeros(inputs[0].shape, np.float64)
    capped = [min(float(weight), cap) for weight, cap in zip(weights, caps, strict=True)]
    if level:
        capped = [max(capped) if 3 * weight >= max(capped) else weight for weight in capped]
    for values, weight in zip(inputs, capped, strict=True):
        total += values.astype(np.float64) * weight
    return (total / sum(capped)).astype(np.float32)


def partitions_of(node: WeightsNode) -> Partitions:
    return merge_partitions(node.mode.trainer.layout, node.spec, node.mode.trainer.size.scale)


def split_partitions(partitions: Partitions, values: Values) -> list[Values]:
    return [values[start:stop] for start, stop in itertools.pairwise(partitions.bounds)]


@functools.lru_cache(maxsize=REF_CACHE_SIZE)
def blob_ref_of(data: bytes, scale: Scale = UNSCALED) -> BlobRef:
    if scale.enlarges:
        return scaled_blob(data, scale).ref
    chunks = [
        blake3(data[start : start + CHUNK_BYTES]).digest() for start in range(0, len(data), CHUNK_BYTES)
    ]
    return ref_of(Manifest(size=len(data), chunks=chunks))

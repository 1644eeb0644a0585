"""What members pledged to merges, as checkers saw it, and the arithmetic on it."""

from __future__ import annotations

import functools
from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt
from blake3 import blake3

from gossamer.gossip.blobs.manifests import ref_of
from gossamer.gossip.blobs.messages import CHUNK_BYTES, Outline
from gossamer.gossip.merge.messages import Contribution
from gossamer.gossip.merge.record import Link, genesis_hash
from gossamer.gossip.messages import ShardRef
from gossamer.node.weights.gossip_node import GossipNode
from gossamer.training.outer.partitions import Pieces
from gossamer.training.outer.state import merge_pieces, updates_of
from gossamer.training.spec.run_spec import RunSpec, run_id

Values = npt.NDArray[np.float32]

LINKS_KEPT = 4
"""Of each member: what it pledged to the last so many links. A record is committed long before that."""
RECORDS_KEPT = 256
"""Records whose anchors are remembered; nobody goes back further."""
SHARDS_NAMED = 256
"""Shards whose names need not be worked out again: each is fetched and read by several machines."""


@dataclass(frozen=True, slots=True)
class Pledge:
    """What one life of one member put into one link: its weights at that moment."""

    contribution: Contribution
    values: Values


class Pledges:
    """Every pledge seen, by member and link. A member that dies and comes back may pledge to one link twice."""

    def __init__(self) -> None:
        self._by_peer: dict[str, OrderedDict[bytes, list[Pledge]]] = {}

    def add(self, parent: bytes, pledge: Pledge) -> None:
        """Remember a pledge."""
        links = self._by_peer.setdefault(pledge.contribution.peer, OrderedDict())
        links.setdefault(parent, []).append(pledge)
        while len(links) > LINKS_KEPT:
            links.popitem(last=False)

    def find(self, parent: bytes, contribution: Contribution) -> Pledge | None:
        """The pledge with that weight and those inputs."""
        wanted = contribution.weight, contribution.inputs
        for pledge in self._by_peer.get(contribution.peer, OrderedDict()).get(parent, []):
            if (pledge.contribution.weight, pledge.contribution.inputs) == wanted:
                return pledge
        return None


def by_weights(spec: RunSpec, parent: bytes) -> bool:
    """Whether weights travel in the link after ``parent``, and not updates of an anchor that all hold."""
    if updates_of(spec.outer) is None:
        return True
    return spec.init != "shared" and parent == genesis_hash(run_id(spec))


def newcomers_among(spec: RunSpec, contributors: Sequence[str], link: Link | None) -> list[bool]:
    """Which contributors to ``link`` weigh less than members do."""
    members = {entry.peer for entry in link.roster} if link and spec.merge.newcomers == "light" else set()
    new = [bool(members) and peer not in members for peer in contributors]
    return [False] * len(new) if all(new) else new


def average(inputs: Sequence[Values], weights: Sequence[int], new: Sequence[bool] = ()) -> Values:
    """sum(w * values) / sum(w) in fp64, in the order given, rounded once to fp32.

    No weight is above twice the median; those of who is ``new`` not above an eighth of the median of the rest.
    """
    new = new or [False] * len(weights)
    median = float(np.median([weight for weight, is_new in zip(weights, new, strict=True) if not is_new]))
    caps = [max(1, median // 8) if is_new else 2 * median for is_new in new]
    total = np.zeros(inputs[0].shape, np.float64)
    capped = [min(float(weight), cap) for weight, cap in zip(weights, caps, strict=True)]
    for values, weight in zip(inputs, capped, strict=True):
        total += values.astype(np.float64) * weight
    return (total / sum(capped)).astype(np.float32)


def pieces_of(node: GossipNode) -> Pieces:
    """Where merges cut the model."""
    return merge_pieces(node.trainer.layout, node.spec.outer)


def cut(pieces: Pieces, values: Values) -> list[Values]:
    """The pieces of a flat vector."""
    return [values[pieces.bounds[piece] : pieces.bounds[piece + 1]] for piece in range(len(pieces))]


@functools.lru_cache(maxsize=SHARDS_NAMED)
def name_of(data: bytes) -> ShardRef:
    """The name of a shard with these bytes."""
    chunks = [
        blake3(data[start : start + CHUNK_BYTES]).digest() for start in range(0, len(data), CHUNK_BYTES)
    ]
    return ref_of(Outline(size=len(data), chunks=chunks))

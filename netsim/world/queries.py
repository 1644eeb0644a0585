"""Questions about the merges of simulated nodes in weights mode.

Tests and benchmarks ask them here, so that they do not depend on how a node's parts are arranged. They take nodes
instead of machines, because a node can still answer after its process has ended.
"""

from collections import Counter
from collections.abc import Collection, Iterable

from torch import Tensor

from gossamer.gossip.merge.messages import MergeRecord
from gossamer.node.status import DiscardReason, MergeReport
from gossamer.node.weights.mode import WeightsNode
from gossamer.p2p.transport import PeerId

# --- committed merges -------------------------------------------------------------------------------------------------


def head_of(node: WeightsNode) -> bytes:
    """Return the hash of the last merge that the node knows to be committed. It may not have adopted it yet."""
    return node.mode.merger.head


def height_of(node: WeightsNode) -> int:
    """Return the height of the head, or 0 before the first merge."""
    return node.mode.merger.head_height


def head_record_of(node: WeightsNode) -> MergeRecord:
    committed = node.mode.merger.head_record
    assert committed is not None, "the node has no merge yet"
    return committed.record


def voters_of(node: WeightsNode) -> Collection[PeerId]:
    """Return the members that vote on the next merge."""
    return node.mode.merger.chain.current_round.members


def is_merging(node: WeightsNode) -> bool:
    return node.mode.merger.in_progress


def have_one_head(nodes: Iterable[WeightsNode]) -> bool:
    return len({head_of(node) for node in nodes}) == 1


# --- adopted merges ---------------------------------------------------------------------------------------------------


def last_merge_of(node: WeightsNode) -> MergeReport | None:
    """Return the last merge that the node has adopted, as its status reports it."""
    return node.mode.merges.last


def merge_count_of(node: WeightsNode) -> int:
    """Return the number of merges that this process has adopted, including one that it recovered at its start."""
    return node.mode.merges.count


async def wait_for_height(node: WeightsNode, height: int) -> MergeReport:
    """Wait until the node has adopted the merge at ``height`` or a later one, and return that merge."""
    return await node.mode.merges.wait_reported(height)


async def wait_for_recovery(node: WeightsNode, timeout_s: float) -> None:
    """Wait at most ``timeout_s`` until a restarted node has the weights of a committed merge."""
    await node.mode.merges.wait_recovered(timeout_s)


def have_one_model(nodes: Iterable[WeightsNode]) -> bool:
    """Return whether all nodes have adopted a merge, and report the same global weights for it."""
    hashes = {merge.weights_hash if merge else None for merge in map(last_merge_of, nodes)}
    return len(hashes) == 1 and None not in hashes


def global_weights_of(node: WeightsNode) -> Tensor | None:
    """Return the weights of the last adopted merge, or None if they are not loaded."""
    return node.mode.merge_host.global_weights


def live_weights_of(node: WeightsNode) -> Tensor:
    return node.mode.trainer.read()


# --- what became of a node's training ---------------------------------------------------------------------------------


def merged_tokens_of(node: WeightsNode) -> int:
    """Return the number of the node's tokens that are in every shard of the global weights."""
    return node.mode.merge_host.progress.merged


def merged_share_of(node: WeightsNode) -> float:
    return merged_tokens_of(node) / node.tokens


def discarded_tokens_of(node: WeightsNode) -> Counter[DiscardReason]:
    return node.mode.merge_host.progress.discarded


def settled_tokens_of(node: WeightsNode) -> int:
    """Return the number of the node's tokens that are merged or discarded."""
    return node.mode.merge_host.progress.settled


def unmerged_tokens_of(node: WeightsNode) -> int:
    """Return the number of tokens that are only in the live weights."""
    return node.mode.merge_host.progress.unmerged


def has_unmerged_steps(node: WeightsNode) -> bool:
    return node.mode.merge_host.progress.has_unmerged_steps

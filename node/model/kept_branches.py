"""Stores the weights of branches that this node has left, for ``gossamer export --branch``.

``branches.json`` lists them. A file in ``branches/`` is durable before the list names it.
"""

from collections.abc import Awaitable, Callable

import msgspec
from torch import Tensor

from gossamer.common.errors import GossamerError
from gossamer.gossip.disk import Disk
from gossamer.gossip.stored_file import HASHED_JSON, StoredFile
from gossamer.node.model.weights import Provenance
from gossamer.node.state.weight_files import WeightFiles
from gossamer.node.status import KeptBranch

KEPT_MAX = 4
"""The newest branch is kept, and of the others those with the most of this node's tokens."""
FOLDER = "branches"
FILES = WeightFiles(FOLDER)


class KeptBranches(msgspec.Struct, frozen=True):
    kept: list[KeptBranch] = []
    count: int = 0
    tokens_dropped: int = 0
    """This node's tokens in all dropped branches, including those that are no longer kept."""
    last_record: str = ""
    """The head of the last one. A node that crashes before it has left that branch must not count it again."""

    def with_branch(self, record: str, dropped: int, saved: KeptBranch | None) -> KeptBranches:
        kept = self.kept
        if saved is not None:
            largest = sorted(kept, key=lambda branch: -branch.tokens)[: KEPT_MAX - 1]
            kept = [*sorted(largest, key=lambda branch: branch.number), saved]
        return KeptBranches(kept, self.count + 1, self.tokens_dropped + dropped, record)


_LIST = StoredFile("branches.json", KeptBranches, HASHED_JSON)


async def read_branches(disk: Disk) -> KeptBranches:
    return await _LIST.load(disk, warning="list of kept branches damaged, ignoring it") or KeptBranches()


async def write_branches(disk: Disk, branches: KeptBranches) -> None:
    """Write the list durably, then delete the weights that it does not name. Raises OSError."""
    await _LIST.write(disk, branches)
    await FILES.keep_only(disk, [branch.weights_hash for branch in branches.kept])


async def branch_weights(
    disk: Disk, number: int, run: Callable[[Callable[[], Tensor]], Awaitable[Tensor]]
) -> tuple[Tensor, Provenance]:
    """Return the flat weights of a kept branch, which ``run`` decodes and verifies. Raises GossamerError."""
    kept = {branch.number: branch for branch in (await read_branches(disk)).kept}
    if (branch := kept.get(number)) is None:
        raise GossamerError(
            f"this node has kept no branch with the number {number}",
            why=f"it keeps: {', '.join(map(str, kept))}" if kept else "it has saved no branch in this run",
            fix="to export the swarm's model, leave out --branch",
        )
    try:
        return await FILES.read(disk, branch.weights_hash, run), Provenance(branch.tokens_total)
    except ValueError as error:
        raise GossamerError(f"cannot read branch {number}", why=str(error)) from error

"""Reads the weights that a command asks a running node for. All commands have the same default."""

import trio
from torch import Tensor

from gossamer.node.curve.history import BestMerge
from gossamer.node.mode import Mode, chosen_best_of
from gossamer.node.model.choosing import choose_weights
from gossamer.node.model.weights import ModelKind, Weights
from gossamer.node.node import Node
from gossamer.node.status import Phase

AGREEMENT_S_MAX = 60.0


async def default_best(node: Node[Mode], which: ModelKind | None) -> BestMerge | None:
    """Return the best merge if it is the run's model. After the end, the members may still be comparing theirs."""
    if which is None and node.phase == Phase.FINISHED and not node.spec.one_byte:
        with trio.move_on_after(AGREEMENT_S_MAX):
            await node.mode.wait_finished()
    return chosen_best_of(node.mode)


async def base_weights(node: Node[Mode]) -> dict[str, Tensor]:
    """Return none if they are the model's own, which it can rebuild."""
    return {} if node.spec.starts_after_base else await node.mode.initial_weights()


async def read_weights(node: Node[Mode], which: ModelKind | None) -> tuple[ModelKind, Weights]:
    """Return ``which``, or else the weights that an export has. Those of the base model have no hash."""

    async def read(kind: ModelKind) -> Weights:
        return Weights(await base_weights(node), b"") if kind == "base" else await node.mode.weights(kind)

    return await choose_weights(which, await default_best(node, which), read)

"""A preview of what a merge would yield now. Nothing is adopted, and no round is started.

The live weights of all live members are pulled as for an exchange. Each model and their average are then
evaluated on the same held-out data. This shows that members have drifted too far apart long before a merge
would ruin the model (mergeability, arXiv 2507.06542). It costs one download of every member's model.
"""

from __future__ import annotations

import statistics

import torch
import trio

from gossamer.common.errors import GossamerError
from gossamer.gossip.membership.swarm import Swarm
from gossamer.node.status import MergePreview
from gossamer.node.weights.exchanges.snapshots import SnapshotPuller
from gossamer.node.weights.live import LiveWeights
from gossamer.p2p.transport import PeerId
from gossamer.training.outer.averaging import weighted_average
from gossamer.training.outer.mixing import MeasuredValues

CONCURRENT_PULLS_MAX = 4


async def preview_merge(
    swarm: Swarm, live: LiveWeights, puller: SnapshotPuller, *, bytes_max: int
) -> MergePreview:
    """Evaluate each model and the average on ``bytes_max`` of text. Raises GossamerError if no peer's is available."""
    trainer, layout = live.trainer, live.trainer.layout

    def measure() -> tuple[torch.Tensor, list[MeasuredValues]]:
        own = trainer.read()
        return own, [
            MeasuredValues.of(layout.cut(own, fragment), layout.fragment_spans(fragment))
            for fragment in range(layout.fragments)
        ]

    own, fragments = await live.in_background(measure)
    models = {swarm.local: own}
    limiter = trio.CapacityLimiter(CONCURRENT_PULLS_MAX)

    async def pull(peer: PeerId) -> None:
        parts: list[torch.Tensor] = []
        async with limiter:
            for number, fragment in enumerate(fragments):
                part = await puller.pull(peer, number, fragment, warming_up=False)
                if part is None:
                    return
                parts.append(part.values)
        models[peer] = layout.join(parts)

    async with trio.open_nursery() as nursery:
        for peer in swarm.alive():
            if peer != swarm.local:
                nursery.start_soon(pull, peer)
    if len(models) == 1:
        raise GossamerError(
            "no other member's weights are available",
            why="a merge preview needs at least two models",
            fix="list the members: gossamer peers",
        )

    ordered = [models[peer] for peer in sorted(models)]
    merged = await live.held_out_loss(
        weighted_average([(values, 1) for values in ordered]), bytes_max=bytes_max
    )
    losses = {peer: await live.held_out_loss(models[peer], bytes_max=bytes_max) for peer in sorted(models)}
    return MergePreview(
        losses={str(peer): loss for peer, loss in losses.items()},
        merged=merged,
        local=statistics.fmean(losses.values()),
    )

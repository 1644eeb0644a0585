"""What a global merge would come to now, measured without one: nothing is adopted, and nobody else is asked to act.

Owns the order of it: the live weights of everybody alive are pulled as for an exchange, and their average and each of
them are measured on the same held-out data. Whether members have drifted too far apart to be merged shows here, long
before a merge would ruin the model (arXiv 2507.06542, mergeability). It costs a download of every member's model.
"""

from __future__ import annotations

import statistics

import torch
import trio

from gossamer.common.errors import GossamerError
from gossamer.gossip.membership.swarm import Swarm
from gossamer.node.status import Foretold
from gossamer.node.weights.live import LiveWeights
from gossamer.node.weights.snapshots import SnapshotPuller
from gossamer.p2p.transport import PeerId
from gossamer.training.outer.averaging import weighted_average
from gossamer.training.outer.mixing import Measured

AT_ONCE_MAX = 4
"""Members pulled from at the same time."""


async def foretell(swarm: Swarm, live: LiveWeights, puller: SnapshotPuller, *, bytes_max: int) -> Foretold:
    """The held-out loss of the average of all models that can be had, and the mean of theirs; at most ``bytes_max`` of
    text is read for each. Raises GossamerError where there is nobody to average with.
    """
    trainer, layout = live.trainer, live.trainer.layout

    def measure() -> tuple[torch.Tensor, list[Measured]]:
        own = trainer.read()
        return own, [
            Measured.of(layout.cut(own, fragment), layout.fragment_spans(fragment))
            for fragment in range(layout.fragments)
        ]

    own, fragments = await live.beside(measure)
    models = {swarm.local: own}
    limiter = trio.CapacityLimiter(AT_ONCE_MAX)

    async def pull(peer: PeerId) -> None:
        parts: list[torch.Tensor] = []
        async with limiter:
            for number, fragment in enumerate(fragments):
                part = await puller.pull(peer, number, fragment, beginner=False)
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
            "nobody's weights could be had",
            why="what a merge would come to takes at least two models",
            fix="see who is alive: gossamer peers",
        )

    ordered = [models[peer] for peer in sorted(models)]
    merged = await live.held_out_loss(
        weighted_average([(values, 1) for values in ordered]), bytes_max=bytes_max
    )
    losses = {peer: await live.held_out_loss(models[peer], bytes_max=bytes_max) for peer in sorted(models)}
    return Foretold(
        losses={str(peer): loss for peer, loss in losses.items()},
        merged=merged,
        local=statistics.fmean(losses.values()),
    )

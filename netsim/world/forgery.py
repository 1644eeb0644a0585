"""Tools for making a real node faulty: replace one of its methods, or forge the values that it contributes."""

from collections.abc import Awaitable, Callable, Sequence
from typing import Concatenate

import torch
from msgspec.structs import replace
from torch import Tensor

from gossamer.gossip.merge.messages import Contribution
from gossamer.gossip.merge.rules.blob_sizes import Precision
from gossamer.netsim.world.patching import replace_method
from gossamer.node.weights.mode import WeightsNode
from gossamer.training.codecs.closing import codec_for
from gossamer.training.codecs.codec import BlockCodec
from gossamer.training.codecs.plain import FP32
from gossamer.training.layout import TensorSpan
from gossamer.training.outer.partitions import Partitions
from gossamer.training.outer.state import outer_optimizer_of

type Forge = Callable[[Tensor, Sequence[TensorSpan]], Tensor]
"""Maps a fragment and its tensor spans to the forged values. May modify the fragment in place."""


def override[**P, R](
    method: Callable[P, R], replacement: Callable[Concatenate[Callable[P, R], P], R]
) -> None:
    """Make calls of the bound ``method`` run ``replacement(honest, ...)``, where ``honest`` is the original."""
    replace_method(method, lambda _, /, *args, **kwargs: replacement(method, *args, **kwargs))


def contributing_forged_inputs(forge: Forge) -> Callable[[WeightsNode], None]:
    def corrupt(node: WeightsNode) -> None:
        partitions = node.mode.merge_host.values.partitions
        updates = outer_optimizer_of(node.spec.outer)

        async def contribute(
            honest: Callable[[bytes, Sequence[int], Precision], Awaitable[Contribution | None]],
            parent: bytes,
            moved: Sequence[int],
            precision: Precision,
        ) -> Contribution | None:
            contribution = await honest(parent, moved, precision)
            if contribution is None:
                return None
            await node.store.release("forged")
            first = node.mode.merger.head_record is None
            inputs = []
            for partition, ref in zip(moved, contribution.inputs, strict=True):
                codec = (
                    updates.codec
                    if updates and node.mode.merge_host.shape.uses_updates(first=first)
                    else FP32
                )
                forged = forged_bytes(await node.store.get(ref), forge, partitions, partition, codec)
                inputs.append(await node.store.put(forged, owner="forged"))
            return replace(contribution, inputs=inputs)

        override(node.mode.merge_host.contributions.contribute, contribute)

    return corrupt


def forged_bytes(
    data: bytes, forge: Forge, partitions: Partitions, partition: int, codec: BlockCodec = FP32
) -> bytes:
    """Apply ``forge`` to encoded weights, pseudo-gradients or optimizer state."""
    count = len(data) // 4 if codec is FP32 else partitions.size(partition)
    codec = codec_for(codec, count, [len(data)])
    forged = forge(codec.decode(data, count), partitions.spans(partition))
    # Fall back to fp32 for values that the codec cannot encode.
    fits = codec is not FP32 and len(forged) == count and bool(torch.isfinite(forged).all())
    return codec.encode(forged) if fits else FP32.encode(forged)

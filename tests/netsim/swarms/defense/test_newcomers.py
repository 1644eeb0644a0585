"""In a run that is open to strangers, a newcomer has a low weight in its first merge and a full weight afterwards."""

import statistics
from collections.abc import Sequence

import msgspec
import pytest
import trio

from gossamer.gossip.messages import BlobRef
from gossamer.netsim.world.queries import height_of
from gossamer.netsim.world.world import World
from gossamer.node.weights.mode import WeightsMode, WeightsNode
from gossamer.p2p.transport import PeerId
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import TrainSpec
from tests.gossip.merge.waiting import wait_adopted
from tests.netsim.checked_world import EXCHANGING, merging_every, simulate, with_merge

LIGHT = with_merge(msgspec.structs.replace(EXCHANGING, train=TrainSpec(steps=1000)), newcomers="light")
BY_UPDATES = with_merge(merging_every(10), newcomers="light")

Weights = dict[int, dict[str, int]]


def capture_weights(node: WeightsNode, weights: Weights) -> None:
    """Store in ``weights``, by height, the averaging weights that ``node`` uses."""
    host = node.mode.merge_host
    original = host.sums.sum_partition

    async def sum_partition(
        parent: bytes, partition: int, inputs: Sequence[tuple[PeerId, BlobRef, int]], trust
    ) -> object:
        weights[height_of(node) + 1] = {peer: weight for peer, _, weight in inputs}
        return await original(parent, partition, inputs, trust)

    host.sums.sum_partition = sum_partition  # type: ignore[method-assign, assignment]


async def wait_for_merge(node: WeightsNode, height: int) -> None:
    with trio.fail_after(200):
        await wait_adopted(node.mode.merger, height)


@pytest.mark.parametrize("spec", [LIGHT, BY_UPDATES], ids=["weights", "updates"])
def test_newcomer_has_low_weight_in_its_first_merge_only(spec: RunSpec) -> None:
    weights: Weights = {}
    newcomer = ""

    async def script(world: World) -> None:
        nonlocal newcomer
        for number in range(3):
            node = await world.start(number, bootstrap=0 if number else None)
            assert isinstance(node.mode, WeightsMode)
            capture_weights(node, weights)
        await wait_for_merge(node, 2)
        newcomer = world.machines[3].peer
        capture_weights(await world.start(3, bootstrap=0), weights)
        await wait_for_merge(node, 5)

    assert simulate(script, spec=spec) == []
    by_height = [weights[height] for height in sorted(weights) if newcomer in weights[height]]
    first, second = by_height[:2]
    assert 0 < 8 * first.pop(newcomer) <= statistics.median(first.values())
    assert 2 * second.pop(newcomer) >= statistics.median(second.values())

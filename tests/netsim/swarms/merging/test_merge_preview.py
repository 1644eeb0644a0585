"""A merge preview evaluates the average of all members' weights without changing any of them."""

import msgspec
import pytest
import torch
import trio

from gossamer.common.errors import GossamerError
from gossamer.netsim.world.queries import global_weights_of, height_of, live_weights_of
from gossamer.netsim.world.trainer import trainer_of
from gossamer.netsim.world.world import World
from gossamer.node.weights.exchanges.plugin import exchanges_of
from gossamer.node.weights.mode import WeightsMode, WeightsNode
from gossamer.training.spec.sections import ScheduleSpec
from tests.netsim.checked_world import EXCHANGING, Script, simulate

NO_EXCHANGE_SPEC = msgspec.structs.replace(EXCHANGING, schedule=ScheduleSpec(preset="final-only"))
"""Members never exchange weights."""


def run_checked(script: Script, *, machines: int = 4) -> None:
    assert simulate(script, spec=NO_EXCHANGE_SPEC, machines=machines) == []


async def start_and_train(world: World) -> list[WeightsNode]:
    """Start all nodes and let each train on its own for a while."""
    nodes = [node for node in await world.start_all() if isinstance(node.mode, WeightsMode)]
    await trio.sleep(20)
    return nodes


def test_preview_reports_loss_of_the_average_and_mean_local_loss() -> None:
    async def script(world: World) -> None:
        nodes = await start_and_train(world)
        preview = await nodes[1].mode.preview_merge(1 << 16)
        assert set(preview.losses) == {str(node.contact.local) for node in nodes}
        models = [live_weights_of(node) for node in nodes]
        # Since the preview, the nodes have taken only one or two more steps out of several hundred.
        own = [trainer_of(node).learner.evaluate() for node in nodes]
        merged = trainer_of(nodes[0]).learner.evaluate(torch.stack(models).mean(0))
        assert preview.local == pytest.approx(sum(own) / len(own), rel=0.1)
        assert preview.merged == pytest.approx(merged, rel=0.1)
        assert preview.merged < preview.local
        assert all(global_weights_of(node) is None and height_of(node) == 0 for node in nodes)
        assert all(exchanges_of(node).exchanger.mixes == 0 for node in nodes)

    run_checked(script)


def test_preview_without_peers_is_an_error() -> None:
    async def script(world: World) -> None:
        (node,) = await start_and_train(world)
        with pytest.raises(GossamerError, match="no other member"):
            await node.mode.preview_merge(1 << 16)

    run_checked(script, machines=1)


def test_preview_excludes_invalid_weights() -> None:
    async def script(world: World) -> None:
        nodes = await start_and_train(world)
        read = trainer_of(nodes[2]).read
        trainer_of(nodes[2]).read = lambda fragment=None: read(fragment) * 1e6  # type: ignore[method-assign]
        preview = await nodes[0].mode.preview_merge(1 << 16)
        trainer_of(nodes[2]).read = read  # type: ignore[method-assign]
        assert set(preview.losses) == {str(nodes[n].contact.local) for n in (0, 1, 3)}
        assert nodes[0].contact.reputation.refusals["norm"] == 1

    assert {failure.checker for failure in simulate(script, spec=NO_EXCHANGE_SPEC)} <= {"honest-not-banned"}

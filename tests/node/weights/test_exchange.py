"""Exchanges happen as often as the run spec says, and a new node does not refuse honest weights."""

import random
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import trio

from gossamer.netsim.learners.quadratic import Quadratic
from gossamer.netsim.world.world import World
from gossamer.node.costs import Costs
from gossamer.node.weights.exchanges.exchange import Exchanger
from gossamer.node.weights.exchanges.partners import Partners
from gossamer.node.weights.exchanges.plugin import exchanges_of
from gossamer.node.weights.pacing.schedule import Exchange
from gossamer.p2p.transport import PeerId
from gossamer.training.inner.learner import SliceReport
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import PhaseSpec, ScheduleSpec
from tests.netsim.checked_world import EXCHANGING, simulate


@pytest.mark.parametrize(("probability", "least", "most"), [(1.0, 400, 400), (0.2, 60, 100)])
async def test_exchange_happens_with_the_configured_probability(
    probability: float, least: int, most: int
) -> None:
    asked = 0

    def members() -> list[PeerId]:
        nonlocal asked
        asked += 1
        return []

    swarm: Any = SimpleNamespace(rng=random.Random(0))
    phase = PhaseSpec(until=1.0, probability=probability, merges=1)
    spec = RunSpec(name="x", schedule=ScheduleSpec(preset="custom", phases=(phase,)))
    exchanger = Exchanger(
        swarm,
        SimpleNamespace(spec=spec),
        spec=spec,
        puller=SimpleNamespace(),  # type: ignore[arg-type]
        partners=Partners("random", rng=random.Random(0), members=members, may_mix_with=lambda peer: True),
        is_far_ahead=lambda peer: False,
    )
    for step in range(400):
        await exchanger.exchange(Exchange(fragment=0, step=step))
    assert least <= asked <= most


def test_a_slower_node_that_has_just_started_accepts_weights_that_have_grown_further(monkeypatch) -> None:
    """Tensors that start near zero grow with the steps, so six times the steps give 36 times the variance."""

    def grow(learner: Quadratic, steps: int) -> SliceReport:
        learner.step += steps
        learner.tokens += steps
        learner.add_change(
            torch.linspace(-0.002, 0.002, learner.layout.total) * learner.step - learner.read()
        )
        return SliceReport(steps, steps, 1.0)

    async def script(world: World) -> None:
        world.machines[0].costs = Costs(step_s=0.002)
        world.machines[1].costs = Costs(step_s=0.012)
        nodes = await world.start_all()
        await trio.sleep(3.5)
        assert exchanges_of(nodes[1]).exchanger.mixes
        assert not nodes[1].contact.reputation.refusals

    monkeypatch.setattr(Quadratic, "run_slice", grow)
    assert simulate(script, machines=2, spec=EXCHANGING, checked=False) == []

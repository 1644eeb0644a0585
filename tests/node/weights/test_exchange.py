"""A due exchange happens with the probability that the run spec sets."""

from __future__ import annotations

import random
from types import SimpleNamespace
from typing import Any

import pytest

from gossamer.node.weights.exchange import Exchanger
from gossamer.node.weights.partners import Partners
from gossamer.node.weights.schedule import Exchange
from gossamer.p2p.transport import PeerId
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import PhaseSpec, ScheduleSpec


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
    live: Any = SimpleNamespace(trainer=SimpleNamespace(spec=RunSpec(name="x")))
    exchanger = Exchanger(
        swarm,
        live,
        spec=RunSpec(
            name="x",
            schedule=ScheduleSpec(
                preset="custom", phases=(PhaseSpec(until=1.0, probability=probability, merges=1),)
            ),
        ),
        puller=SimpleNamespace(),  # type: ignore[arg-type]
        partners=Partners("random", rng=random.Random(0), members=members, may_mix_with=lambda peer: True),
        is_far_ahead=lambda peer: False,
    )
    for step in range(400):
        await exchanger.exchange(Exchange(fragment=0, step=step))
    assert least <= asked <= most

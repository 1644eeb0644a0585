"""Honest quadratic learners detect every attacker and are unaffected by it.

``test_hostile_members`` covers real models.
"""

from collections import Counter

import msgspec
import pytest
import torch
import trio

from gossamer.common.cbor import decode
from gossamer.gossip.membership.messages import SignedRegister
from gossamer.gossip.reputation import SCORE_MAX
from gossamer.netsim.world.attackers import ATTACKERS, ROBUST_RUN_ATTACKERS
from gossamer.netsim.world.queries import global_weights_of, last_merge_of, live_weights_of, merge_count_of
from gossamer.netsim.world.trainer import trainer_of
from gossamer.netsim.world.world import SimMachine, World
from gossamer.node.weights.exchanges.plugin import exchanges_of
from gossamer.node.weights.mode import WeightsNode
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import NesterovSpec
from tests.conftest import LogEntries
from tests.netsim.waiting import until
from tests.netsim.world.besieged import COSTS, HONEST, SPEC, besieged_world, quadratics, simulated
from tests.netsim.world.text_runs import finished, global_weights_by_node

WORLDS_MAX = 16
"""The number of seeds to try before an attack must have been detected. In some seeds it never reaches a peer."""
BY_UPDATES = msgspec.structs.replace(SPEC, outer=NesterovSpec(wire="fp32"))
"""All merges but the first send pseudo-gradients."""
MAY_HAPPEN = {"not-held", "broken", "banned", "refused"}
"""Offences that can occur while some members have banned the attacker and others have not."""


async def attack(world: World, name: str) -> SimMachine:
    """Add and start an attacker."""
    mallory = world.add_machine(costs=COSTS)
    mallory.corrupt = ATTACKERS[name].corrupt
    await world.start(mallory.number, bootstrap=0)
    return mallory


def refusals(nodes: list[WeightsNode]) -> Counter[str]:
    return sum((node.contact.reputation.refusals for node in nodes), start=Counter())


GENERAL = [name for name in ATTACKERS if name not in ROBUST_RUN_ATTACKERS]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("name", "spec"),
    [
        *((name, SPEC) for name in GENERAL),
        *((name, BY_UPDATES) for name in GENERAL if name.endswith(("-inputs", "-sums"))),
    ],
    ids=lambda value: value if isinstance(value, str) else value.outer.__struct_config__.tag,
)
def test_honest_members_converge_despite_an_attacker(
    name: str, spec: RunSpec, log_entries: LogEntries
) -> None:
    """Several seeds may be needed, because a member that proposes every merge never sends its inputs to a peer."""
    noted: Counter[str] = Counter()
    reason = ATTACKERS[name].offence
    for seed in range(21, 21 + WORLDS_MAX):
        simulated(besieged_by, seed, name, spec, log_entries, noted)
        if noted[reason] or not reason:
            break
    assert bool(noted[reason]) == bool(reason)


async def besieged_by(
    seed: int, name: str, spec: RunSpec, log_entries: LogEntries, noted: Counter[str]
) -> None:
    attacker = ATTACKERS[name]
    async with besieged_world(seed, spec) as world:
        nodes = await world.start_all()
        await until(lambda: all(merge_count_of(node) for node in nodes), seconds=60)
        mallory = await attack(world, name)
        await until(lambda: finished(nodes), seconds=240)
        noted.update(refusals(nodes))
        assert set(noted) - {attacker.offence} <= MAY_HAPPEN
        assert not any(
            node.contact.reputation.is_banned(other.contact.local) for node in nodes for other in nodes
        )
        assert len(global_weights_by_node(nodes)) == 1
        for node in nodes:
            assert bool(torch.isfinite(live_weights_of(node)).all())
            # The initial value is between 1.3 and 2.2.
            assert (global_weights_of(node) - trainer_of(node).learner.optimum).square().mean() < 0.2
            # Banned peers are not asked, but the attacker may itself have banned honest members and refuse them.
            blocked = (
                mallory.node is not None
                and mallory.node.contact.reputation.score(node.contact.local) < SCORE_MAX
            )
            assert (
                blocked
                or exchanges_of(node).exchanger.mixes_failed <= node.contact.reputation.refusals.total()
            )
            # At the optimum, contributions are pure noise, so a negated one cannot be detected.
            if name != "turned-inputs":
                assert not (name.endswith("-inputs") and mallory.peer in last_merge_of(node).contributors)

        refused = [
            entry for entry in log_entries if entry["event"] == "refused" and entry["peer"] == mallory.peer
        ]
        reasons = Counter(entry["reason"] for entry in refused)
        assert reasons[attacker.offence] >= noted[attacker.offence], "the attacker may also reject itself"
        assert not [entry for entry in log_entries if entry["log_level"] in ("error", "critical")]


def test_attacker_stays_byzantine_after_a_restart() -> None:
    async def main(seed: int) -> None:
        async with besieged_world(seed) as world:
            nodes = await world.start_all()
            mallory = await attack(world, "nan-fragments")
            await trio.sleep(0.1)
            world.kill(mallory.number)
            assert not refusals(nodes)
            await world.start(mallory.number)
            await until(lambda: bool(refusals(nodes)["non-finite"]), seconds=60)

    simulated(main, 22)


def test_replayed_register_does_not_replace_a_newer_one() -> None:
    async def main(seed: int) -> None:
        async with besieged_world(seed) as world:
            nodes = await world.start_all()
            mallory = (await attack(world, "replays")).node
            assert mallory is not None
            newest: dict[tuple[int, str], tuple[int, int]] = {}
            for _ in range(40):
                await trio.sleep(0.5)
                for number, node in enumerate(nodes):
                    for author in node.contact.registers.authors():
                        register = node.contact.registers.get(author, "heartbeat")
                        assert register is not None
                        stamp = (register.incarnation, register.sequence)
                        assert stamp >= newest.get((number, author), (0, 0))
                        newest[number, author] = stamp
            assert mallory.contact.anti_entropy.syncs > 10
            replies = [
                decode(packed, SignedRegister, bytes_max=1 << 14)
                for packed in mallory.contact.registers.compare(b"").missing
            ]
            replayed = {register.author: register for register in replies}
            for node in nodes:
                old = replayed[node.contact.local]
                stamps = [stamp for (_, author), stamp in newest.items() if author == node.contact.local]
                assert (old.incarnation, old.sequence) < min(stamps)
            assert not refusals(nodes)

    simulated(main, 23)


def test_member_of_another_run_is_rejected() -> None:
    """This member is honest, but follows another run's invite."""

    async def main(seed: int) -> None:
        other = msgspec.structs.replace(SPEC, name="other-world")
        async with besieged_world(seed) as world:
            nodes = await world.start_all()
            elsewhere = World(
                world.network, world._nursery, spec=other, seed=seed, learners=quadratics(other)
            )
            for _ in range(HONEST + 1):
                elsewhere.add_machine()
            stranger = await elsewhere.start(HONEST, bootstrap=0)
            await until(lambda: bool(refusals(nodes)["wrong-run"]), seconds=60)
            await until(lambda: finished(nodes), seconds=120)
            assert set(refusals(nodes)) == {"wrong-run"}
            assert len(global_weights_by_node(nodes)) == 1
            assert all(
                last_merge_of(node).contributors == sorted(other.contact.local for other in nodes)
                for node in nodes
            )
            assert not any(stranger.contact.local in node.contact.registers.authors() for node in nodes)

    simulated(main, 24)


def test_attackers_have_valid_names_and_descriptions() -> None:
    for name, attacker in ATTACKERS.items():
        assert name == name.lower().replace(" ", "-")
        assert 10 < len(attacker.about) < 110

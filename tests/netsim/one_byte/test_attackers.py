"""Each one-byte attacker among honest members.

The honest members must take all their steps, apply each other's probes, end in the same state and not ban
each other. An attack that breaks a rule must be refused, counted and logged.
"""

import contextlib
import random
from collections import Counter
from collections.abc import AsyncIterator

import pytest
import trio

from gossamer.netsim.world.determinism import SimClock
from gossamer.netsim.world.network import open_sim_network
from gossamer.netsim.world.world import World, ed25519_signer
from gossamer.node.daemon.control.describe import describe
from gossamer.node.model.requests import ModelFacts
from gossamer.node.node import Node
from gossamer.node.one_byte.mode import FINISH_S, OneByteMode
from gossamer.training.spec.run_spec import parse_run_spec, run_id
from tests.conftest import LogEntries, deterministic_run
from tests.netsim.one_byte.attackers import PROBE_ATTACKERS
from tests.training.one_byte.synthetic_learner import synthetic_learner

HONEST = 4
STEPS = 200
SPEC = parse_run_spec(f"""
name = "one-byte-besieged"
init = "shared"
[train]
steps = {STEPS}
[one_byte]
step_size = 1e-3
batch_records = 16
batch_s_max = 5
snapshot_records = 300
log_allowance = 4096
log_reach = 4096
log_opening_cost = 1024
""")
MAY_HAPPEN = {"not-held", "broken", "banned", "refused", "stall", "not-served", "other-state", "unvouched"}
"""Offenses that can occur by accident: a peer is banned by only some members, is interrupted, or relies on a
snapshot that others have not heard of.
"""


@contextlib.asynccontextmanager
async def swarm_under_attack(
    seed: int, name: str, liars: int = 1
) -> AsyncIterator[tuple[World, list[Node[OneByteMode]]]]:
    """Start honest members and attackers in random order."""
    async with open_sim_network(random.Random(seed)) as network, trio.open_nursery() as nursery:
        world = World(
            network,
            nursery,
            spec=SPEC,
            seed=seed,
            learners=lambda machine: synthetic_learner(SPEC, run_id(SPEC), machine.peer),
            signer=ed25519_signer,
        )
        for _ in range(HONEST + liars):
            world.add_machine()
        for machine in world.machines[HONEST:]:
            machine.corrupt = PROBE_ATTACKERS[name].corrupt
        honest = []
        for number in random.Random(seed).sample(range(HONEST + liars), HONEST + liars):
            node = await world.start(number, bootstrap=0 if number else None)
            if world.machines[number].honest:
                assert isinstance(node.mode, OneByteMode)
                honest.append(node)
            await trio.sleep(random.Random(seed).uniform(0, 2))
        yield world, honest
        nursery.cancel_scope.cancel()


async def run_with_attacker(seed: int, name: str, log_entries: LogEntries, refusals: Counter[str]) -> None:
    attacker = PROBE_ATTACKERS[name]
    async with swarm_under_attack(seed, name) as (world, honest):
        liar = world.machines[HONEST].peer
        with trio.fail_after(300):
            while any(node.step < STEPS for node in honest):
                await trio.sleep(1)
            await trio.sleep(15)
            world.kill(HONEST)
            while not agree(honest):
                await trio.sleep(1)
        refusals.update(sum((node.contact.reputation.refusals for node in honest), Counter()))
        fresh = synthetic_learner(SPEC, run_id(SPEC), "fresh").digest()
        for node in honest:
            assert node.step == STEPS
            assert node.mode.learner.digest() != fresh
            for other in honest:
                assert not node.contact.reputation.is_banned(other.contact.local), (
                    node.contact.reputation.last_problem(other.contact.local)
                )
                assert node.mode.applied.probes_of(other.contact.local) == STEPS, "all probes are applied"
            assert (await node.mode.keeper.verify()).comes_back
            assert node.mode.diverged is None
            status = describe(node, ModelFacts(device="cpu", parameters=1, unit="byte"), name="")
            assert status.refusals == dict(node.contact.reputation.refusals)
            assert status.records is not None
            assert status.records.duplicates == node.mode.broadcast.duplicates
        assert set(refusals) - {attacker.offence} <= MAY_HAPPEN
        if attacker.offence:
            reasons = {
                entry["reason"]
                for entry in log_entries
                if entry["event"] == "refused" and entry["peer"] == liar
            }
            assert (attacker.offence in reasons) == bool(refusals[attacker.offence])


def agree(nodes: list[Node[OneByteMode]]) -> bool:
    """Return whether all nodes hold the same probes and the same state."""
    if len({node.mode.logs.digest() for node in nodes}) > 1:
        return False
    return (
        len({node.mode.keeper.state_hash for node in nodes}) == 1
        and nodes[0].mode.keeper.state_hash is not None
    )


def simulated(seed: int, name: str, log_entries: LogEntries) -> Counter[str]:
    refusals: Counter[str] = Counter()
    with deterministic_run(seed):
        trio.run(run_with_attacker, seed, name, log_entries, refusals, clock=SimClock())
    return refusals


@pytest.mark.parametrize("name", PROBE_ATTACKERS)
def test_honest_members_train_and_agree_despite_an_attacker(name: str, log_entries: LogEntries) -> None:
    refusals = simulated(36, name, log_entries)
    reason = PROBE_ATTACKERS[name].offence
    assert not reason or refusals[reason] > 0


@pytest.mark.parametrize(("seed", "name"), [(32, "replayer"), (35, "falling-clock")])
def test_non_nested_snapshots_do_not_cause_divergence(seed: int, name: str, log_entries: LogEntries) -> None:
    """With these seeds a later snapshot covers less of one log, and only some members relied on the earlier one."""
    simulated(seed, name, log_entries)


@pytest.mark.parametrize("name", ["hollow-vector", "other-state"])
def test_member_that_never_finishes_does_not_block_the_others(name: str) -> None:
    async def main(seed: int) -> None:
        async with swarm_under_attack(seed, name) as (_, honest):
            with trio.fail_after(60 + 2 * FINISH_S):
                for node in honest:
                    await node.mode.wait_finished()
                # A node that has just received the last probe has no state hash yet.
                while not agree(honest):
                    await trio.sleep(0.1)

    with deterministic_run(32):
        trio.run(main, 32, clock=SimClock())


@pytest.mark.slow
@pytest.mark.parametrize("name", PROBE_ATTACKERS)
@pytest.mark.parametrize("seed", range(32, 62))
def test_honest_members_agree_despite_an_attacker_for_30_seeds(
    name: str, seed: int, log_entries: LogEntries
) -> None:
    simulated(seed, name, log_entries)


def test_attackers_have_a_name_and_a_description() -> None:
    for name, attacker in PROBE_ATTACKERS.items():
        assert name == name.lower().replace(" ", "-")
        assert 10 < len(attacker.about) < 110

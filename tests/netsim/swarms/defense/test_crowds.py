"""A crowd of newcomers passes on the updates and computes the sums, and a faulty one gains nothing by that."""

import pytest
import trio

from gossamer.gossip.merge.paxos import assistants
from gossamer.gossip.merge.rules.record import assistants_of
from gossamer.gossip.merge.transfer import push, seeding
from gossamer.netsim.world.adversaries import lying_owner
from gossamer.netsim.world.forgery import override
from tests.netsim.swarms.defense.public_runs import PUBLIC, join_a_founder
from tests.netsim.swarms.poor_links import lost_tokens, merges_during, run
from tests.netsim.swarms.robust_runs import head, merges
from tests.netsim.waiting import until

pytestmark = pytest.mark.system

MEMBERS = 7


@pytest.fixture(autouse=True)
def _small_updates_count_as_large(monkeypatch):
    monkeypatch.setattr(seeding, "SEEDED_BYTES_MIN", 0)
    monkeypatch.setattr(push, "MEMBERS_MAX", 0)


@pytest.fixture
def _with_assistants(monkeypatch):
    monkeypatch.setattr(assistants, "SEEDED_BYTES_MIN", 0)


def test_a_founder_does_not_upload_each_update_to_everyone():
    async def script(world):
        founder, newcomers = await join_a_founder(world)
        await merges([founder, *newcomers], 6)

        def uploaded():
            return sum(node.fetcher.bytes_fetched[founder.contact.local] for node in newcomers)

        before, merged = uploaded(), await merges_during(founder, 20, count_max=4)
        assert len(merged) >= 4
        assert all(len(record.contributors) == MEMBERS for record in merged)
        assert uploaded() - before < 2.5 * sum(ref.size for record in merged for ref in record.updates)

    run(script, PUBLIC, machines=MEMBERS)


def test_a_seeder_that_never_answers_costs_no_work():
    async def script(world):
        founder, (silent, *others) = await join_a_founder(world)
        override(silent.mode.merger.seeding.wait_seeded, lambda *_: trio.sleep_forever())
        await merges([founder, *others], 12)
        await until(lambda: len(head(founder).contributors) == 4, 30)
        assert lost_tokens(others) == 0

    run(script, PUBLIC, machines=4)


@pytest.mark.usefixtures("_with_assistants")
def test_proven_newcomers_compute_sums():
    async def script(world):
        founder, newcomers = await join_a_founder(world)
        await until(lambda: len(assistants_of(head(founder))) >= 3, 120)
        assert len(head(founder).roster) == 1
        merged = await merges_during(founder, 20, count_max=4)
        assert all(assistants_of(record) and len(record.contributors) == MEMBERS for record in merged)
        assert lost_tokens(newcomers) == 0

    run(script, PUBLIC, machines=MEMBERS)


def stalling_owner(node):
    override(node.mode.merger.step.sum, lambda *_: trio.sleep_forever())


@pytest.mark.usefixtures("_with_assistants")
@pytest.mark.parametrize("fault", ["lies", "lies unobserved", "stalls"])
def test_a_faulty_majority_of_assistants_changes_no_merge(fault):
    async def script(world):
        crowd = world.machines[2:]
        faults = {
            "lies": lying_owner(),
            "lies unobserved": lying_owner([each.peer for each in crowd]),
            "stalls": stalling_owner,
        }
        for machine in crowd:
            machine.corrupt = faults[fault]
        founder, (honest, *_) = await join_a_founder(world)
        failures = founder.mode.merger._turns._runner.assistants
        await until(lambda: failures.suspended(trio.current_time()) is None, 300)
        merged = await merges_during(founder, 30, count_max=4)
        assert len(merged) >= 4
        assert not any(map(assistants_of, merged))
        assert honest.contact.local in {each.peer for each in merged[-1].contributors}
        assert lost_tokens([founder, honest]) == 0

    run(script, PUBLIC, machines=MEMBERS)

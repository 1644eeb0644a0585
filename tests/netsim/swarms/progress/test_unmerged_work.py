"""Steps that never reach the model neither end a run nor count as data read, and the members are told."""

import pytest
import trio
from msgspec.structs import replace

from gossamer.netsim.world.forgery import override
from gossamer.netsim.world.queries import head_record_of, height_of, last_merge_of, merged_tokens_of
from gossamer.node.description.rows import epochs_read
from gossamer.node.history.run_history import RunHistory
from gossamer.node.history.training_record import training_record
from tests.netsim.swarms.node_status import status_of
from tests.netsim.swarms.progress.shared_data_runs import BATCH, SPEC, Swarm, data_of
from tests.netsim.waiting import until

STEPS = 200
EXAMPLES = STEPS * BATCH
ADAPTIVE = SPEC.replace('"every"', '"adaptive"').replace("every_steps = 20", "every_steps = 10")


def swarm_of(*speeds, spec=ADAPTIVE):
    """All members have the same data, which lasts one of them for the whole run."""
    return Swarm([data_of(EXAMPLES)] * len(speeds), speeds, spec)


def history_of(node):
    history = RunHistory()
    history.count_merges(node.mode.merge_chain(), node.spec)
    history.observe(status_of(node))
    return history


async def start_with_full_disk(world):
    """The last machine's disk is full before the first merge."""
    nodes = await world.start_all()
    await until(lambda: all(len(node.contact.swarm.alive()) == len(nodes) for node in nodes), 20)
    assert not any(map(height_of, nodes))
    world.machines[-1].disk.capacity_bytes = 0
    return nodes


@pytest.mark.parametrize("spec", [ADAPTIVE, SPEC], ids=["adaptive", "fixed"])
def test_a_faster_friend_with_a_full_disk_does_not_end_the_run(spec):
    async def script(world):
        founder, friend = await start_with_full_disk(world)
        told = f"{friend.contact.local[-8:]} cannot write to its disk"
        await until(lambda: told in str(founder.problems()), 30)
        await founder.mode.wait_finished()
        assert merged_tokens_of(founder) >= EXAMPLES
        history = history_of(founder)
        record = training_record(history, None)
        assert record.epochs == pytest.approx(merged_tokens_of(founder) / EXAMPLES)
        assert [member.tokens for member in record.members] == [merged_tokens_of(founder), 0]
        status = replace(status_of(founder), contributions=history.contributions(), shares_data=True)
        assert epochs_read(status) == {"this run": record.epochs}
        assert training_record(history_of(friend), None).epochs == pytest.approx(friend.tokens / EXAMPLES)

    swarm_of(0.1, 0.2, spec=spec).run(script)


def test_the_others_read_the_data_that_a_friend_with_a_full_disk_would_have_read():
    async def script(world):
        founder, _ = await start_with_full_disk(world)
        await founder.mode.wait_finished()
        stripes = founder.mode.trainer.reader.positions
        assert stripes.min() >= EXAMPLES // len(stripes) - 1
        assert stripes.sum() <= 1.1 * EXAMPLES

    swarm_of(0.1, 0.2).run(script)


def test_a_friend_whose_contributions_never_arrive_is_reported_and_counts_again_once_they_do(log_entries):
    async def script(world):
        founder, friend = await world.start_all()
        contributions, is_silent = friend.mode.merge_host.contributions, True

        async def contribute_unless_silent(contribute, *arguments):
            return None if is_silent else await contribute(*arguments)

        override(contributions.contribute, contribute_unless_silent)
        await until(lambda: "merges lack its work" in str(founder.problems()), 120)
        assert friend.contact.local[-8:] in str(founder.problems())
        await until(lambda: friend.step >= STEPS, 200)
        await trio.sleep(15)
        assert not founder.mode.has_final_merge()
        is_silent = False
        await until(lambda: "lack its work" not in str(founder.problems()), 60)
        await founder.mode.wait_finished()
        assert founder.step < 0.9 * STEPS
        assert merged_tokens_of(friend) >= EXAMPLES

    swarm_of(0.05, 0.12).run(script)
    assert sum("merges lack its work" in entry.get("text", "") for entry in log_entries) == 1


def test_a_slow_member_that_sits_out_merges_is_not_reported(log_entries):
    async def script(world):
        first, *_ = await world.start_all()
        await first.mode.wait_finished()

    swarm_of(0.15, 0.15, 0.005).run(script)
    assert not any("without its steps" in entry.get("text", "") for entry in log_entries)


def test_the_record_of_an_earlier_merge_has_its_own_epochs():
    async def script(world):
        node, _ = await world.start_all()
        await until(lambda: last_merge_of(node) and last_merge_of(node).height == 4, 100)
        merge, tokens = last_merge_of(node), node.mode.merges.tokens
        await until(lambda: height_of(node) == 8, 100)
        record = training_record(history_of(node), None, merge)
        assert record.tokens == pytest.approx(tokens, abs=2)
        assert record.epochs == pytest.approx(tokens / EXAMPLES, rel=0.02)
        assert record.epochs < 0.6 * status_of(node).reading.epochs

    swarm_of(0.2, 0.2).run(script)


def test_the_final_merge_waits_for_a_member_that_adopts_the_last_one_only_after_its_step():
    async def script(world):
        nodes = await world.start_all()
        await until(lambda: all(height_of(node) == 2 for node in nodes), 300)
        for node in nodes:
            node.mode.request_finish(cancel=False)
        await nodes[0].mode.wait_finished()
        assert len(head_record_of(nodes[0]).contributors) == len(nodes)

    swarm_of(0.01, 0.007, 0.006, spec=ADAPTIVE.replace("every_steps = 10", "every_steps = 4")).run(script)

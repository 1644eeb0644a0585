"""Swarms of production trainers with differential privacy."""

import random
from collections import Counter

import pytest
import torch
import trio

from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.netsim.world.determinism import SimClock, fast_sleep
from gossamer.netsim.world.gathering import starting_together
from gossamer.netsim.world.network import LinkModel, open_sim_network
from gossamer.netsim.world.queries import discarded_tokens_of, have_one_model, head_record_of, height_of
from gossamer.netsim.world.world import World
from gossamer.node.costs import Costs
from gossamer.node.trainer.evaluator import Evaluator
from gossamer.p2p.flow import FlowStream
from gossamer.training.inner.private import dp_sgd
from gossamer.training.inner.trainer import Trainer
from tests.conftest import deterministic_run
from tests.training.private_runs import RECORDS, PrivateRun

STEPS, STEP_S, TIMEOUT_S = 20, 5.0, 1200


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    return PrivateRun.of(tmp_path_factory.mktemp("base")).with_values("train", steps=STEPS)


def records_of(number):
    return [f"{number} {each}" for each in RECORDS]


def simulate(run, folder, script, records=records_of, limits=(None, None, None)):
    """Start three members together, and run ``script`` with the world and the nodes."""
    starts = Counter()

    def learner(machine):
        number = machine.number
        starts[number] += 1
        seed = 100 * starts[number] + number
        return run.trainer(
            folder / str(number), records(number), seed=seed, limit=limits[number], peer=machine.peer
        )

    async def main():
        async with (
            open_sim_network(random.Random(1), link=LinkModel(), limits=DEFAULT_LIMITS) as network,
            trio.open_nursery() as nursery,
        ):
            world = World(network, nursery, spec=run.spec, seed=1, learners=learner)
            world.measures = ("start", "own", "merged", "curve")
            for _ in limits:
                world.add_machine().costs = Costs(step_s=STEP_S)
            async with starting_together(world):
                nodes = await world.start_all()
            with trio.fail_after(TIMEOUT_S):
                await script(world, nodes)
            nursery.cancel_scope.cancel()

    with deterministic_run(1), fast_sleep():
        trio.run(main, clock=SimClock())


async def finish(world, nodes):
    for node in nodes:
        await node.mode.wait_finished()
    assert have_one_model(nodes)


async def until(condition):
    while not condition():
        await trio.sleep(0.5)


def test_no_byte_on_the_network_depends_on_a_record_except_through_the_noisy_sum(run, tmp_path, monkeypatch):
    """Both swarms are given the same noisy sums, which is the only output that the guarantee protects."""
    sent, send_now = [], FlowStream.send_now
    noise = torch.Generator()

    def recorded(stream, data):
        sent.append((trio.current_time(), bytes(data)))
        return send_now(stream, data)

    def traffic(name, records):
        noise.manual_seed(0)
        sent.clear()
        simulate(run.with_values("train", steps=10), tmp_path / name, finish, records)
        return list(sent)

    def changed(number):
        """One record becomes far longer. So that held-out ones change too, the second member has all new records."""
        if number == 1:
            return [f"{each} with a secret" for each in RECORDS]
        return ["a secret " * 100, *records_of(number)[1:]]

    monkeypatch.setattr(FlowStream, "send_now", recorded)
    monkeypatch.setattr(dp_sgd, "add_gaussian_noise_", lambda values, *_: values.normal_(generator=noise))
    usual = traffic("usual", records_of)
    assert len(usual) > 500
    assert traffic("changed", changed) == usual

    # The comparison does notice a leak.
    monkeypatch.setattr(dp_sgd.DpSgd, "count", lambda _, batches: torch.tensor([batches[0][1].numel()]))
    assert traffic("leaky changed", changed) != traffic("leaky", records_of)


def test_a_node_measures_no_loss_on_which_a_vote_could_depend(run, tmp_path, monkeypatch):
    async def script(world, nodes):
        await finish(world, nodes)
        assert height_of(nodes[0]) > 3
        assert all(node.loss is None for node in nodes)

    for owner, name in (
        (Evaluator, "loss"),
        (Evaluator, "sample"),
        (Trainer, "evaluate"),
        (Trainer, "held_out_sample"),
    ):
        monkeypatch.setattr(owner, name, lambda *_, **__: pytest.fail("a held-out loss was measured"))
    simulate(run, tmp_path, script)


def test_a_crash_and_a_rollback_refund_nothing_and_the_run_ends(run, tmp_path):
    async def script(world, nodes):
        await until(lambda: height_of(nodes[0]) >= 2)
        target = head_record_of(nodes[0]).height
        await until(lambda: nodes[2].step >= 8)
        before = nodes[2].privacy
        world.kill(2)
        nodes[2] = await world.start(2, bootstrap=0)
        assert nodes[2].privacy.steps >= before.steps > nodes[2].step
        for node in nodes[:2]:
            await node.mode.vote_rollback(target)
        spent = [node.privacy.steps for node in nodes]
        await until(lambda: head_record_of(nodes[0]).review.rollback_height)
        assert all(node.privacy.steps >= steps for node, steps in zip(nodes, spent, strict=True))
        await finish(world, nodes)
        assert all(node.tokens <= 8 * node.privacy.steps <= 8 * STEPS for node in nodes)
        assert all(node.privacy.epsilon <= 8 for node in nodes)

    simulate(run, tmp_path, script)


def test_each_member_has_its_own_limit_and_the_others_see_what_it_has_spent(run, tmp_path):
    async def script(world, nodes):
        await finish(world, nodes)
        await trio.sleep(30)
        seen = [nodes[0].heartbeat_of(node.contact.local).epsilon for node in nodes]
        assert seen == [node.privacy.epsilon for node in nodes]
        assert seen == pytest.approx([8, 3, 8], abs=0.3)
        assert len(head_record_of(nodes[0]).contributors) == 3
        assert not any(map(discarded_tokens_of, nodes)), "noise is no reason to leave a member out"

    simulate(run, tmp_path, script, limits=(None, 3.0, 20.0))


@pytest.mark.parametrize("spent", [[2], [0, 1, 2]])
def test_a_member_without_a_budget_follows_the_run_to_its_end(run, tmp_path, spent):
    async def script(world, nodes):
        await finish(world, nodes)
        assert [node.tokens == 0 for node in nodes] == [number in spent for number in range(3)]
        assert all(node.tokens >= 8 * (STEPS - 2) for node in nodes if node.tokens)
        assert "used up" in " ".join(nodes[2].problems())

    for number in spent:
        run.with_values("train", steps=10).trainer(tmp_path / str(number), records_of(number)).run_slice(10)
    simulate(run, tmp_path, script)

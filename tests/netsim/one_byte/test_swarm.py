"""One-byte mode in virtual time. Whatever happens to nodes and network, the survivors end with identical weights."""

import contextlib
import random
from collections.abc import AsyncIterator
from typing import Any

import pytest
import trio

from gossamer.common.errors import TransportError
from gossamer.common.limits import Limits
from gossamer.gossip.probes.archive import OWN
from gossamer.gossip.probes.batches import make_batch
from gossamer.gossip.probes.messages import LOG_PROTOCOL, Push
from gossamer.netsim.world.world import World
from gossamer.node.costs import Costs
from gossamer.node.node import Node
from gossamer.node.one_byte.mode import OneByteMode
from gossamer.p2p.streams.frames import send_message
from gossamer.training.one_byte.learner import ProbeRun
from gossamer.training.spec.run_spec import RunSpec, parse_run_spec, run_id, spec_as_toml
from tests.netsim.one_byte.swarms import SNAPPING, SPEC, all_finish, nodes, world
from tests.netsim.waiting import idle
from tests.node.peers.simulated_rendezvous import rendezvous_on
from tests.training.one_byte.synthetic_learner import synthetic_learner

BRIEF_STEPS = 100
BRIEF = parse_run_spec(
    spec_as_toml(SPEC)
    .replace("steps = 400", f"steps = {BRIEF_STEPS}")
    .replace("batch_records = 16", "batch_records = 4")
)


FOLDERS = ("records", "checkpoints", "")
"""The folders on a node's disk."""


@contextlib.asynccontextmanager
async def brief_world(seed: int, machines: int, spec: RunSpec = BRIEF, **options) -> AsyncIterator[World]:
    """As many batches as ``world``, in the same time, from a quarter of the probes."""
    async with world(seed, machines, spec, **options) as sim:
        for machine in sim.machines:
            machine.costs = Costs(step_s=0.1)
        yield sim


async def test_swarm_finishes_with_identical_weights(autojump_clock: object) -> None:
    async with brief_world(1, 4) as sim:
        await sim.start_all()
        hashes = await all_finish(sim, within_s=120)
        assert len(hashes) == 1
        assert all(node.mode.logs.probes == 4 * BRIEF_STEPS for node in nodes(sim))
        assert all(node.mode.diverged is None for node in nodes(sim))
        node = nodes(sim)[0]
        verification = await node.mode.keeper.verify()
        assert verification.comes_back
        assert verification.damaged == []
        disk = sim.machines[0].disk
        segment = next(path for path, _ in await disk.list("records") if path != OWN)
        for path in (segment, OWN):
            data = await disk.read(path)
            await disk.write_atomic(path, data[:-1] + bytes([data[-1] ^ 1]))
        verification = await node.mode.keeper.verify()
        assert verification.damaged == [segment, OWN]
        assert verification.comes_back, "the state in memory is intact"
        node.mode.learner.state.values[3] += 1
        assert not (await node.mode.keeper.verify()).comes_back


async def test_weights_are_identical_ten_seconds_after_the_last_probe(autojump_clock: object) -> None:
    async with brief_world(1, 5) as sim:
        await sim.start_all()
        with trio.fail_after(120):
            while any(node.mode.learner.step < BRIEF_STEPS for node in nodes(sim)):
                await trio.sleep(0.1)
        await trio.sleep(10)
        assert all(node.mode.logs.probes == 5 * BRIEF_STEPS for node in nodes(sim))
        assert len({node.mode.learner.digest() for node in nodes(sim)}) == 1


@pytest.mark.sweep(every=2)
@pytest.mark.parametrize("seed", range(20, 22))
async def test_step_size_halving_between_probe_and_seal_does_not_diverge(
    autojump_clock: object, seed: int
) -> None:
    """A probe is applied locally before its batch is begun. Batches that arrive meanwhile must not change its clock."""
    halvings = list(range(10, 310, 10))
    spec = parse_run_spec(spec_as_toml(BRIEF).replace("halvings = []", f"halvings = {halvings}"))
    async with brief_world(seed, 4, spec) as sim:
        await sim.start_all()
        assert len(await all_finish(sim, within_s=300)) == 1
        assert all(node.mode.diverged is None for node in nodes(sim))


async def test_killed_node_continues_its_log(autojump_clock: object) -> None:
    async with brief_world(2, 4) as sim:
        await sim.start_all()
        await trio.sleep(6)
        victim = nodes(sim)[1]
        log, made = victim.mode.author.log, victim.mode.logs.head(victim.mode.author.log)
        sim.kill(1)
        await trio.sleep(3)
        again = await sim.start(1)
        assert isinstance(again.mode, OneByteMode)
        await trio.sleep(1)
        assert again.mode.author.log == log
        after = again.mode.logs.head(log)
        assert made is not None
        assert after is not None
        assert after.number >= made.number
        assert again.mode.logs._batches[made.name].number == made.number - 1
        assert len(await all_finish(sim, within_s=120)) == 1
        assert not any(head.forked for head in again.mode.logs.heads())


async def test_node_that_lost_its_archive_opens_a_new_log(autojump_clock: object) -> None:
    async with brief_world(3, 3) as sim:
        await sim.start_all()
        await trio.sleep(6)
        log = nodes(sim)[1].mode.author.log
        sim.kill(1)
        for path, _ in await sim.machines[1].disk.list("records"):
            await sim.machines[1].disk.delete(path)
        again = await sim.start(1)
        assert isinstance(again.mode, OneByteMode)
        await trio.sleep(1)
        assert again.mode.author.log != log
        assert len(await all_finish(sim, within_s=120)) == 1
        assert not any(head.forked for head in again.mode.logs.heads())


async def test_disk_restored_from_a_backup_causes_no_fork(autojump_clock: object) -> None:
    async with brief_world(14, 3) as sim:
        await sim.start_all()
        await trio.sleep(6)
        disk = sim.machines[1].disk
        backup = {path: data for folder in FOLDERS for path, data in disk.files_in(folder).items()}
        log = nodes(sim)[1].mode.author.log
        await trio.sleep(6)
        sim.kill(1)
        for folder in FOLDERS:
            for path in disk.files_in(folder):
                await disk.delete(path)
        for path, data in backup.items():
            await disk.write_atomic(path, data)
        peers = [machine.peer for machine in sim.machines]
        cut = sim.network.cut([peers[1]], [peers[0], peers[2]])
        again = await sim.start(1)
        assert isinstance(again.mode, OneByteMode)
        await trio.sleep(4)
        sim.network.heal([cut])
        assert len(await all_finish(sim, within_s=120)) == 1
        assert again.mode.author.log != log
        assert not any(head.forked for head in again.mode.logs.heads())


async def test_newcomer_can_join_when_all_connection_slots_are_taken(autojump_clock: object) -> None:
    """All seven nodes are at their limit. A node drops an idle neighbor and does not reconnect to it."""
    async with brief_world(13, 8, limits=Limits(peers_max=6, links_target=3)) as sim:
        await sim.start(0)
        for number in range(1, 7):
            await sim.start(number, bootstrap=0)
        await trio.sleep(40)
        assert all(len(node.runtime.transport.peers()) > 2 for node in nodes(sim))
        newcomer = await sim.start(7, bootstrap=0)
        assert isinstance(newcomer.mode, OneByteMode)
        with trio.fail_after(30):
            while newcomer.mode.logs.probes < 7 * BRIEF_STEPS:
                await trio.sleep(1)


async def test_two_halves_converge_after_a_network_split(autojump_clock: object) -> None:
    async with brief_world(4, 4) as sim:
        await sim.start_all()
        await trio.sleep(3)
        peers = [machine.peer for machine in sim.machines]
        cut = sim.network.cut(peers[:2], peers[2:])
        await trio.sleep(60)
        assert len({node.mode.logs.digest() for node in nodes(sim)}) == 2
        sim.network.heal([cut])
        await trio.sleep(30)
        assert len(await all_finish(sim, within_s=120)) == 1
        assert nodes(sim)[0].mode.logs.probes == 4 * BRIEF_STEPS


async def test_a_newcomer_replays_what_it_missed(autojump_clock: object) -> None:
    async with brief_world(5, 4) as sim:
        for number in range(3):
            await sim.start(number, bootstrap=0 if number else None)
        await trio.sleep(30)
        await sim.start(3, bootstrap=1)
        await trio.sleep(5)
        assert nodes(sim)[3].mode.applied.probes >= 3 * BRIEF_STEPS
        assert len(await all_finish(sim, within_s=120)) == 1


async def wait_first_step(node: Node[OneByteMode]) -> None:
    while not node.step:
        await trio.sleep(0.1)


async def test_first_member_behind_a_rendezvous_starts_and_later_ones_catch_up(
    autojump_clock: object,
) -> None:
    """A rendezvous handshakes and lists members like any neighbor, but never has probes to sync."""
    async with world(17, 4) as sim, rendezvous_on(sim, sim.machines[3]):
        first = await sim.start(0, bootstrap=3)
        assert isinstance(first.mode, OneByteMode)
        with trio.fail_after(10):
            await wait_first_step(first)
        await trio.sleep(10)
        made = first.mode.logs.probes
        second = await sim.start(1, bootstrap=3)
        assert isinstance(second.mode, OneByteMode)
        with trio.fail_after(10):
            await wait_first_step(second)
        assert second.mode.applied.probes >= made > 0
        for number in (0, 1):
            sim.kill(number)
        third = await sim.start(2, bootstrap=3)
        assert isinstance(third.mode, OneByteMode)
        with trio.fail_after(60):  # It waits for as long as the members that the rendezvous lists may be up.
            await wait_first_step(third)


async def forge(liar: Node[OneByteMode], recipients: list[Node[OneByteMode]]) -> None:
    """Push a rival of the liar's last batch to ``recipients``."""
    last = liar.mode.logs.last(liar.mode.author.log)
    assert last is not None
    before = None if last.previous is None else liar.mode.logs._batches[last.previous]
    packed = make_batch(
        liar.contact.run_id, liar.runtime.signer, before, last.incarnation, last.clock, b"\x7f" * 5
    )
    for node in recipients:
        with contextlib.suppress(TransportError):
            stream = await liar.runtime.transport.open_stream(node.contact.local, LOG_PROTOCOL)
            await send_message(stream, Push(batches=[packed]))


async def test_equivocating_peer_is_excluded(autojump_clock: object) -> None:
    async with world(6, 5) as sim:
        await sim.start_all()
        await trio.sleep(15)
        liar, *honest = nodes(sim)
        await forge(liar, honest[:2])
        await trio.sleep(20)
        sim.kill(0)
        assert len(await all_finish(sim, within_s=200)) == 1
        assert all(node.mode.logs.head(liar.mode.author.log).forked for node in honest)
        assert all(
            liar.contact.local in node.contact.reputation.refusals
            or node.contact.reputation.refusals["equivocation"]
            for node in honest
        )


async def test_snapshots_are_certified_and_older_batches_pruned(autojump_clock: object) -> None:
    longer = parse_run_spec(spec_as_toml(SNAPPING).replace("steps = 400", "steps = 600"))
    async with world(7, 4, longer) as sim:
        await sim.start_all()
        assert len(await all_finish(sim, within_s=300)) == 1
        await idle(60)
        for node in nodes(sim):
            certified = node.mode.snapshots.certified
            assert certified is not None
            assert certified.snapshot.probes >= 2100
            assert len(certified.certificate.votes) >= 2
            assert sum(len(batch.probes) for batch in node.mode.logs.counting()) < 1200
            assert node.mode.logs.probes == 4 * 600
            verification = await node.mode.keeper.verify()
            assert verification.comes_back
            assert verification.counts_alike
            assert verification.settled > 0


async def test_a_newcomer_begins_from_a_snapshot(autojump_clock: object) -> None:
    async with world(8, 4, SNAPPING) as sim:
        for number in range(3):
            await sim.start(number, bootstrap=0 if number else None)
        await trio.sleep(60)
        newcomer = await sim.start(3, bootstrap=1)
        assert isinstance(newcomer.mode, OneByteMode)
        await trio.sleep(10)
        assert newcomer.mode.applied.probes >= 3 * 400
        assert sum(len(batch.probes) for batch in newcomer.mode.logs.counting()) < 750
        assert len(await all_finish(sim, within_s=120)) == 1
        fresh = synthetic_learner(SNAPPING, run_id(SNAPPING), "fresh")
        assert newcomer.mode.learner.digest() != fresh.digest()


async def test_unsealed_batch_survives_adopting_a_snapshot(
    autojump_clock: object,
) -> None:
    """The node is cut off until the others prune what it lacks. It adopts their state in the middle of a batch."""
    longer = parse_run_spec(spec_as_toml(SNAPPING).replace("steps = 400", "steps = 800"))
    async with world(15, 3, longer) as sim:
        for machine in sim.machines:
            machine.costs = Costs(step_s=0.1)
        await sim.start_all()
        await trio.sleep(4)
        peers = [machine.peer for machine in sim.machines]
        cut = sim.network.cut(peers[2:], peers[:2])
        await trio.sleep(36)
        sim.network.heal([cut])
        late = nodes(sim)[2]
        log, unsealed_at_reset = late.mode.author.log, []
        begin_from = late.mode.applied.begin_from

        def begin(*args: Any) -> None:
            unsealed_at_reset.append(late.mode.author.unsealed)
            begin_from(*args)

        late.mode.applied.begin_from = begin  # type: ignore[method-assign]
        assert len(await all_finish(sim, within_s=300)) == 1
        assert unsealed_at_reset[0] > 0
        assert late.mode.author.log == log
        assert late.mode.applied.exact


async def test_node_restarts_from_a_snapshot_and_its_archive(autojump_clock: object) -> None:
    async with world(9, 3, SNAPPING) as sim:
        await sim.start_all()
        await trio.sleep(60)
        assert nodes(sim)[1].mode.keeper.archive.base is not None
        sim.kill(1)
        for path, _ in await sim.machines[1].disk.list("checkpoints"):
            await sim.machines[1].disk.delete(path)
        await trio.sleep(2)
        await sim.start(1)
        await trio.sleep(5)
        assert len(await all_finish(sim, within_s=120)) == 1


async def test_false_snapshot_gets_no_votes(autojump_clock: object) -> None:
    async with world(10, 4, SNAPPING) as sim:
        await sim.start_all()
        liar = nodes(sim)[0]
        honest_state = liar.mode.learner.state_without
        liar.mode.learner.state_without = lambda gone: bytes(len(honest_state(gone)))  # type: ignore[method-assign]
        await all_finish(sim, within_s=300)
        await idle(60)
        for node in nodes(sim)[1:]:
            assert node.mode.snapshots.certified is not None
            votes = node.mode.snapshots.certified.certificate.votes
            assert all(liar.contact.local.encode() not in packed for packed in votes)
        assert sum(node.contact.reputation.refusals["false-snapshot"] for node in nodes(sim)) > 0


# --- random faults -------------------------------------------------------------------------------------------


async def run_random_faults(seed: int, spec: RunSpec = SPEC) -> None:
    """Inject seeded faults and forks for about 90 s, then check that all nodes converge to identical weights."""
    rng = random.Random(seed)
    count = rng.randint(3, 7)
    async with world(seed, count, spec) as sim:
        await sim.start_all()
        liar = rng.randrange(1, count) if rng.random() < 0.7 else None
        cuts = []
        for _ in range(rng.randint(4, 14)):
            await trio.sleep(rng.uniform(0.2, 12))
            number = rng.randrange(count)
            up = sim.machines[number].node is not None
            match rng.choice(["kill", "power", "leave", "cut", "heal", "break", "fork", "start", "lose"]):
                case "kill" if up:
                    sim.kill(number)
                case "power" if up:
                    sim.power_cut(number)
                case "leave" if up:
                    await sim.leave(number)
                case "cut":
                    peers = [machine.peer for machine in sim.machines]
                    rng.shuffle(peers)
                    half = rng.randint(1, count - 1)
                    cuts.append(sim.network.cut(peers[:half], peers[half:], one_way=rng.random() < 0.3))
                case "heal" if cuts:
                    sim.network.heal([cuts.pop()])
                case "break" if up:
                    sim.network.break_all(sim.machines[number].peer)
                case "fork" if liar is not None and sim.machines[liar].node is not None:
                    node = sim.machines[liar].node
                    assert isinstance(node.mode, OneByteMode)
                    if node.mode.logs.last(node.mode.author.log) is not None:
                        others = [other for other in nodes(sim) if other is not node]
                        await forge(node, rng.sample(others, rng.randint(0, len(others))))
                case "start" if not up:
                    sim.switch_on(number)
                case "lose" if not up:
                    for path, _ in await sim.machines[number].disk.list("records"):
                        await sim.machines[number].disk.delete(path)
        sim.network.heal(cuts)
        for machine in sim.machines:
            if machine.node is None and machine.number != liar and not machine.wanted:
                await machine.ended.wait()
                sim.switch_on(machine.number)
        if liar is not None and sim.machines[liar].node is not None:
            sim.kill(liar)
        await trio.sleep(60)
        hashes = await all_finish(sim, within_s=1800)
        assert len(hashes) == 1, {
            node.contact.local[-4:]: node.mode.learner.digest().hex()[:8] for node in nodes(sim)
        }
        if spec is SPEC:
            fresh = synthetic_learner(SPEC, run_id(SPEC), "fresh")
            counting = nodes(sim)[0].mode.logs.counting()
            fresh.apply([ProbeRun(b.log, b.first, b.clock, b.probes) for b in counting])
            assert hashes == {fresh.digest()}
        assert all(node.mode.diverged is None for node in nodes(sim))


async def test_weights_converge_after_random_faults(autojump_clock: object) -> None:
    await run_random_faults(1)


@pytest.mark.sweep(every=2)
@pytest.mark.parametrize("seed", range(200, 202))
async def test_weights_converge_after_random_faults_with_snapshots(autojump_clock: object, seed: int) -> None:
    await run_random_faults(seed, SNAPPING)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(200))
async def test_weights_converge_after_random_faults_for_200_seeds(autojump_clock: object, seed: int) -> None:
    await run_random_faults(seed, SNAPPING)


async def test_weights_that_are_about_to_overflow_are_reported(autojump_clock: object) -> None:
    async with brief_world(1, 1) as sim:
        (node,) = await sim.start_all()
        await trio.sleep(3)
        assert not node.problems()
        node.mode.learner.state.values[0] = -(1 << 30) - (1 << 29)
        await all_finish(sim, within_s=120)
        assert "At twice that size it overflows" in node.current_problem()
        assert "lower step_size" in node.current_problem()

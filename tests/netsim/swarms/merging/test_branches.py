"""Members that trained apart meet again. Each member's steps raise weights of its own, which shows what is kept."""

import dataclasses
import random
from types import SimpleNamespace

import pytest
import trio
from msgspec.structs import replace

from gossamer.common.errors import GossamerError
from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.gossip.blobs.manifests import FOLDER
from gossamer.gossip.merge.history.rivals import HOLD_S
from gossamer.gossip.merge.rules.work import with_tokens
from gossamer.netsim.checkers.swarm import FinalAgreement
from gossamer.netsim.learners.quadratic import Quadratic, QuadraticProblem
from gossamer.netsim.world.determinism import SimClock, fast_sleep
from gossamer.netsim.world.network import LinkModel, open_sim_network
from gossamer.netsim.world.queries import global_weights_of, wait_for_recovery
from gossamer.netsim.world.trainer import trainer_of
from gossamer.netsim.world.world import World
from gossamer.node.costs import Costs
from gossamer.node.history.run_history import RunHistory
from gossamer.node.model.kept_branches import branch_weights
from gossamer.node.weights.branches.lineage import tokens_trained
from gossamer.node.weights.branches.means import BranchMeans
from gossamer.training.data.sharing import SharedReader
from gossamer.training.inner.learner import SliceReport
from gossamer.training.spec.run_spec import parse_run_spec, run_id
from tests.conftest import deterministic_run
from tests.netsim.checked_world import merging_every
from tests.netsim.waiting import idle, until

SPEC = parse_run_spec("""
name = "branches"
outliers = "keep"
train.steps = 4000
exchange.every_steps = 4
merge = { wait_s_max = 10, period_s = 5 }
outer = { momentum = 0.0, wire = "fp32", variance_correction = false }
""")
STRANGERS = replace(SPEC, merge=replace(SPEC.merge, newcomers="earned"))
RARE, RARE_STRANGERS = (merging_every(16, each, step_s=2) for each in (SPEC, STRANGERS))
"""For members that stay apart for minutes, in which these too make more merges than ``SHORT_MEMORY`` holds."""
SHORT_MEMORY = dataclasses.replace(DEFAULT_LIMITS, merge_records_kept=8, merge_records_kept_max=8)
MARK, LANES, BATCH = 1e-4, 8, SPEC.train.batch
ADA, BO, CY = range(3)


@dataclasses.dataclass
class Data:
    name: bytes
    tokens = 10**6

    def __len__(self):
        return self.tokens

    def digest(self):
        return self.name


class Marking(Quadratic):
    def __init__(self, friends, machine):
        spec = friends.spec
        super().__init__(spec, QuadraticProblem(), run=run_id(spec), peer=machine.peer, part=None)
        reader = SharedReader(
            Data(machine.peer.encode() if friends.own_data else b"shared"),
            run=run_id(spec),
            peer=machine.peer,
        )
        self.reader = friends.readers.setdefault(machine.number, reader)
        self.friends, self.number, friends.initial = friends, machine.number, self.read()

    def run_slice(self, steps):
        self.reader.take(steps * BATCH)
        if self.friends.are_apart:
            self._live[self.number :: LANES] += self.friends.marks[self.number] * steps
            self.friends.steps[self.number] += steps
        self.step, self.tokens = self.step + steps, self.tokens + steps * BATCH
        return SliceReport(steps, steps * BATCH, 1.0)

    def evaluate(self, values=None, *, bytes_max=None):
        moved = ((self.read() if values is None else values) - self.friends.initial) / MARK
        own, other = (float(moved[number::LANES].mean()) for number in (self.number, 1 - self.number))
        return self.friends.loss(own, other) if self.friends.loss else 1.0


class Friends:
    """``loss`` maps two members' steps in a model to the held-out loss. Unless ``same_data``, their data differs."""

    def __init__(self, spec, loss, same_data):
        self.loss, self.own_data = loss, loss and not same_data
        self.spec, self.readers, self.are_apart = spec, {}, False
        self.steps, self.marks = [0] * LANES, [MARK] * LANES

    @property
    def modes(self):
        return [machine.node.mode for machine in self.world.machines]

    def kept(self, number, weights=None):
        """Return the share of a member's steps apart that is in the merged model."""
        weights = self.modes[0].merge_host.global_weights if weights is None else weights
        return float((weights - self.initial)[number::LANES].mean()) / (MARK * self.steps[number])

    def dropped(self):
        return [mode.merge_host.progress.discarded["branch"] / BATCH for mode in self.modes]

    async def take_turns(self, *shifts):
        """Each shift is the members that are on, and for how many seconds."""
        for machine in self.world.machines:
            await self.world.leave(machine.number)
        self.are_apart = True
        for numbers, seconds in shifts:
            for number in numbers:
                await self.world.start(number)
            await trio.sleep(seconds)
            for number in numbers:
                await self.world.leave(number)
        self.are_apart = False
        for machine in self.world.machines:
            await self.world.start(machine.number)
        await self.agree()

    async def split(self, count, seconds):
        await self.cut(count, seconds)
        await self.agree()

    async def cut(self, count, seconds):
        peers = [machine.peer for machine in self.world.machines]
        self.world.network.cut(peers[:count], peers[count:])
        self.are_apart = True
        await trio.sleep(seconds)
        self.are_apart = False
        self.world.network.heal()

    async def agree(self):
        with trio.fail_after(120):
            while len({head for mode in self.modes for head in (mode.merger.head, mode.merge_host.head)}) > 1:
                await trio.sleep(0.5)
        await trio.sleep(20)


def run(script, steps_s, spec=SPEC, limits=SHORT_MEMORY, loss=None, same_data=False):
    friends = Friends(spec, loss, same_data)

    async def main():
        async with (
            open_sim_network(random.Random(1), link=LinkModel(), limits=limits) as network,
            trio.open_nursery() as nursery,
        ):
            friends.world = World(network, nursery, spec=spec, seed=1, learners=lambda m: Marking(friends, m))
            friends.world.measures = ["curve"] if loss else []
            for step_s in steps_s:
                friends.world.add_machine(costs=Costs(step_s=step_s))
            await friends.world.start_all()
            await trio.sleep(30)
            await script(friends)
            nursery.cancel_scope.cancel()

    with deterministic_run(1), fast_sleep():
        trio.run(main, clock=SimClock())


@pytest.mark.parametrize("seconds", [(100, 300), (100, 200, 100)], ids=["two", "three"])
def test_shifts_are_averaged_by_their_tokens(seconds):
    async def script(friends):
        await friends.take_turns(*(([number], each) for number, each in enumerate(seconds)))
        history = RunHistory()
        history.count_merges(friends.modes[0].merger.chain, SPEC)
        for number, each in enumerate(seconds):
            assert friends.kept(number) == pytest.approx(each / sum(seconds), abs=0.06)
            share = history.contribution_of(friends.world.machines[number].peer).share
            assert share == pytest.approx(each / sum(seconds), abs=0.1)
        assert not any(mode.merge_host.progress.discarded.total() for mode in friends.modes)

    run(script, [2] * len(seconds))


def test_a_combination_lowers_no_members_count_of_merges():
    async def script(friends):
        await friends.cut(1, 120)
        histories = [RunHistory() for _ in friends.modes]

        def merges():
            for history, mode in zip(histories, friends.modes, strict=True):
                history.count_merges(mode.merger.chain, SPEC)
            peers = (machine.peer for machine in friends.world.machines)
            return [
                history.contribution_of(peer).merges for history, peer in zip(histories, peers, strict=True)
            ]

        await until(lambda: any(mode.merger.rivals.deferred_to() for mode in friends.modes), 60)
        before = merges()
        await friends.agree()
        assert all(now >= then for now, then in zip(merges(), before, strict=True))

    run(script, [2, 2], limits=DEFAULT_LIMITS)


def test_member_keeps_waiting_for_the_deciding_side_when_its_heartbeats_are_late(monkeypatch):
    monkeypatch.setattr(BranchMeans, "compare", lambda *_: trio.sleep_forever())

    async def script(friends):
        await friends.cut(2, 90)
        merger = friends.modes[CY].merger
        await until(merger.rivals.deferred_to, 60)
        await trio.sleep(5)
        head = merger.head
        await friends.cut(2, 25)
        assert merger.head == head

    run(script, [2, 2, 2], replace(SPEC, merge=replace(SPEC.merge, period_s=15)))


def test_minutes_of_two_members_do_not_replace_hours_of_one():
    async def script(friends):
        await friends.take_turns(([ADA], 600), ([BO, CY], 40))
        assert friends.kept(ADA) > 0.8
        assert min(friends.kept(BO), friends.kept(CY)) > 0.02

    run(script, [2, 2, 2], RARE)


def test_members_that_were_only_away_continue_from_the_latest_merge():
    async def script(friends):
        await friends.world.leave(BO)
        await friends.world.leave(CY)
        friends.are_apart = True
        await trio.sleep(200)
        friends.are_apart = False
        await trio.sleep(20)
        await friends.world.start(BO)
        await friends.world.start(CY)
        await friends.agree()
        assert friends.kept(ADA) > 0.95
        assert friends.dropped() == [0, 0, 0]

    run(script, [2, 2, 2], RARE)


def test_a_finished_model_is_not_replaced_by_a_branch_with_more_merges():
    async def script(friends):
        await friends.split(1, 400)
        assert all(mode.has_final_merge() for mode in friends.modes)
        assert friends.kept(ADA) > 0.5
        assert friends.kept(BO) > 0.2

    run(script, [0.5, 3], replace(RARE, train=replace(SPEC.train, steps=300)))


def test_a_stranger_that_has_finished_alone_returns_to_the_others():
    async def script(friends):
        world, failures = friends.world, []
        peers = [machine.peer for machine in world.machines]
        world.network.cut(peers[:1], peers[1:])
        await trio.sleep(120)
        assert [mode.has_final_merge() for mode in friends.modes] == [True, False, False]
        world.network.heal()
        world.core = (ADA, BO, CY)
        checker = FinalAgreement(world, lambda *failure: failures.append(failure), healing_s_max=0.0)
        checker.attach(world.machines[BO], world.machines[BO].node)
        with trio.fail_after(400):
            while friends.modes[ADA].merge_host.head != friends.modes[BO].merge_host.head:
                checker.sample(trio.current_time())
                await trio.sleep(1)
        assert friends.dropped()[ADA] > 0
        assert not friends.modes[BO].has_final_merge()
        await trio.sleep(10)
        assert friends.modes[ADA].node.phase == "training"
        assert failures == []

    run(script, [0.5, 2, 2], replace(RARE_STRANGERS, train=replace(SPEC.train, steps=150)), DEFAULT_LIMITS)


@pytest.mark.parametrize("limits", [SHORT_MEMORY, DEFAULT_LIMITS], ids=["old fork", "recent fork"])
def test_a_dropped_branch_is_counted_announced_kept_and_read_again(limits, log_entries):
    async def script(friends):
        await friends.take_turns(([ADA], 300), ([BO], 450))
        assert friends.kept(ADA) == pytest.approx(0, abs=0.01)
        assert any("gossamer export --branch 1" in entry.get("fix", "") for entry in log_entries)
        read = sum(mode.trainer.step for mode in friends.modes) - friends.steps[ADA]
        assert friends.readers[BO].positions.sum() / BATCH == pytest.approx(read, rel=0.1)
        await friends.world.leave(ADA)
        ada = await friends.world.start(ADA)
        await trio.sleep(1)
        assert friends.dropped() == [pytest.approx(friends.steps[ADA], rel=0.05), 0]
        weights, _ = await branch_weights(ada.runtime.disk, 1, trainer_of(ada).in_background)
        assert friends.kept(ADA, weights) == pytest.approx(1, abs=0.02)
        with pytest.raises(GossamerError, match="no branch with the number 2"):
            await branch_weights(ada.runtime.disk, 2, trainer_of(ada).in_background)

    run(
        script,
        [2, 2],
        RARE,
        limits=limits,
        loss=lambda *steps: 1 + min(steps) - max(steps) / 1e3,
        same_data=True,
    )


def test_one_stranger_yields_to_two_however_old_the_fork_is():
    async def script(friends):
        await friends.split(1, 600)
        assert friends.dropped() == [pytest.approx(friends.steps[ADA], rel=0.1), 0, 0]

    run(script, [2, 8, 8], RARE_STRANGERS)


@pytest.mark.parametrize("count", [1, 2])
def test_strangers_without_held_out_data_heal_without_averaging_unchecked_weights(count):
    async def script(friends):
        await friends.split(count, 200)
        first, last = friends.kept(0), friends.kept(3)
        assert min(first, last) == pytest.approx(0, abs=0.01)
        assert count == 2 or last > 0.2
        assert friends.dropped()[0 if first < last else 3] > 80

    run(script, [2] * 4, RARE_STRANGERS)


@pytest.mark.parametrize(("shorter", "longer"), [(ADA, BO), (BO, ADA)])
def test_only_the_longer_branch_is_kept_if_the_mean_is_worse_than_both(shorter, longer):
    async def script(friends):
        await friends.take_turns(([shorter], 150), ([longer], 250))
        assert (friends.kept(shorter), friends.kept(longer)) == pytest.approx((0, 1), abs=0.02)
        assert friends.dropped()[shorter] == pytest.approx(friends.steps[shorter], rel=0.15)
        assert [len(friends.modes[each].branches.saved.kept) for each in (shorter, longer)] == [1, 0]

    run(script, [2, 2], RARE, loss=lambda own, other: 1 + min(own, other))


def test_a_branch_without_a_friends_data_does_not_remain_the_best_merge():
    async def script(friends):
        await friends.take_turns(([ADA], 300), ([BO], 300))
        await trio.sleep(150)
        for mode in friends.modes:
            curve = mode.recorder.curve
            assert min(point.loss for point in curve.points) < curve.best.point.loss - 0.2
            assert (curve.is_rising, curve.better_merge()) == (False, None)

    run(script, [2, 2], RARE, loss=lambda own, other: 3 - own / 100)


@pytest.fixture
def slow_comparisons(monkeypatch):
    """Make the evaluation of two branches outlast the other side's first hold. Returns the members that began one."""
    compare, began = BranchMeans.compare, []

    async def slowly(means, *arguments, **options):
        began.append(means._host.local)
        await trio.sleep(HOLD_S + 40)
        return await compare(means, *arguments, **options)

    monkeypatch.setattr(BranchMeans, "compare", slowly)
    return began


def test_no_step_is_taken_between_the_evaluations_of_two_branches(monkeypatch):
    loss, steps = BranchMeans._loss, []

    async def noting_the_step(means, *arguments):
        await trio.sleep(5)
        steps.append(means._trainer.step)
        return await loss(means, *arguments)

    monkeypatch.setattr(BranchMeans, "_loss", noting_the_step)

    async def script(friends):
        await friends.split(1, 60)
        assert steps == steps[:1] * 3 != []

    run(script, [2, 2], loss=lambda own, other: 1.0)


def test_sides_reunite_although_the_evaluation_is_slow(slow_comparisons):
    async def script(friends):
        await friends.cut(1, 60)
        await until(lambda: len({mode.merger.head for mode in friends.modes}) == 1, 400)
        assert len(slow_comparisons) == 1

    run(script, [4, 4], limits=DEFAULT_LIMITS)


def test_a_downloaded_branch_is_combined_after_its_member_has_left(slow_comparisons):
    async def script(friends):
        await friends.cut(1, 60)
        await until(lambda: slow_comparisons, 60)
        other, deciding = sorted(friends.world.machines, key=lambda machine: machine.peer in slow_comparisons)
        friends.world.power_cut(other.number)
        await trio.sleep(HOLD_S + 80)
        assert friends.kept(other.number, global_weights_of(deciding.node)) > 0.1

    run(script, [4, 4])


def test_a_branch_that_has_diverged_is_not_averaged():
    async def script(friends):
        friends.marks[CY] = float(friends.initial.std())
        await friends.split(2, 300)
        assert friends.kept(CY) == pytest.approx(0, abs=0.01)
        assert friends.dropped()[CY] > 100

    run(script, [2, 2, 2], RARE)


def test_a_friend_that_finishes_offline_does_not_end_the_run_and_keeps_its_model():
    async def script(friends):
        ada, world = friends.modes[ADA], friends.world
        world.network.split(lambda peer: peer == world.machines[ADA].peer)
        ada.request_finish(cancel=False)
        await ada.wait_finished()
        finished = ada.merges.last.weights_hash
        world.network.heal()
        await friends.agree()
        assert [mode.node.phase for mode in friends.modes] == ["training"] * 3
        assert not ada.early_stopping.reason
        assert ada.trainer.stage[1] < 0.1 * SPEC.train.steps
        assert (await ada.kept_branch(1))[0].hash.hex() == finished

    run(script, [2] * 3)


def test_a_combination_is_fetched_again_after_its_weights_are_lost():
    async def script(friends):
        await friends.split(1, 150)
        ada, disk = friends.modes[ADA], friends.world.machines[ADA].disk
        assert ada.merger.head_record.record.combines
        await friends.world.leave(ADA)
        await disk.delete(*disk.files_in(FOLDER))
        await wait_for_recovery(await friends.world.start(ADA), 30)
        assert friends.modes[ADA].merge_host.head == ada.merger.head

    run(script, [2, 2], replace(SPEC, train=replace(SPEC.train, steps=40)))


@pytest.mark.parametrize("count", [1, 2])
def test_strangers_keep_both_branches_if_the_mean_does_no_harm(count):
    async def script(friends):
        await friends.split(count, 60)
        assert min(map(friends.kept, range(4))) > 0.1
        assert friends.dropped() == [0] * 4

    run(script, [2] * 4, STRANGERS, loss=lambda own, other: 1.0)


def test_strangers_refuse_a_branch_that_does_slight_harm():
    async def script(friends):
        await friends.split(1, 60)
        assert friends.kept(ADA) == pytest.approx(0, abs=0.01)
        assert friends.dropped() == [pytest.approx(friends.steps[ADA], rel=0.4), 0, 0]
        assert not any(entry.dropped for entry in friends.modes[BO].merger.chain.current_round.work)

    run(script, [2] * 3, STRANGERS, loss=lambda own, other: 1 - own / 1e3)


def test_a_dropped_branch_counts_the_tokens_that_its_records_have_capped():
    def merge(round_, weight):
        contributors = [SimpleNamespace(peer="ada", weight=weight)]
        work = with_tokens(round_.work, {"ada": min(weight, 16)})
        record = SimpleNamespace(
            parent=round_, work=work, contributors=contributors, combines=None, review=None
        )
        return SimpleNamespace(record=record)

    records = [merge(SimpleNamespace(work=()), 40)]
    for weight in (23, 8):
        records.append(merge(records[-1].record, weight))
    chain = SimpleNamespace(records=lambda: records, round_after=lambda parent: parent)
    assert [tokens_trained(counted, chain, "ada") for counted in (0, 8, 24, 40)] == [0, 8, 31, 71]


async def add_volunteers(friends):
    for _ in range(3):
        machine = friends.world.add_machine(costs=Costs(step_s=2))
        await friends.world.switch_on(machine.number, bootstrap=[ADA, BO]).wait()
    await trio.sleep(40)


async def cut_off_the_voters(friends):
    """Three volunteers without a vote join the two founders, whose router then fails."""
    await add_volunteers(friends)
    await friends.cut(2, 80)


def test_voters_combine_the_branch_of_volunteers_that_have_elected_themselves():
    async def script(friends):
        await cut_off_the_voters(friends)
        await friends.agree()
        assert min(map(friends.kept, range(5))) > 0.1
        assert len(friends.modes[ADA].merger.chain.current_round.members) == 2
        assert not any(mode.merger.warning for mode in friends.modes)

    run(script, [2, 2], STRANGERS, DEFAULT_LIMITS, loss=lambda own, other: 1.0)


@pytest.mark.system
def test_voters_without_merges_of_their_own_catch_volunteers_that_keep_merging(slow_comparisons, monkeypatch):
    async def script(friends):
        await add_volunteers(friends)
        for mode in friends.modes[:2]:
            monkeypatch.setattr(mode.merger._rotation, "due", lambda *_, **__: False)
            monkeypatch.setattr(mode.branches, "believes", lambda *_: True)
        await friends.cut(2, 80)
        assert friends.modes[CY].merger.head != friends.modes[ADA].merger.head
        await until(lambda: len({mode.merger.head for mode in friends.modes}) == 1, 900)
        assert slow_comparisons

    run(script, [2, 2], STRANGERS, DEFAULT_LIMITS, loss=lambda own, other: 1.0)


def test_a_lasting_split_is_a_problem_on_both_sides(monkeypatch):
    monkeypatch.setattr(BranchMeans, "compare", lambda *_, **__: trio.sleep_forever())

    async def script(friends):
        await cut_off_the_voters(friends)
        await idle(170)
        for mode in friends.modes:
            assert any("on another branch" in text and "gossamer join" in text for text in mode.problems())

    run(script, [2, 2], RARE_STRANGERS, DEFAULT_LIMITS, loss=lambda own, other: 1.0)

"""The outer momentum follows from the owners' reports, and no minority of them can steer it."""

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from gossamer.gossip.merge.messages import PartitionResult, Verdict
from gossamer.gossip.merge.rules.record import RecordRefused, median_dispersion
from gossamer.gossip.merge.rules.validation import check_record
from gossamer.node.weights.merging.overshoot import OvershootWarning
from gossamer.training.outer import partitions
from gossamer.training.outer.state import outer_optimizer_of
from gossamer.training.outer.swarm_scaling import momentum_share
from gossamer.training.spec.defaults import for_strangers
from gossamer.training.spec.run_spec import parse_run_spec
from tests.netsim.swarms.robust_runs import head, merges, records, run, start
from tests.netsim.waiting import until

TOML = 'name = "momentum"\ntrain.steps = 6000\nexchange.every_steps = 20\n'
SPEC = parse_run_spec(TOML)
RESCALED = "outer.variance_correction = true"


def momentum_of(node):
    return SPEC.outer.momentum * node.mode.merge_host.state.stage.momentum_share


def misreporting(dispersion):
    def corrupt(node):
        host = node.mode.merge_host
        honest = host.sums.sum_partition

        async def sum_partition(*arguments):
            result = await honest(*arguments)
            return replace(result, verdict=replace(result.verdict, dispersion=dispersion))

        host.sums.sum_partition = sum_partition

    return corrupt


@pytest.mark.parametrize("robust", ["true", "false"])
def test_momentum_rises_once_only_noise_is_left_and_ends_when_a_member_is_alone(robust):
    async def script(world):
        nodes = await start(world)
        await merges(nodes, 1)
        first = momentum_of(nodes[0])
        await merges(nodes, 10)
        assert first < momentum_of(nodes[0]) == pytest.approx(1 - 1000 / head(nodes[0]).dispersion)
        for number in (1, 2, 3):
            world.stop(number)
        await until(lambda: len(head(nodes[0]).contributors) == 1, 120)
        await merges(nodes[:1], 2)
        assert momentum_of(nodes[0]) == 0

    run(script, spec=parse_run_spec(f"{TOML}merge.robust = {robust}"))


@pytest.mark.parametrize("claimed", [1000, 1_000_000])
def test_neither_an_owner_nor_the_proposer_chooses_the_dispersion(claimed, monkeypatch):
    monkeypatch.setattr(partitions, "PARTITION_VALUES_MIN", 1)
    monkeypatch.setattr(partitions, "_ALIGNMENT", 1)

    async def script(world):
        nodes = await start(world, misreporting(claimed))
        await merges(nodes, 8)
        record, mode = head(nodes[0]), nodes[0].mode
        assert claimed in [verdict.dispersion for verdict in record.review.verdicts]
        assert 1000 < record.dispersion <= 2000
        round_, signer = mode.merger.chain.round_after(record.parent), nodes[0].contact.swarm.signer
        with pytest.raises(RecordRefused, match="did not report"):
            check_record(replace(record, dispersion=claimed), round_, mode.merge_host.shape, signer)

    run(script, spec=SPEC, checked=False)


@pytest.mark.parametrize(("seed", "is_seen"), [(1, False), (2, True)])
def test_among_strangers_a_false_dispersion_is_evidence(seed, is_seen):
    """A liar that proposes the merge of its first false sum blocks the honest owners, so no peer sees that sum."""

    async def script(world):
        nodes, liar = await start(world, misreporting(1_000_000)), world.machines[-1].peer
        await merges(nodes, 12)
        assert max(each.review.verdicts[0].dispersion for each in records(nodes[0])) <= 2000
        assert liar not in [each.peer for each in head(nodes[0]).contributors]
        assert {liar in node.contact.reputation.block_list for node in nodes} == {is_seen}

    run(script, spec=for_strangers(SPEC), seed=seed)


def test_an_owner_of_most_partitions_has_one_say():
    def sums(*values):
        return [
            PartitionResult(partition=0, blob=None, update=None, verdict=Verdict(dispersion=each))
            for each in values
        ]

    assert median_dispersion([sums(*[9000] * 6), sums(1400), sums(1500, UNSET)]) == 1500
    assert median_dispersion([sums(9000), sums(1400)]) == 1400
    assert median_dispersion([sums(UNSET)]) is UNSET


@pytest.mark.parametrize(("members", "momentum"), [(1, 0), (4, 0.5), (16, 0.75), (400, 0.9)])
def test_no_claim_exceeds_the_momentum_of_independent_members(members, momentum):
    assert SPEC.outer.momentum * momentum_share(SPEC, [100] * members, 1000.0) == pytest.approx(momentum)


def test_a_closing_merge_is_the_plain_mean():
    closing = outer_optimizer_of(SPEC.outer).for_update(4 * 4096, 4096)
    assert (closing.rate, closing.momentum_factor) == (1, 0)


@pytest.mark.parametrize(
    ("toml", "members", "warnings"),
    [
        (RESCALED, 2, 0),
        (RESCALED, 4, 1),
        (f"{RESCALED}\nouter.rate = 0.4\nouter.momentum = 0.8", 4, 0),
        ('model.kind = "huggingface"', 16, 0),
        ("", 16, 0),
    ],
)
def test_an_unstable_outer_step_is_reported_once(toml, members, warnings, log_entries):
    warning = OvershootWarning(parse_run_spec(f'name = "run"\n{toml}'))
    for _ in range(2):
        warning.merged([10**6] * members)
    assert len(log_entries) == warnings

"""Who seeds an update, and how long the voters allow for it to spread."""

import random

import pytest

from gossamer.gossip.merge.rules.blob_sizes import MergeRules, MergeShape
from gossamer.gossip.merge.rules.weighting import Weighting
from gossamer.node.weights.pacing.newcomers import Uplinks

MB = 1 << 20
RULES = MergeRules(replicas=2, weighting=Weighting(earned=True))
SHAPE = MergeShape((16 * MB,) * 16, updates=(MB,) * 16, rules=RULES)


@pytest.mark.parametrize(
    ("voters", "newcomers", "seeded", "spread_s"),
    [
        ([MB], [], 0, 0),
        ([MB], [MB], 0, 16),
        ([MB], [MB] * 16, 14, 32 + 4 * 32),
        ([MB], [0] * 16, 14, 32 + 4 * 32),
        ([16 * MB], [MB] * 16, 0, 16),
        ([MB] * 4, [MB] * 4, 0, 16),
    ],
)
def test_newcomers_seed_only_where_that_is_faster(voters, newcomers, seeded, spread_s):
    uplinks = Uplinks(voters, newcomers)
    assert (uplinks.seeded_readers(SHAPE), uplinks.spread_s(SHAPE)) == (seeded, spread_s)


@pytest.mark.parametrize("seed", range(20))
def test_reports_of_newcomers_cannot_delay_merges_much(seed):
    rng = random.Random(seed)
    newcomers = [10 ** rng.uniform(0, 9) for _ in range(rng.randint(1, 31))]
    assert Uplinks([MB], newcomers).spread_s(SHAPE) <= 2 * 16 * len(newcomers)


def test_one_voter_cannot_delay_merges_by_understating_its_uplink():
    honest, lying = (Uplinks([MB, MB, third], [0] * 16) for third in (MB, 1))
    assert lying.cycle_s(SHAPE) <= 1.5 * honest.cycle_s(SHAPE)

"""Partners are random. The "fast" choice prefers faster peers without excluding any."""

import random
from collections import Counter
from collections.abc import Collection

import pytest

from gossamer.node.weights.exchanges.partners import PEERS_REMEMBERED, Partners, in_random_order
from gossamer.p2p.transport import PeerId
from gossamer.training.spec.sections import PartnerChoice

PEERS = [PeerId(f"peer-{number}") for number in range(8)]


def partners(choice: PartnerChoice, blocked: Collection[PeerId] = ()) -> Partners:
    return Partners(
        choice,
        rng=random.Random(0),
        members=lambda: list(PEERS),
        may_mix_with=lambda peer: peer not in blocked,
    )


def test_random_order_is_a_uniform_permutation() -> None:
    drawn = [list(in_random_order(range(5), random.Random(seed))) for seed in range(200)]
    assert all(sorted(order) == list(range(5)) for order in drawn)
    for at in range(5):
        counts = [sum(order[at] == item for order in drawn) for item in range(5)]
        assert min(counts) > 20


@pytest.mark.parametrize("choice", ["random", "fast"])
@pytest.mark.parametrize("count", [1, 3, 8, 20])
def test_partners_are_distinct_and_allowed(choice: PartnerChoice, count: int) -> None:
    chooser = partners(choice, blocked=PEERS[:2])
    for _ in range(50):
        chosen = chooser.choose(count)
        assert len(set(chosen)) == len(chosen) <= count
        assert not set(chosen) & set(PEERS[:2])
        assert chosen


def test_fast_peers_are_preferred_but_slow_ones_still_chosen() -> None:
    counts = {}
    for choice in ("random", "fast"):
        chooser = partners(choice)
        counted: Counter[PeerId] = Counter()
        for _ in range(2000):
            (peer,) = chooser.choose(1)
            counted[peer] += 1
            chooser.pulled(peer, 10.0 if peer in PEERS[:4] else 0.1 + 0.01 * PEERS.index(peer))
        counts[choice] = counted
    slow = {choice: sum(counted[peer] for peer in PEERS[:4]) for choice, counted in counts.items()}
    assert 900 < slow["random"] < 1100
    # Both drawn peers are slow in 3 of 14 cases.
    assert 350 < slow["fast"] < 510
    assert min(counts["fast"].values()) > 0


def test_peer_that_became_faster_is_preferred() -> None:
    chooser = partners("fast")
    for peer in PEERS:
        chooser.pulled(peer, 1.0)
    for _ in range(20):
        chooser.pulled(PEERS[0], 0.1)
    counted = Counter(chooser.choose(1)[0] for _ in range(1000))
    assert counted[PEERS[0]] > 200, "it wins every pair it is in, which is one in four"


def test_remembered_peers_are_bounded() -> None:
    chooser = partners("fast")
    for number in range(2 * PEERS_REMEMBERED):
        chooser.pulled(PeerId(f"passer-by-{number}"), 1.0)
    assert len(chooser._took_s) == PEERS_REMEMBERED

"""Choosing which peer to evict for a newcomer."""

from hypothesis import given
from hypothesis import strategies as st

from gossamer.p2p.eviction import LOCAL, choose_eviction
from gossamer.p2p.transport import PeerId


def present(*ranges: str) -> list[tuple[PeerId, str]]:
    return [(PeerId(str(number)), ip_range) for number, ip_range in enumerate(ranges)]


def test_newest_peer_of_most_crowded_range_is_evicted() -> None:
    assert choose_eviction(present("a", "b", "a", "a", "b", "c"), "d") == "3"


def test_newcomer_from_equally_crowded_range_evicts_no_peer() -> None:
    assert choose_eviction(present(*[LOCAL] * 56), LOCAL) is None
    assert choose_eviction(present("a", "a", "b"), "b") is None
    assert choose_eviction(present("a", "b"), "c") is None
    assert choose_eviction([], "a") is None


@given(st.lists(st.sampled_from("abcd"), min_size=8, max_size=8), st.lists(st.sampled_from("abcdefgh")))
def test_eviction_always_evens_out_ranges(before: list[str], newcomers: list[str]) -> None:
    connected = present(*before)
    for number, ip_range in enumerate(newcomers):
        counts = sorted([r for _, r in connected].count(r) for r in "abcdefgh")
        if (evicted := choose_eviction(connected, ip_range)) is not None:
            connected = [(peer, r) for peer, r in connected if peer != evicted] + [
                (PeerId(f"new {number}"), ip_range)
            ]
            after = sorted([r for _, r in connected].count(r) for r in "abcdefgh")
            assert sum(n * n for n in after) < sum(n * n for n in counts)
        assert len(connected) == 8

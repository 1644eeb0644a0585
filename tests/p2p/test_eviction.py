"""Who gives way to a newcomer, and who stays."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from gossamer.p2p.eviction import LOCAL, gives_way
from gossamer.p2p.transport import PeerId


def present(*ranges: str) -> list[tuple[PeerId, str]]:
    return [(PeerId(str(number)), each) for number, each in enumerate(ranges)]


def test_the_latest_of_the_most_crowded_range_gives_way() -> None:
    assert gives_way(present("a", "b", "a", "a", "b", "c"), "d") == "3"


def test_who_comes_from_where_as_many_are_displaces_nobody() -> None:
    assert gives_way(present(*[LOCAL] * 56), LOCAL) is None
    assert gives_way(present("a", "a", "b"), "b") is None
    assert gives_way(present("a", "b"), "c") is None
    assert gives_way([], "a") is None


@given(st.lists(st.sampled_from("abcd"), min_size=8, max_size=8), st.lists(st.sampled_from("abcdefgh")))
def test_places_are_never_less_evenly_shared_afterwards(before: list[str], newcomers: list[str]) -> None:
    here = present(*before)
    for number, each in enumerate(newcomers):
        counts = sorted([r for _, r in here].count(r) for r in "abcdefgh")
        if (leaves := gives_way(here, each)) is not None:
            here = [(peer, r) for peer, r in here if peer != leaves] + [(PeerId(f"new {number}"), each)]
            after = sorted([r for _, r in here].count(r) for r in "abcdefgh")
            assert sum(n * n for n in after) < sum(n * n for n in counts)
        assert len(here) == 8

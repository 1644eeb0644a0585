import itertools
import random

import pytest
import torch
from blake3 import blake3

from gossamer.training.one_byte.coordinates import (
    NARROW_BIT,
    UNIT,
    Directions,
    moves_of,
    state_bytes,
    values_of,
)

RUN, LOG = bytes(32), bytes(range(16))


def directions(log=LOG):
    return Directions(RUN, log, layers=5, rank=6)


def test_known_probes_give_a_known_state():
    """Members of different releases must agree on this."""
    state = sum(directions().change(150, bytes(range(256)) * 2))
    assert blake3(state_bytes(state)).hexdigest(length=8) == "30ac92abcab21029"


def test_the_state_does_not_depend_on_how_probes_are_grouped():
    rng = random.Random(0)
    probes = rng.randbytes(700)
    cuts = [0, *sorted(rng.sample(range(1, 700), 9)), 700]
    parts = [
        sum(directions().change(40 + start, probes[start:end])) for start, end in itertools.pairwise(cuts)
    ]
    assert torch.equal(sum(parts), sum(directions().change(40, probes)))
    assert not torch.equal(sum(parts), sum(directions(bytes(16)).change(40, probes)))


@pytest.mark.parametrize("first", [0, 100])
@pytest.mark.parametrize("scale", [1e-4, 1e-2])
def test_a_sweep_and_a_word_express_any_change(first, scale):
    ours = directions()
    wanted = scale * torch.randn(ours.size, generator=torch.Generator().manual_seed(0))
    left, number = wanted.clone(), first
    while number < first + ours.size + 64:
        probes = ours.wide_probes(number, min(50, first + ours.size + 64 - number), left)
        left -= values_of(sum(ours.change(number, probes)))
        number += len(probes)
    assert left.norm() < 0.08 * wanted.norm()


def test_a_narrow_probe_moves_along_its_direction():
    ours = directions()
    wide, narrow = ours.change(7, ours.narrow_probe(-0.05))
    assert not wide.any()
    assert int(narrow.count_nonzero()) == 5 * 2 * 2
    assert torch.allclose(values_of(narrow), -0.05 * ours.narrow_direction(7), rtol=0.1)


def test_lengths_that_a_byte_cannot_hold_are_clipped_or_zero():
    ours = directions()
    assert UNIT * int(moves_of(ours.narrow_probe(float("inf")))) == pytest.approx(0.053, rel=0.01)
    assert ours.narrow_probe(float("nan")) == ours.narrow_probe(1e-9) == bytes([NARROW_BIT])

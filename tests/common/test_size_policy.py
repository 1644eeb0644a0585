"""The thresholds for large models."""

import pytest

from gossamer.common.size_policy import Scale, SizePolicy


def test_the_thresholds_that_members_share_are_unchanged():
    assert not SizePolicy.of(2**24 - 1).has_fine_partitions
    assert SizePolicy.of(2**24).has_fine_partitions
    assert not SizePolicy.of_weights(2**28).has_fixed_owners
    assert SizePolicy.of_weights(2**28 + 4).has_fixed_owners


@pytest.mark.parametrize("scale", [Scale(1, 1), Scale(1001, 1000), Scale(362_000_000, 43_168)])
def test_a_scaled_size_identifies_the_original(scale):
    assert all(scale.down(scale.up(count)) == count for count in range(3000))
    assert SizePolicy.of(scale.learner_values, scale).values == scale.model_values

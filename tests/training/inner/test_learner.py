"""Values given to a learner are of the right length and finite."""

import math

import pytest
import torch

from gossamer.training.inner.learner import check_values


@pytest.mark.parametrize("values", [torch.zeros(3), torch.zeros(4, 1), torch.tensor([0, 0, 0, math.nan])])
def test_misshapen_or_non_finite_values_are_rejected(values: torch.Tensor) -> None:
    check_values(torch.zeros(4), 4)
    with pytest.raises(ValueError, match=r"shape|finite"):
        check_values(values, 4)

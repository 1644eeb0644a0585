"""The shapes that ``--size`` chooses."""

import json

import numpy as np
import pytest

from gossamer.training.models import huggingface
from gossamer.training.models.definition.pretrained_config import PretrainedError
from gossamer.training.models.sized_model import shape_for
from gossamer.training.spec.models import PARAMETERS_MAX, SIZE_MAX


@pytest.mark.parametrize("tokens", [256, 16_384, 49_152, 50_257, 151_669, 262_144])
def test_every_size_is_met_within_three_percent(tokens):
    for size in np.geomspace(10**7, SIZE_MAX, 200).astype(int).tolist():
        shape = shape_for(size, tokens)
        assert shape.parameters == pytest.approx(size, rel=0.03)
        assert shape.parameters <= PARAMETERS_MAX
        assert shape.vocabulary >= tokens
        assert shape.mlp_width >= shape.width


@pytest.mark.parametrize(("size", "layers", "width"), [(10**7, 6, 160), (360 * 10**6, 15, 1280)])
def test_transformers_counts_the_same_parameters(size, layers, width):
    shape = shape_for(size, 49_152)
    built = huggingface.inspect_config(json.dumps(shape.config()), 2048)
    assert (built.parameters, built.layers, built.width) == (shape.parameters, layers, width)


def test_a_size_below_the_embeddings_is_refused_with_one_that_works():
    with pytest.raises(PretrainedError) as refusal:
        shape_for(10**6, 49_152)
    assert "--size 10M" in refusal.value.fix

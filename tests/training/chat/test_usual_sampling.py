"""A model whose config says nothing samples, and one that asks for greedy texts gets them."""

import json

import pytest

from gossamer.training.chat.sampling import Sampling, generation_settings
from gossamer.training.models.pretrained import GENERATION_CONFIG, Pretrained
from gossamer.training.publish.generation_config import generation_config


@pytest.mark.parametrize(
    ("own", "temperature", "top_k"),
    [
        (None, 0.8, 40),
        ({"do_sample": None}, 0.8, 40),
        ({"temperature": 0.3}, 0.3, 40),
        ({"do_sample": False}, 0.0, 50),
        ({"do_sample": True}, 1.0, 50),
    ],
)
def test_chats_and_exports_have_the_same_settings(own, temperature, top_k):
    model = Pretrained("{}", "{}", {GENERATION_CONFIG: json.dumps(own)} if own else {})
    sampling = Sampling.of(generation_settings(model), vocabulary=9)
    assert (sampling.temperature, sampling.top_k) == (temperature, top_k)
    assert Sampling.of(json.loads(generation_config(model, [])), vocabulary=9) == sampling

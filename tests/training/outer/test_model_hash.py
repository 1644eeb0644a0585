"""The hash of a model does not depend on its partitions, or on what was hashed before."""

import pytest
import torch

from gossamer.training.outer.averaging import weights_hash
from gossamer.training.outer.model_hash import ModelHasher, has_hash, model_hash
from gossamer.training.spec.run_spec import parse_run_spec

WHOLE = 'name = "hashed"\n'


@pytest.mark.parametrize("count", [7, 10_001])
def test_hash_follows_each_changed_shard(count):
    spec = parse_run_spec(WHOLE + "outer.shards = 3")
    weights = torch.arange(float(count))
    parts = weights.tensor_split(3)
    versions = [0, 0, 0]
    hasher = ModelHasher(spec)
    for shard in (0, 1, 2, 0):
        before = model_hash(spec, weights)
        parts[shard][-1] += 1
        versions[shard] += 1
        assert hasher.digest(parts, versions) == model_hash(spec, weights)
        assert has_hash(weights, model_hash(spec, weights).hex())
        assert not has_hash(weights, before.hex())


def test_run_without_shards_has_the_plain_hash():
    assert model_hash(parse_run_spec(WHOLE), torch.ones(9)) == weights_hash(torch.ones(9))

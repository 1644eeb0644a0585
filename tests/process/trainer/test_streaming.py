"""The benchmark of a model larger than memory works from start to finish, with a tiny model."""

import sys

import pytest

from benchmarks.throughput import large_model
from benchmarks.throughput.random_llama import TINY_LLAMA

pytestmark = pytest.mark.system


@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
async def test_two_streaming_members_merge_and_export_the_same_model(tmp_path):
    settings = large_model.SETTINGS | {"base_streaming": "disk"}
    figures = await large_model.measure(tmp_path, TINY_LLAMA, settings)
    assert len(figures) == 4
    assert all(figure.median > 0 for figure in figures)

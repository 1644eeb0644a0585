"""The comparisons in docs/RESULTS.md run from start to finish, with tiny models."""

import pytest

from benchmarks.one_byte import memory
from benchmarks.one_byte.fine_tuning.swarm import train_swarm
from benchmarks.throughput.random_llama import TINY_LLAMA
from tests.training.one_byte.adapters import TinyRun

pytestmark = pytest.mark.system


def test_a_partitioned_swarm_on_slow_links_ends_with_one_model(tmp_path):
    tiny = TinyRun.create(tmp_path)
    spec = tiny.changed(steps=12)
    outcome = train_swarm(spec, [tiny.learner(spec) for _ in range(4)], bits_per_s=20e3, step_s=15.0)
    assert outcome.hashes_equal
    assert outcome.bytes_sent > 3 * outcome.probes > 0


def test_the_memory_of_both_methods_is_measured(tmp_path):
    figures = memory.measure(tmp_path, TINY_LLAMA)
    assert figures["inference"] > 0
    assert figures["forward_only"] > 0

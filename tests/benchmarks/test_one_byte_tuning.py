"""The comparisons in docs/RESULTS.md run from start to finish, with tiny models."""

import json
import subprocess
import sys

import pytest

from benchmarks.one_byte.fine_tuning.swarm import train_swarm
from gossamer.common.processes import module_environment
from tests.training.one_byte.adapters import TinyRun

pytestmark = pytest.mark.system

MEASURE_MEMORY = """
import json, multiprocessing, pathlib, sys
from benchmarks.one_byte import memory
from benchmarks.throughput.random_llama import TINY_LLAMA
memory.get_context = lambda _: multiprocessing.get_context("fork")
print(json.dumps(memory.measure(pathlib.Path(sys.argv[1]), TINY_LLAMA)))
"""
"""Forking saves the imports, but is not safe in pytest's own process, which has threads."""


def test_a_partitioned_swarm_on_slow_links_ends_with_one_model(tmp_path):
    tiny = TinyRun.create(tmp_path)
    spec = tiny.changed(steps=12)
    outcome = train_swarm(spec, [tiny.learner(spec) for _ in range(4)], bits_per_s=20e3, step_s=15.0)
    assert outcome.hashes_equal
    assert outcome.bytes_sent > 3 * outcome.probes > 0


@pytest.mark.usefixtures("preloaded")
def test_the_memory_of_both_methods_is_measured(tmp_path):
    program = tmp_path / "program.py"
    program.write_text(MEASURE_MEMORY)
    output = subprocess.check_output([sys.executable, program, tmp_path], env=module_environment())
    figures = json.loads(output.splitlines()[-1])
    assert figures["inference"] > 0
    assert figures["forward_only"] > 0

"""Shared test setup: silenced logging and virtual time. Tests that check log output use the ``logs`` fixture."""

import functools
import gc
import logging
import os
import re
from collections.abc import Iterator, MutableMapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import structlog
from hypothesis import HealthCheck, settings
from structlog.testing import capture_logs

from gossamer.netsim.world.determinism import SimClock, deterministic_scheduling
from gossamer.netsim.world.shared_work import memoize_registers, trust_own_encodings
from gossamer.node.daemon.monitoring.activity import ACTIVITY

DISABLE_AVX512 = {"ATEN_CPU_CAPABILITY": "avx2", "NPY_DISABLE_CPU_FEATURES": "X86_V4 AVX512_ICL AVX512_SPR"}
"""Environment variables that torch and NumPy read at import time.

AVX-512 rounds sums and powers differently from AVX2, and a one-bit difference in the weights changes the
trace of a simulated swarm.
"""
CPU_INFO = Path("/proc/cpuinfo")

if CPU_INFO.exists() and "avx512" in CPU_INFO.read_text():
    os.environ.update(DISABLE_AVX512)

structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))

# Hypothesis's timing checks depend on the machine and its load, so they are disabled.
# Examples are derandomized so that a test has the same result on every run.
settings.register_profile(
    "any machine", derandomize=True, deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("any machine")

PROCESS_TEST_S_MAX = 600
"""Timeout for tests with real processes. It exceeds the tests' own timeouts, whose errors are more informative."""

SWARM_HARNESSES = frozenset(
    {
        "gossamer.netsim.run.campaign",
        "gossamer.netsim.run.runner",
        "gossamer.netsim.run.trained_swarm",
        "gossamer.netsim.world.world",
        "tests.gossip.merge.world",
        "tests.netsim.checked_world",
        "tests.netsim.small_world",
        "tests.node.dht_world",
    }
)
"""A test file that imports from one of these runs simulated swarms, and gets the ``sim`` marker."""
OTHER_SIM_PATHS = (
    "benchmarks",
    "sim",
    "netsim/report/test_plots.py",
    "netsim/one_byte/test_restarts.py",
    "cli/sim/test_commands.py",
)
"""Folders and files that also get the ``sim`` marker, because they reach the simulator in other ways."""

LogEntries = list[MutableMapping[str, Any]]


@functools.cache
def _runs_simulated_swarms(file: Path) -> bool:
    if any(file.is_relative_to(Path(__file__).parent / path) for path in OTHER_SIM_PATHS):
        return True
    imported = re.findall(r"^from ([\w.]+) import", file.read_text("utf-8"), re.MULTILINE)
    return not SWARM_HARNESSES.isdisjoint(imported)


def pytest_itemcollected(item: pytest.Item) -> None:
    if _runs_simulated_swarms(item.path):
        item.add_marker(pytest.mark.sim)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if item.get_closest_marker("process"):
            item.add_marker(pytest.mark.timeout(PROCESS_TEST_S_MAX))


def pytest_collection_finish() -> None:
    """Freeze the thousands of collected test items so that the garbage collector does not keep scanning them."""
    gc.collect()
    gc.freeze()


@contextmanager
def deterministic_run(seed: int) -> Iterator[None]:
    """Make ``trio.run`` on a SimClock deterministic, and cache results that every simulated machine would compute."""
    with deterministic_scheduling(seed), memoize_registers(), trust_own_encodings():
        yield


@pytest.fixture(autouse=True)
def restore_logging() -> Iterator[None]:
    """Restore the logging setup, because in-process commands point it at streams that pytest closes after the test."""
    root, config = logging.getLogger(), structlog.get_config()
    level, handlers = root.level, root.handlers[:]
    yield
    ACTIVITY.follows_log = True
    structlog.configure(**config)
    root.setLevel(level)
    root.handlers[:] = handlers


@pytest.fixture
def autojump_clock() -> Iterator[SimClock]:
    """A deterministic clock that jumps ahead when every task is blocked. The simulated network requires it."""
    with deterministic_run(0):
        yield SimClock()


@pytest.fixture
def log_entries() -> Iterator[LogEntries]:
    """The captured log entries at level INFO and above."""
    quiet = structlog.get_config()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.INFO))
    with capture_logs() as entries:
        yield entries
    structlog.configure(**quiet)

"""Shared by all tests: quiet logs, and virtual time. A test that cares what is logged takes ``told``."""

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
from gossamer.netsim.world.shared_work import notices_worked_out_once, own_encodings_known
from gossamer.node.daemon.monitoring.activity import ACTIVITY

ALIKE = {"ATEN_CPU_CAPABILITY": "avx2", "NPY_DISABLE_CPU_FEATURES": "X86_V4 AVX512_ICL AVX512_SPR"}
"""Processors with vectors of 512 bits round sums and powers in another way, and a simulated swarm whose weights differ
in one bit has another history. So they compute like those without; both libraries read this when they are imported."""
CPU_INFO = Path("/proc/cpuinfo")

if CPU_INFO.exists() and "avx512" in CPU_INFO.read_text():
    os.environ.update(ALIKE)

structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))

# How long an example takes, and how long it takes to draw one, is a matter of the machine and of what else it does.
settings.register_profile("any machine", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("any machine")

PROCESS_TEST_S_MAX = 600
"""For a test with real processes: longer than any wait of its own, which says more when it runs out."""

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
SIMULATING = (
    "benchmarks",
    "sim",
    "netsim/report/test_plots.py",
    "netsim/one_byte/test_restarts.py",
    "cli/sim/test_commands.py",
)
"""So do these folders and files, which reach the simulator in other ways."""

Entries = list[MutableMapping[str, Any]]


@functools.cache
def _runs_simulated_swarms(file: Path) -> bool:
    if any(file.is_relative_to(Path(__file__).parent / path) for path in SIMULATING):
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
    """Thousands of tests stay to the end: every search for garbage would go through all of them."""
    gc.collect()
    gc.freeze()


@contextmanager
def one_history(seed: int) -> Iterator[None]:
    """Within the block, ``trio.run`` on a SimClock comes to the same whenever the same code runs, and what all machines
    would come to is worked out once."""
    with deterministic_scheduling(seed), notices_worked_out_once(), own_encodings_known():
        yield


@pytest.fixture(autouse=True)
def log_as_before() -> Iterator[None]:
    """Commands that run in this process set up a log, which ends with what pytest shows them for a terminal."""
    root, config = logging.getLogger(), structlog.get_config()
    level, handlers = root.level, root.handlers[:]
    yield
    ACTIVITY.follows_log = True
    structlog.configure(**config)
    root.setLevel(level)
    root.handlers[:] = handlers


@pytest.fixture
def autojump_clock() -> Iterator[SimClock]:
    """Time that jumps when every task is blocked; the simulated network runs on no other. What fails fails again."""
    with one_history(0):
        yield SimClock()


@pytest.fixture
def told() -> Iterator[Entries]:
    """What nodes log, from INFO on."""
    quiet = structlog.get_config()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.INFO))
    with capture_logs() as entries:
        yield entries
    structlog.configure(**quiet)

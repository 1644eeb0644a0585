"""Shared test setup: silenced logging, virtual time and devices.

A test that takes the ``device`` fixture runs on the CPU and on this machine's GPU, if it has one. A test that
takes ``accelerator`` runs only on the GPU. With ``--stand-in``, both run on the stand-in device instead, and no
other test runs.
"""

import gc
import logging
import os
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator, MutableMapping
from contextlib import contextmanager
from pathlib import Path
from subprocess import Popen
from typing import Any

import pytest
import structlog
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers
from structlog.testing import capture_logs

import gossamer.p2p.libp2p  # noqa: F401  Its stand-ins must exist before a test imports libp2p.
from gossamer.netsim.world.determinism import SimClock, deterministic_scheduling
from gossamer.netsim.world.shared_work import memoize_registers, trust_own_encodings
from gossamer.node.daemon.monitoring.activity import ACTIVITY
from tests.costs import Costs
from tests.preloaded import shortcuts
from tests.preloaded.client import popen_through, shared_server

DISABLE_AVX512 = {
    "ATEN_CPU_CAPABILITY": "avx2",
    "NPY_DISABLE_CPU_FEATURES": "X86_V4 AVX512_ICL AVX512_SPR",
    "ONEDNN_MAX_CPU_ISA": "AVX512_CORE_BF16",
}
"""Environment variables that torch and NumPy read at import time.

AVX-512 rounds sums and powers differently from AVX2, and a one-bit difference in the weights changes the
trace of a simulated swarm. Without AVX-512, torch's attention in bf16 fails if oneDNN may use AMX.
"""
CPU_INFO = Path("/proc/cpuinfo")

if sys.platform == "linux" and "avx512" in CPU_INFO.read_text():
    os.environ.update(DISABLE_AVX512)

# The settings of a node on the developer's machine must not reach the tests.
for name in [name for name in os.environ if name.startswith("GOSSAMER_")]:
    del os.environ[name]

# Imports and simulations create mostly long-lived objects, which frequent collections would scan in vain.
gc.set_threshold(50_000)

structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))

# Hypothesis's timing checks depend on the machine and its load, so they are disabled.
# Examples are derandomized so that a test has the same result on every run.
settings.register_profile(
    "any machine", derandomize=True, deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("any machine")
# Hypothesis also draws from the constants of all imported modules. Parsing those takes seconds, and makes the examples
# depend on which other tests were collected.
providers.is_local_module_file = lambda _: False

SYSTEM_TEST_S_MAX = 600
"""Timeout for tests with real processes. It exceeds the tests' own timeouts, whose errors are more informative."""

SYSTEM_FOLDERS = tuple(
    f"{folder}/" for folder in Path(__file__).with_name("system_folders.txt").read_text().split()
)
"""All tests in these folders count as system tests. The Makefile reads the same file.

They are the benchmarks, the long simulations, and the callbacks, whose libraries take every worker seconds to import.
"""

LogEntries = list[MutableMapping[str, Any]]


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--stand-in", action="store_true", help="run the device tests on the stand-in device")


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(Costs())
    config.addinivalue_line(
        "markers", "accelerator: runs on a GPU or the stand-in device (set automatically)"
    )
    if config.getoption("--stand-in"):
        from tests.devices import stand_in

        stand_in.register()
        config.option.markexpr = f"accelerator and ({config.option.markexpr or 'accelerator'})"


def _accelerators(config: pytest.Config) -> list[str]:
    # torch must not be imported before DISABLE_AVX512 takes effect.
    from gossamer.training.devices.selection import resolve_device
    from tests.devices import stand_in

    if config.getoption("--stand-in"):
        return [stand_in.NAME]
    return [kind for kind in [resolve_device("auto").type] if kind != "cpu"]


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "device" in metafunc.fixturenames and not _is_parametrized(metafunc.definition, "device"):
        cpu = [] if metafunc.config.getoption("--stand-in") else ["cpu"]
        metafunc.parametrize("device", [*cpu, *_accelerator_cases(metafunc.config)])
    if "accelerator" in metafunc.fixturenames and not _is_parametrized(metafunc.definition, "accelerator"):
        metafunc.parametrize("accelerator", _accelerator_cases(metafunc.config))


def _is_parametrized(test: pytest.Item, name: str) -> bool:
    return any(name in re.findall(r"\w+", str(mark.args[0])) for mark in test.iter_markers("parametrize"))


def _accelerator_cases(config: pytest.Config) -> list[Any]:
    return [pytest.param(name, marks=pytest.mark.accelerator) for name in _accelerators(config)]


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.nodeid.startswith(SYSTEM_FOLDERS):
        item.add_marker(pytest.mark.system)
    if "stand_in" in getattr(item, "fixturenames", ()):
        item.add_marker(pytest.mark.accelerator)


def _lacks_its_device(item: pytest.Item) -> bool:
    fixtures = getattr(item, "fixturenames", ())
    if "stand_in" in fixtures:
        return not item.config.getoption("--stand-in")
    return (
        "accelerator" in fixtures
        and not _is_parametrized(item, "accelerator")
        and not _accelerators(item.config)
    )


def _stride(sweep: pytest.Mark, config: pytest.Config) -> int:
    every = sweep.kwargs.get("every", 1)
    return sweep.kwargs.get("on_stand_in", every) if config.getoption("--stand-in") else every


def _mark_later_cases_of_sweeps(items: list[pytest.Item]) -> None:
    earlier_cases = Counter()
    for item in items:
        sweep = item.get_closest_marker("sweep")
        if sweep and not item.get_closest_marker("slow"):
            if earlier_cases[item.function] % _stride(sweep, item.config):
                item.add_marker(pytest.mark.slow)
            elif earlier_cases[item.function]:
                item.add_marker(pytest.mark.system)
            earlier_cases[item.function] += 1


@pytest.hookimpl(tryfirst=True)  # The markers must be set before -m selects by them.
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    # These run in the stand-in's process, so reporting them as skipped would be misleading.
    config.hook.pytest_deselected(items=[item for item in items if _lacks_its_device(item)])
    items[:] = [item for item in items if not _lacks_its_device(item)]
    _mark_later_cases_of_sweeps(items)
    for item in items:
        if item.get_closest_marker("system"):
            item.add_marker(pytest.mark.timeout(SYSTEM_TEST_S_MAX))


def pytest_collection_finish() -> None:
    """Freeze the thousands of collected test items so that the garbage collector does not keep scanning them."""
    gc.collect()
    gc.freeze()


@pytest.hookimpl(tryfirst=True)  # Fixtures of any scope may train.
def pytest_runtest_setup() -> None:
    """Begin each test with one torch thread, even if an earlier command had ``--threads``.

    The workers already fill the cores, so more threads make small models several times slower.
    """
    if torch := sys.modules.get("torch"):
        torch.set_num_threads(1)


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
    if root.level != level:  # Setting it visits every logger.
        root.setLevel(level)
    root.handlers[:] = handlers


@pytest.fixture(scope="session", autouse=True)
def reused_template_processes() -> Iterator[None]:
    """Keep the spare process of chat-template renderers, so that it never ends while a test counts its children."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("gossamer.training.models.templates.spare_process.KEPT_S", 86400.0)
        yield


@pytest.fixture(scope="session", autouse=True)
def undisturbed_nodes() -> Iterator[None]:
    """Keep nodes, in this process and in others, from yielding to the battery or to other tests."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(Path(__file__).with_name("undisturbed")), prepend=os.pathsep)
        patch.setattr("psutil.sensors_battery", lambda: None)
        yield


@pytest.fixture(scope="session")
def fork_server(tmp_path_factory: pytest.TempPathFactory) -> str | None:
    """On Linux, the address of a process that has imported Gossamer and its libraries for all workers."""
    if sys.platform != "linux":
        return None
    folder = tmp_path_factory.getbasetemp()
    if "PYTEST_XDIST_WORKER" in os.environ:
        return shared_server(folder.parent, os.getppid())
    return shared_server(folder, os.getpid())


@pytest.fixture(scope="module")
def preloaded(fork_server: str | None) -> Iterator[None]:
    """On Linux, fork this module's nodes, trainers and commands from a process that has done their imports."""
    with pytest.MonkeyPatch.context() as patch:
        if fork_server:
            patch.setattr(subprocess, "Popen", popen_through(fork_server))
        yield


@pytest.fixture(scope="module")
def hurried(preloaded: None) -> Iterator[None]:
    """Like ``preloaded``, with shorter waits and measurements."""
    with pytest.MonkeyPatch.context() as patch:
        shortcuts.shorten(patch, shortcuts.USUAL)
        shortcuts.take_shortcuts(patch)
        yield


@pytest.fixture
def fresh_interpreters(monkeypatch: pytest.MonkeyPatch) -> None:
    """Exempt a test from ``preloaded``, because it inspects the process tree, memory or imports."""
    monkeypatch.setattr(subprocess, "Popen", Popen)


@pytest.fixture
def autojump_clock() -> Iterator[SimClock]:
    """A deterministic clock that jumps ahead when every task is blocked. The simulated network requires it."""
    with deterministic_run(0):
        yield SimClock()


@pytest.fixture
def stand_in() -> Any:
    """The stand-in device's backend, for tests that limit its memory or inspect its use."""
    from tests.devices.stand_in import BACKEND

    gc.collect()  # Earlier tests' tensors would otherwise be freed at an arbitrary moment.
    gc.freeze()  # Later collections need not scan what has survived.
    return BACKEND


@pytest.fixture
def log_entries() -> Iterator[LogEntries]:
    """The captured log entries at level INFO and above."""
    quiet = structlog.get_config()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.INFO))
    with capture_logs() as entries:
        yield entries
    structlog.configure(**quiet)

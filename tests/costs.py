"""A plugin that ends a run of tests with its most expensive files.

The time of a file is that of its tests and fixtures. Its CPU time includes only subprocesses that the worker has
waited for, so a file of real nodes shows mostly elapsed time.
"""

import os
from collections import Counter

import pytest

SHOWN = 10


class Costs:
    def __init__(self):
        self.elapsed_s, self.cpu_s = Counter(), Counter()
        self._cpu_before_s = 0.0

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_logstart(self):
        self._cpu_before_s = _cpu_s()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, call):
        report = yield
        if call.when == "teardown":
            report.cpu_s = _cpu_s() - self._cpu_before_s  # A worker sends this along with the report.
        return report

    def pytest_runtest_logreport(self, report):
        self.elapsed_s[report.fspath] += report.duration
        self.cpu_s[report.fspath] += getattr(report, "cpu_s", 0.0)

    def pytest_terminal_summary(self, terminalreporter):
        if len(self.elapsed_s) >= SHOWN:
            terminalreporter.section(f"the {SHOWN} most expensive files")
            for file, elapsed_s in self.elapsed_s.most_common(SHOWN):
                terminalreporter.line(f"{elapsed_s:5.0f} s, {self.cpu_s[file]:4.0f} s of CPU  {file}")


def _cpu_s():
    times = os.times()
    return times.user + times.system + times.children_user + times.children_system

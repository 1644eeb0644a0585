"""A plugin that ends a run of tests with its most expensive files.

A unit is the CPU time of a fixed loop on this machine, so the costs on different machines compare. A file's cost is
that of its tests and fixtures. It includes only subprocesses that the worker has waited for, so a file of real nodes
shows mostly in its elapsed time, which is listed too.
"""

import os
import time
from collections import Counter

import pytest

SHOWN = 10
UNIT_ROUNDS, TIMED_ROUNDS = 10_000_000, 1_000_000
FILE_UNITS_MAX = 60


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
        if len(self.cpu_s) >= SHOWN:
            terminalreporter.section(f"the {SHOWN} most expensive files")
            for line in self.lines(_unit_s()):
                terminalreporter.line(line)

    def lines(self, unit_s):
        yield f"{self.cpu_s.total() / unit_s:6.0f} units in all, of {unit_s:.2f} s of CPU each"
        for file, cpu_s in self.cpu_s.most_common(SHOWN):
            excess = f"  (over the budget of {FILE_UNITS_MAX})" * (cpu_s > FILE_UNITS_MAX * unit_s)
            yield f"{cpu_s / unit_s:6.0f} units, {self.elapsed_s[file]:4.0f} s elapsed  {file}{excess}"


def _unit_s():
    began_s, values = time.process_time(), {}
    for number in range(TIMED_ROUNDS):
        values[number % 1000] = str(number)
    return (time.process_time() - began_s) * UNIT_ROUNDS / TIMED_ROUNDS


def _cpu_s():
    times = os.times()
    return times.user + times.system + times.children_user + times.children_system

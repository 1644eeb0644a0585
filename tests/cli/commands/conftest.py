"""Keeps the measurements short that every command makes when it plans a run."""

import functools

import pytest

from gossamer.node.planning import step_time
from gossamer.training.devices import speed

MEASURED_ONCE = {name: functools.cache(getattr(speed, name)) for name in ("operations_per_s", "operator_s")}


@pytest.fixture(autouse=True)
def brief_measurements(monkeypatch):
    """Measure the device once, and time as few steps as possible. No test depends on the precision."""
    for name, measure in MEASURED_ONCE.items():
        monkeypatch.setattr(speed, name, measure)
    monkeypatch.setattr(step_time, "median_s", lambda step, _: speed.median_s(step, 0.0))

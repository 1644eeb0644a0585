"""Whole nodes on disks with Windows' rules."""

import pytest

from gossamer.netsim.plan.registry import load_scenario
from gossamer.netsim.run import runner
from gossamer.netsim.world import world
from gossamer.netsim.world.disk import SimDisk


def test_nodes_survive_kills_although_deletions_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    disks: list[SimDisk] = []
    monkeypatch.setattr(runner, "SimDisk", lambda **options: disks.append(SimDisk(**options)) or disks[-1])
    result = runner.run_seed(load_scenario("windows-disks"), 0, emit=lambda _: None)
    assert result.verdict == "passed"
    assert all(disk.refused_deletes for disk in disks)


def test_the_scenario_fails_without_deferred_deletions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(world, "DeferredDeletes", lambda disk: disk)
    assert runner.run_seed(load_scenario("windows-disks"), 0, emit=lambda _: None).verdict != "passed"

"""Whole nodes on disks with Windows' rules."""

import pytest

from gossamer.netsim.plan.registry import load_scenario
from gossamer.netsim.run import runner
from gossamer.netsim.world.disk import SimDisk
from gossamer.node.state.checkpoints import FOLDER


def test_nodes_survive_kills_although_deletions_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    disks: list[SimDisk] = []
    monkeypatch.setattr(runner, "SimDisk", lambda **options: disks.append(SimDisk(**options)) or disks[-1])
    result = runner.run_seed(load_scenario("windows-disks"), 0, emit=lambda _: None)
    assert result.verdict == "passed"
    assert all(disk.refused_deletes for disk in disks)
    assert all(min(disk.files_in(FOLDER)) > f"{FOLDER}/{3:012}" for disk in disks), "they were deleted later"

"""Commands shown in a node's dashboard can be run as they are."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

from gossamer.cli.common import CommandContext
from gossamer.node.daemon.dashboard.local_node import LocalNodeSource
from gossamer.node.daemon.startup import Startup
from gossamer.node.home.disk import LocalDisk
from gossamer.node.status import PauseStatus
from tests.cli.fake_node import status_of


async def test_commands_name_the_home_that_the_node_was_started_with(tmp_path: Path) -> None:
    async def status(_: Any) -> Any:
        return status_of(0, problems=["too few members answered; to see which: gossamer peers"])

    startup = cast(Startup, SimpleNamespace(handlers={"status": status}, history=None, spec=None))
    home = CommandContext(home_path=tmp_path).home
    (seen,) = await LocalNodeSource(startup, LocalDisk(tmp_path), home.adapt_commands).poll()
    assert seen.status is not None
    assert seen.status.problems == [
        f"too few members answered; to see which: gossamer peers --home {tmp_path}"
    ]


async def test_a_node_that_yields_the_machine_says_how_to_train_anyway(tmp_path: Path) -> None:
    async def status(_: Any) -> Any:
        return status_of(0, pause=PauseStatus(stage="paused", yields_to="battery"))

    startup = cast(Startup, SimpleNamespace(handlers={"status": status}, history=None, spec=None))
    home = CommandContext(home_path=tmp_path).home
    (seen,) = await LocalNodeSource(startup, LocalDisk(tmp_path), home.adapt_commands).poll()
    assert f"gossamer resume --home {tmp_path}" in seen.advice
    assert "pause_on_battery = false" in seen.advice
    assert "resume" in seen.actions

"""Commands shown in a node's dashboard can be run as they are."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

from gossamer.cli.common import CommandContext
from gossamer.node.daemon.dashboard.local_node import LocalNodeSource
from gossamer.node.daemon.dashboard.scene import scene_of
from gossamer.node.daemon.startup import Startup
from gossamer.node.home.disk import LocalDisk
from gossamer.node.status import NodeStatus, PauseStatus
from tests.cli.fake_node import status_of


async def texts_of(status: NodeStatus, folder: Path) -> str:
    async def get_status(_: Any) -> Any:
        return status

    startup = cast(Startup, SimpleNamespace(handlers={"status": get_status}, history=None, spec=None))
    adapt = CommandContext(home_path=folder).home.adapt_commands
    scene = scene_of(await LocalNodeSource(startup, LocalDisk(folder), adapt).poll(), adapt)
    return "\n".join([*(row.text for row in scene.rows), *scene.commands.values()])


async def test_commands_name_the_home_that_the_node_was_started_with(tmp_path: Path) -> None:
    texts = await texts_of(
        status_of(0, problems=["too few members answered; to see which: gossamer peers"]), tmp_path
    )
    assert f"too few members answered; to see which: gossamer peers --home {tmp_path}" in texts
    assert f"gossamer dashboard --home {tmp_path}" in texts


async def test_a_node_that_yields_the_machine_says_how_to_train_anyway(tmp_path: Path) -> None:
    texts = await texts_of(status_of(0, pause=PauseStatus(stage="paused", yields_to="battery")), tmp_path)
    assert f"gossamer resume --home {tmp_path}" in texts
    assert "pause_on_battery = false" in texts

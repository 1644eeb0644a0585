"""A testnet's dashboard shows all of its nodes, which take turns generating samples."""

from pathlib import Path
from typing import Any

import pytest

from gossamer.cli.testnet.dashboard import SwarmDashboard
from gossamer.cli.testnet.plan import LaunchPlan
from gossamer.node.daemon.dashboard.scene import scene_of
from gossamer.node.model.chat_request import Sample
from gossamer.node.params import Params
from gossamer.training.spec.run_spec import RunSpec
from tests.cli.fake_node import status_of
from tests.cli.testnet.fake_process import FakeProcess


class Writing(FakeProcess):
    """A node process that answers sample requests."""

    async def ask(self, method: str, params: Params) -> dict[str, Any]:
        assert isinstance(params, Sample)
        return {"text": f"{self.name}():", "cpu_s": 0.5}


@pytest.fixture
def nodes(tmp_path: Path) -> list[Writing]:
    return [
        Writing(tmp_path, f"node-{number}", port=1, part="1/1", spec_file=tmp_path, alone=False)
        for number in (1, 2, 3)
    ]


async def test_nodes_take_turns_and_commands_refer_to_the_testnet(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, nodes: list[Writing]
) -> None:
    monkeypatch.chdir(tmp_path)
    plan = LaunchPlan(tmp_path / "mine", RunSpec(name="demo"), 3, 0, keep=False, kill_demo=False, fresh=False)
    shown = SwarmDashboard(nodes, plan)
    nodes[0].reported_status = status_of(0, problems=["no peer is up: gossamer peers"])
    nodes[1].runs = False

    seen = await shown.poll()
    assert [watched.name for watched in seen] == ["node-1", "node-2", "node-3"]
    warning = scene_of(seen, plan.adapt).rows[-1]
    assert warning.label == "node-1"
    assert warning.text.endswith("testnet status --dir mine")
    written = [await shown.generate_sample(16) for _ in range(3)]
    assert [(each.name, each.text, each.writers) for each in written if each] == [
        ("node-1", "def node-1():", 2),
        ("node-3", "def node-3():", 2),
        ("node-1", "def node-1():", 2),
    ]

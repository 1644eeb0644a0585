"""One-byte mode with real processes: despite faults, nodes with the same probes have the same model."""

import hashlib
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest
import trio

from gossamer.cli.testnet.node_process import NodeProcess, free_ports
from gossamer.node.model.export_request import Export
from gossamer.node.status import NodeStatus
from tests.process.observations import states_agree
from tests.process.swarm import until
from tests.process.swarms.cables import Cables, open_cables

STEPS = 200
SPEC = f"""
name = "one-byte-test"
init = "shared"
[model]
layers = 1
width = 32
heads = 2
context = 32
[data]
held_out_bytes = 4096
[train]
steps = {STEPS}
batch = 2
[one_byte]
batch_records = 8
"""

CUT_S_MAX = 30.0
"""The time allowed for both sides to drop the connection."""
AGREED_S_MAX = 10.0
"""The time allowed for agreement after the last probe."""


def met_and_applied(records: int) -> Callable[[list[NodeStatus]], bool]:
    """Return a condition: all nodes know each other and have applied enough probes. Either can happen first."""
    return lambda statuses: all(
        len(status.peers) == len(statuses) - 1 and status.records.applied >= records for status in statuses
    )


def is_first_cut_off(statuses: Sequence[NodeStatus]) -> bool:
    links = [(status.peer, peer.peer) for status in statuses for peer in status.peers if peer.connected]
    return not any(statuses[0].peer in link for link in links)


def all_finished(statuses: Sequence[NodeStatus]) -> bool:
    return all(status.step == status.steps_total and status.records.unsent == 0 for status in statuses)


class Swarm:
    """Nodes that reach each other only through ``cables``."""

    def __init__(self, folder: Path, cables: Cables) -> None:
        self._folder = folder
        self._cables = cables
        self._ports = free_ports(5)
        self._spec_file = folder / "run.toml"
        self._spec_file.write_text(SPEC)
        self.nodes: list[NodeProcess] = []

    async def add(self) -> NodeProcess:
        """Start another node that bootstraps from the first."""
        port = self._ports[len(self.nodes)]
        number = len(self.nodes) + 1
        node = NodeProcess(
            self._folder, f"n{number}", port=port, part=f"{number}/5", spec_file=self._spec_file, alone=False
        )
        await self._cables.plug_in(node, port)
        self.nodes.append(node)
        self.start(node)
        return node

    def start(self, node: NodeProcess) -> None:
        first = self.nodes[0]
        node.start([self._cables.address(first)] if node is not first else [])


@pytest.mark.system
async def test_killed_disconnected_and_late_nodes_export_identical_files(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("PACED_PROBES", "1")
    monkeypatch.setenv("PACED_STEP_S", "0.07")
    async with open_cables() as cables:
        swarm = Swarm(tmp_path, cables)
        try:
            for _ in range(4):
                await swarm.add()
            first, _, killed, away = swarm.nodes
            met = await until(swarm.nodes, met_and_applied(STEPS))

            killed.kill()
            cables.cut(away)
            reachable = [node for node in swarm.nodes if node not in (killed, away)]
            late = await swarm.add()
            reachable.append(late)
            began = await until(reachable, lambda s: s[-1].records is not None and s[-1].step > 0)
            # The late node catches up, and the reachable nodes continue without the others.
            assert began[-1].records.applied > STEPS
            alone, *apart = await until([away, *reachable], is_first_cut_off, seconds=CUT_S_MAX)
            assert alone.records.vector not in {status.records.vector for status in apart}
            assert alone.step > met[3].step, "a disconnected node keeps training"
            cables.mend(away)
            swarm.start(killed)
            live = swarm.nodes

            await until(live, all_finished)
            finished_s = trio.current_time()
            last = await until(live, states_agree, seconds=AGREED_S_MAX)
            # The daemon and the forwarder count the same bytes. The daemon's count lies between these two readings.
            least = cables.carried_bytes[first.name]
            (counted,) = await until([first], lambda s: True)
            assert 0.98 * least <= counted.bytes_received <= 1.02 * cables.carried_bytes[first.name]
            print(f"equal {trio.current_time() - finished_s:.1f} s after the last probe")
            assert last[0].records.applied >= len(live) * STEPS
            assert not any(status.refusals for status in last)
            assert all(status.parameters_trained is None for status in last), "all parameters are trained"

            files = [tmp_path / f"{node.name}.safetensors" for node in live]
            for node, file in zip(live, files, strict=True):
                await node.ask("export", Export(path=str(file)))
            assert len({hashlib.sha256(file.read_bytes()).hexdigest() for file in files}) == 1
        finally:
            for node in swarm.nodes:
                node.kill()

"""The testnet's dashboard, which serves the page of ``node.daemon.dashboard`` for all nodes at once."""

import secrets
from collections.abc import Sequence
from typing import Any

import trio

from gossamer.cli.testnet.node_process import NodeProcess
from gossamer.cli.testnet.plan import LaunchPlan
from gossamer.node.daemon.dashboard.samples import GeneratedSample, prompt_of, sample_request, shown_text
from gossamer.node.daemon.dashboard.scene import MonitoredNode
from gossamer.node.daemon.dashboard.server import serve_dashboard
from gossamer.node.home.config import NodeConfig


class SwarmDashboard:
    def __init__(self, nodes: Sequence[NodeProcess], plan: LaunchPlan) -> None:
        self._nodes = nodes
        self._plan = plan
        self._prompt = prompt_of(plan.spec) if plan.spec else None
        self._turn = -1

    async def serve(self, *, task_status: Any) -> None:
        """Serve the page until cancelled. Reports its URL to ``task_status`` (empty if there is no page)."""
        port, key = NodeConfig().dashboard_port, secrets.token_hex(16)
        await serve_dashboard(
            self, port=port, key=key, adapt_commands=self._plan.adapt, task_status=task_status
        )

    async def poll(self) -> Sequence[MonitoredNode]:
        """Return the current state of all nodes, including killed ones."""
        async with trio.open_nursery() as nursery:
            for node in self._nodes:
                nursery.start_soon(node.refresh)
        return [MonitoredNode(node.name, node.state, node.status, node.alone) for node in self._nodes]

    async def generate_sample(self, count: int) -> GeneratedSample | None:
        """Generate text on the next node. Nodes take turns, which spreads the CPU cost."""
        up = [node for node in self._nodes if node.up]
        if self._prompt is None or self._plan.spec is None or not up:
            return None
        self._turn += 1
        node = up[self._turn % len(up)]
        answer = await node.ask("sample", sample_request(self._plan.spec, count))
        return GeneratedSample(node.name, shown_text(self._prompt, answer), answer["cpu_s"], writers=len(up))

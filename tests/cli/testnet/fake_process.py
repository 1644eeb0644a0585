"""A testnet node without a process."""

from gossamer.cli.testnet.node_process import NodeProcess
from gossamer.node.status import NodeStatus


class FakeProcess(NodeProcess):
    """A node without a real process."""

    runs = True
    reported_status: NodeStatus | None = None

    @property
    def up(self) -> bool:
        return self.runs

    async def refresh(self) -> None:
        if self.reported_status is not None:
            self.status, self._answered = self.reported_status, True

    def start(self, bootstrap: object) -> None:
        self.starts += 1

"""Starts and queries js-libp2p DHT nodes through libp2p_nodes/table.mjs."""

import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec

FOLDER = Path(__file__).parents[1] / "libp2p_nodes"
LIBRARY = FOLDER / "node_modules" / "libp2p"


def install() -> None:
    """Install the npm packages if they are missing."""
    if not LIBRARY.exists():
        subprocess.run(["npm", "install", "--no-audit", "--no-fund"], cwd=FOLDER, check=True)


class JsNodes:
    """``count`` nodes in one process, listening on the IP address ``host``. ``within`` is a command prefix."""

    def __init__(self, host: str, count: int, *, within: Sequence[str] = ()) -> None:
        self._command = [*within, "node", "table.mjs", host, str(count)]
        self._process: subprocess.Popen[str] | None = None
        self.addresses: list[str] = []

    def start(self, bootstrap: list[str]) -> None:
        """Start the nodes and bootstrap from the first address in ``bootstrap``, if there is one."""
        self._process = subprocess.Popen(
            [*self._command, *bootstrap[:1]],
            cwd=FOLDER,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.addresses = self._answer()

    def ask(self, **question: str) -> Any:
        """Send one request to table.mjs and return its reply."""
        assert self._process is not None
        assert self._process.stdin is not None
        self._process.stdin.write(msgspec.json.encode(question).decode() + "\n")
        self._process.stdin.flush()
        return self._answer()

    def _answer(self) -> Any:
        assert self._process is not None
        assert self._process.stdout is not None
        return msgspec.json.decode(self._process.stdout.readline())

    def kill(self) -> None:
        """Kill the process without a graceful shutdown."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()

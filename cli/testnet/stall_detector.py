"""When to give up on node processes: not after a time, but once none of them shows a sign of life.

A large model takes minutes to load and to take a step, more so where many processes share few processors. So a sign is
also work: a node that waits for something that never comes uses next to no processor time.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence

import psutil

from gossamer.cli.testnet.node_process import NodeProcess

LOOK_EVERY_S = 10.0
"""Over how long processor time is counted."""
BUSY_SHARE = 0.1
"""Of one processor: a node that only keeps in touch uses less."""


class Patience:
    """Watches ``nodes`` from the moment ``now_s`` on, which every later one is given on the same clock."""

    def __init__(self, nodes: Sequence[NodeProcess], now_s: float) -> None:
        self._nodes = nodes
        self._told: list[object] = []
        self._worked_s: dict[int, float] = {}
        self._looked_s = self._sign_s = now_s

    def without_sign_s(self, now_s: float) -> float:
        """Seconds since any node was last seen to change or to work."""
        told: list[object] = [
            (node.state, node.status and node.status.step, node.starts) for node in self._nodes
        ]
        if told != self._told:
            self._told, self._sign_s = told, now_s
        if now_s - self._looked_s >= LOOK_EVERY_S:
            if self._one_was_busy(now_s - self._looked_s):
                self._sign_s = now_s
            self._looked_s = now_s
        return now_s - self._sign_s

    def _one_was_busy(self, elapsed_s: float) -> bool:
        before, self._worked_s = self._worked_s, {}
        for node in self._nodes:
            if (pid := node.row().pid) is not None:
                with contextlib.suppress(psutil.Error):
                    times = psutil.Process(pid).cpu_times()
                    self._worked_s[pid] = times.user + times.system
        return any(
            worked_s - before.get(pid, 0.0) > BUSY_SHARE * elapsed_s
            for pid, worked_s in self._worked_s.items()
        )

"""Detect stalled node processes by their lack of activity rather than by a fixed timeout.

A large model can take minutes to load or to take a step, especially if many processes share few CPUs. So CPU
use also counts as activity: a node that is stuck waiting uses almost none.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence

import psutil

from gossamer.cli.testnet.node_process import NodeProcess

SAMPLE_EVERY_S = 10.0
BUSY_SHARE = 0.1
"""The fraction of one CPU above which a node counts as busy. An idle node uses less."""


class StallDetector:
    """Tracks the activity of ``nodes``, starting at ``now_s``. All times must come from the same clock."""

    def __init__(self, nodes: Sequence[NodeProcess], now_s: float) -> None:
        self._nodes = nodes
        self._states: list[object] = []
        self._cpu_s: dict[int, float] = {}
        self._sampled_s = self._active_s = now_s

    def idle_s(self, now_s: float) -> float:
        """Return the seconds since any node last changed its state or step, or used the CPU."""
        states: list[object] = [
            (node.state, node.status and node.status.step, node.starts) for node in self._nodes
        ]
        if states != self._states:
            self._states, self._active_s = states, now_s
        if now_s - self._sampled_s >= SAMPLE_EVERY_S:
            if self._any_busy(now_s - self._sampled_s):
                self._active_s = now_s
            self._sampled_s = now_s
        return now_s - self._active_s

    def _any_busy(self, elapsed_s: float) -> bool:
        before, self._cpu_s = self._cpu_s, {}
        for node in self._nodes:
            if (pid := node.row().pid) is not None:
                with contextlib.suppress(psutil.Error):
                    times = psutil.Process(pid).cpu_times()
                    self._cpu_s[pid] = times.user + times.system
        return any(
            cpu_s - before.get(pid, 0.0) > BUSY_SHARE * elapsed_s for pid, cpu_s in self._cpu_s.items()
        )

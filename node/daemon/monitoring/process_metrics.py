"""The standard Prometheus process metrics, for the node together with the processes that it has started."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import psutil
from prometheus_client import ProcessCollector
from prometheus_client.core import Metric
from prometheus_client.registry import Collector

CPU = "process_cpu_seconds_total"


class ProcessTreeCollector(Collector):
    """Adds the memory and CPU time of child processes, such as the trainer. Memory that two share counts twice."""

    def __init__(self) -> None:
        self._own = ProcessCollector(registry=None)
        self._children_cpu_s = 0.0

    def collect(self) -> Iterator[Metric]:
        added = _usage_of_children()
        # A counter must not fall when a process exits without its parent waiting for it.
        added[CPU] = self._children_cpu_s = max(self._children_cpu_s, added[CPU])
        for metric in self._own.collect():
            metric.samples = [s._replace(value=s.value + added.get(s.name, 0)) for s in metric.samples]
            yield metric


def _usage_of_children() -> dict[str, float]:
    """Return their totals by metric name. The CPU time includes children that have exited."""
    node = psutil.Process()
    times = node.cpu_times()
    cpu_s, resident, virtual = times.children_user + times.children_system, 0, 0
    for child in node.children(recursive=True):
        with contextlib.suppress(psutil.Error):
            times, memory = child.cpu_times(), child.memory_info()
            cpu_s += times.user + times.system + times.children_user + times.children_system
            resident, virtual = resident + memory.rss, virtual + memory.vms
    return {CPU: cpu_s, "process_resident_memory_bytes": resident, "process_virtual_memory_bytes": virtual}

"""Prometheus metrics for a node's status and its process.

Metric names are a public interface. They live in a private registry, because libp2p fills the global one.
Node metrics come from the NodeStatus that ``gossamer status`` shows, and only process metrics are measured
here. The status is immutable, so a worker thread can render it while the event loop and training continue.
Only the few largest contributors are labelled by peer id, so the number of series does not grow with the swarm.
"""

import contextlib
from collections.abc import Callable, Iterator, Mapping

import psutil
import trio
from prometheus_client import CollectorRegistry, Histogram, ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, InfoMetricFamily, Metric
from prometheus_client.registry import Collector

from gossamer.node.daemon.monitoring.series import readings
from gossamer.node.status import MemberContribution, NodeStatus, Phase, members_by_state

PAGE_S_MAX = 1.0
"""The page is cached for this long, so that frequent scrapes are cheap."""
CONTRIBUTORS_MAX = 8
"""The number of members whose contributions are served, including this node."""
LAG_PROBE_S = 0.25
LAG_BUCKETS_S = (0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1.0, 3.0, 10.0)

CPU = "process_cpu_seconds_total"

CONTRIBUTION_GAUGES: tuple[tuple[str, str, Callable[[MemberContribution], float | None]], ...] = (
    ("gossamer_member_tokens", "Tokens, bytes or examples that a member has trained on.", lambda m: m.tokens),
    ("gossamer_member_merges", "Merges that a member has contributed to.", lambda m: m.merges),
    ("gossamer_member_share_ratio", "A member's share of the merged tokens.", lambda m: m.share),
)


class MetricsPage:
    def __init__(self, get_status: Callable[[], NodeStatus]) -> None:
        self._get_status = get_status
        self._node = _NodeCollector()
        self._registry = CollectorRegistry()
        self._registry.register(self._node)
        self._registry.register(ProcessTreeCollector())
        self._lag = Histogram(
            "gossamer_event_loop_lag_seconds",
            "Delay between a task's scheduled and actual wake-up time.",
            buckets=LAG_BUCKETS_S,
            registry=self._registry,
        )
        self._lock = trio.Lock()
        self._text = b""
        self._rendered_s = -PAGE_S_MAX

    async def text(self) -> bytes:
        async with self._lock:
            if trio.current_time() - self._rendered_s >= PAGE_S_MAX:
                tasks = trio.lowlevel.current_statistics().tasks_living
                self._node.snapshot = self._get_status(), tasks
                self._text = await trio.to_thread.run_sync(generate_latest, self._registry)
                self._rendered_s = trio.current_time()
            return self._text

    async def watch_lag(self) -> None:
        while True:
            due_s = trio.current_time() + LAG_PROBE_S
            await trio.sleep_until(due_s)
            self._lag.observe(trio.current_time() - due_s)


class _NodeCollector(Collector):
    def __init__(self) -> None:
        self.snapshot: tuple[NodeStatus, int] | None = None

    def collect(self) -> Iterator[Metric]:
        if self.snapshot is None:  # The registry is only asking for names.
            return
        status, tasks = self.snapshot
        for name, about, value, is_counter in readings(status):
            yield (CounterMetricFamily if is_counter else GaugeMetricFamily)(name, about, value=value)
        yield GaugeMetricFamily("gossamer_trio_tasks", "Tasks in the event loop.", value=tasks)
        yield _labelled(
            GaugeMetricFamily("gossamer_phase", "1 for the current phase.", labels=["phase"]),
            {phase.value: phase == status.phase for phase in Phase},
        )
        yield _labelled(
            GaugeMetricFamily("gossamer_members", "Other members, by state.", labels=["state"]),
            members_by_state(status),
        )
        yield _labelled(
            CounterMetricFamily(
                "gossamer_refusals_total", "Rejected connections and messages, by reason.", labels=["reason"]
            ),
            status.refusals,
        )
        if status.logged:
            yield _labelled(
                GaugeMetricFamily(
                    "gossamer_logged", "The latest values passed to Swarm.log.", labels=["name"]
                ),
                {name: value for name, value in status.logged.items() if value is not None},
            )
        yield from _contribution_metrics(status)
        identity = {
            "peer": status.peer,
            "name": status.name,
            "version": status.version,
            "run_id": status.run_id,
            "run": status.run_name,
            "device": status.device,
            "unit": status.unit,
        }
        yield InfoMetricFamily("gossamer_node", "Identity of this node and its run.", value=identity)


def _contribution_metrics(status: NodeStatus) -> Iterator[Metric]:
    if status.contributions is None:
        return
    members = sorted(status.contributions.members, key=lambda member: member.peer != status.peer)
    for name, about, read in CONTRIBUTION_GAUGES:
        values = {m.peer: value for m in members[:CONTRIBUTORS_MAX] if (value := read(m)) is not None}
        yield _labelled(GaugeMetricFamily(name, about, labels=["member"]), values)


def _labelled(family: GaugeMetricFamily | CounterMetricFamily, values: Mapping[str, float]) -> Metric:
    for label, value in values.items():
        family.add_metric([label], value)
    return family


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

"""The figures of a status that Prometheus and TensorBoard both record. Their names are a public interface. No I/O."""

from collections.abc import Callable, Iterator
from typing import NamedTuple

from gossamer.node.status import CurvePoint, MergeReport, NodeStatus, ProbeStatus

Read = Callable[[NodeStatus], float | None]
"""Returns None if there is no value yet. The metric is then omitted instead of being reported as zero."""

# Steps and tokens are gauges because they fall back to the checkpoint after a crash. Prometheus would treat a
# decreasing counter as a reset to zero.
GAUGES: tuple[tuple[str, str, Read], ...] = (
    ("gossamer_uptime_seconds", "Seconds since the node started.", lambda s: s.uptime_s),
    ("gossamer_step", "Steps taken since the run began.", lambda s: s.step),
    ("gossamer_run_step", "How far the whole run is. It is the step in TensorBoard.", lambda s: s.progress),
    (
        "gossamer_steps_planned",
        "Steps that each node takes in this run.",
        lambda s: None if s.is_custom else s.steps_total,
    ),
    ("gossamer_remaining_seconds", "Estimated time until the run is finished.", lambda s: s.remaining_s),
    ("gossamer_tokens", "Tokens, bytes or examples trained on since the run began.", lambda s: s.tokens),
    ("gossamer_tokens_per_second", "Smoothed training throughput.", lambda s: s.tokens_per_s),
    ("gossamer_loss", "Smoothed training loss per token, byte or example.", lambda s: s.loss),
    (
        "gossamer_learning_rate",
        "Learning rate of the built-in trainer's latest step.",
        lambda s: s.learning_rate,
    ),
    ("gossamer_gradient_norm", "Gradient norm of that step, before clipping.", lambda s: s.gradient_norm),
    ("gossamer_problem", "1 while the node has a problem; its status says which.", lambda s: bool(s.problem)),
    (
        "gossamer_paused",
        "1 while a pause keeps the device free.",
        lambda s: bool(s.pause and s.pause.stage == "paused"),
    ),
    (
        "gossamer_members_paused",
        "Other members that are paused.",
        lambda s: sum(peer.phase == "paused" for peer in s.peers),
    ),
    ("gossamer_connections", "Connected members.", lambda s: sum(peer.connected for peer in s.peers)),
    (
        "gossamer_relayed_connections",
        "Members connected through a relay.",
        lambda s: sum(peer.connected and peer.relay is not None for peer in s.peers),
    ),
    ("gossamer_sent_today_bytes", "Bytes sent since 00:00 UTC.", lambda s: s.bytes_sent_today),
    ("gossamer_received_today_bytes", "Bytes received since 00:00 UTC.", lambda s: s.bytes_received_today),
    (
        "gossamer_held_out_loss",
        "Loss of the last evaluated shared model on a fixed sample of held-out data.",
        lambda s: s.curve.points[-1].loss if s.curve and s.curve.points else None,
    ),
    ("gossamer_disk_bytes", "Bytes on disk in the blob store.", lambda s: s.disk_bytes),
    ("gossamer_checkpoint_step", "The step that a restart would resume from.", lambda s: s.checkpoint_step),
)
COUNTERS: tuple[tuple[str, str, Read], ...] = (
    ("gossamer_sent_bytes_total", "Bytes sent to peers.", lambda s: s.bytes_sent),
    ("gossamer_received_bytes_total", "Bytes received from peers.", lambda s: s.bytes_received),
)


def _merge(read: Callable[[MergeReport], float]) -> Read:
    return lambda status: None if status.last_merge is None else read(status.last_merge)


def _best(read: Callable[[CurvePoint], float]) -> Read:
    return lambda status: read(status.curve.best) if status.curve and status.curve.best else None


GOSSIP_GAUGES: tuple[tuple[str, str, Read], ...] = (
    ("gossamer_best_held_out_loss", "Loss of the best merge on that sample.", _best(lambda p: p.loss)),
    ("gossamer_best_merge_height", "Number of the best merge.", _best(lambda p: p.height)),
    ("gossamer_merge_height", "Number of the last merge.", _merge(lambda m: m.height)),
    (
        "gossamer_merge_age_seconds",
        "Seconds since this process last adopted a merge.",
        lambda s: s.last_merge_s_ago,
    ),
    ("gossamer_merge_duration_seconds", "Duration of the last merge.", _merge(lambda m: m.duration_s)),
    (
        "gossamer_merge_contributors",
        "Members whose weights are in the last merge.",
        _merge(lambda m: len(m.contributors)),
    ),
    (
        "gossamer_merge_contributed",
        "1 if this node's weights are in the last merge.",
        _merge(lambda m: m.contributed),
    ),
)
GOSSIP_COUNTERS: tuple[tuple[str, str, Read], ...] = (
    ("gossamer_merges_total", "Merges adopted by this process.", lambda s: s.merges),
    ("gossamer_mixes_total", "Completed weight exchanges.", lambda s: s.mixes),
    ("gossamer_mixes_failed_total", "Failed weight exchanges.", lambda s: s.mixes_failed),
    (
        "gossamer_mixes_one_sided_total",
        "Pairwise exchanges that only the partner may have applied.",
        lambda s: s.mixes_one_sided,
    ),
)


def _probes(read: Callable[[ProbeStatus], float | None]) -> Read:
    return lambda status: None if status.records is None else read(status.records)


# These are gauges too, because a proven fork undoes probes.
PROBE_GAUGES: tuple[tuple[str, str, Read], ...] = (
    ("gossamer_records_applied", "Probes applied to the weights.", _probes(lambda r: r.applied)),
    ("gossamer_records_waiting", "Stored probes that do not count yet.", _probes(lambda r: r.waiting)),
    ("gossamer_records_unsent", "Own probes not yet in a batch.", _probes(lambda r: r.unsent)),
    ("gossamer_logs", "Stored probe logs.", _probes(lambda r: r.logs)),
    ("gossamer_logs_forked", "Probe logs with a proven fork.", _probes(lambda r: r.forked)),
    ("gossamer_members_agreeing", "Members with the same probes and weights.", _probes(lambda r: r.agree)),
    (
        "gossamer_peers_ceiling",
        "Peer count above which applying probes costs more than computing them.",
        _probes(lambda r: r.ceiling),
    ),
)
PROBE_COUNTERS: tuple[tuple[str, str, Read], ...] = (
    (
        "gossamer_duplicate_batches_total",
        "Probe batches received more than once.",
        _probes(lambda r: r.duplicates),
    ),
)


class Reading(NamedTuple):
    name: str
    about: str
    value: float
    is_counter: bool


def readings(status: NodeStatus) -> Iterator[Reading]:
    gauges, counters = (
        (GOSSIP_GAUGES, GOSSIP_COUNTERS) if status.records is None else (PROBE_GAUGES, PROBE_COUNTERS)
    )
    for is_counter, series in ((False, GAUGES + gauges), (True, COUNTERS + counters)):
        for name, about, read in series:
            if (value := read(status)) is not None:
                yield Reading(name, about, value, is_counter)

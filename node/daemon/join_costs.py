"""Logs what the run will cost a new member, before it downloads any weights or data."""

from dataclasses import asdict
from functools import partial

from gossamer.common.background import in_thread
from gossamer.common.formatting import format_bytes
from gossamer.gossip.discovery.messages import FINISHED, Overview
from gossamer.gossip.presence.poller import ask_name
from gossamer.node.base.base import weights_ref
from gossamer.node.base.footprints import training_footprint
from gossamer.node.daemon.context import DaemonContext
from gossamer.node.daemon.monitoring.logs import announce
from gossamer.node.downloads.providers import BaseProviders
from gossamer.node.estimates.member_needs import Footprint, MemberNeeds, traffic_limit_text
from gossamer.node.estimates.traffic import Traffic
from gossamer.node.estimates.write_budget import DAY_S
from gossamer.node.home.config import NodeConfig
from gossamer.node.runs.run_options import has_been_up
from gossamer.node.status import stewards_text
from gossamer.p2p.transport import PeerId
from gossamer.training.devices.selection import resolve_device
from gossamer.training.inner.workload import workload_of
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.run_spec import RunSpec, run_id

EXAMPLE_UPLINK_MBIT = 10
"""A node cannot know its uplink in advance, so traffic is stated for a rate that is easy to multiply."""


def is_first_join(context: DaemonContext) -> bool:
    return context.start.started_by == "join" and not has_been_up(context.home, run_id(context.spec))


async def log_costs(
    context: DaemonContext,
    providers: BaseProviders,
    footprint: Footprint,
    pretrained: Pretrained | None = None,
) -> None:
    if not is_first_join(context):
        return
    spec = context.spec
    base_bytes = sum(file.size for file in pretrained.weights) if pretrained else 0
    if weights := weights_ref(spec):
        base_bytes = weights.size
    needs = MemberNeeds.of(spec, footprint, base_bytes, trains=context.config.train)
    traffic = traffic_rows(spec, footprint.trained, await providers.overview(), context.config)
    rows = [("needs", str(needs)), *traffic]
    if spec.stewards:
        connected = context.transport.peers() & set(map(PeerId, spec.stewards))
        ask = partial(ask_name, context.transport, run=run_id(spec), limits=context.limits)
        names = {str(peer): await ask(peer) for peer in connected}
        announce("stewards", [("stewards", stewards_text(spec.stewards, names))], peers=spec.stewards)
    announce(
        "costs of joining", rows, **asdict(needs), traffic=[f"{label}: {text}" for label, text in traffic]
    )


async def log_costs_without_trainer(
    context: DaemonContext, providers: BaseProviders, pretrained: Pretrained | None
) -> None:
    """Inspect the model in this process, which imports its libraries."""
    if is_first_join(context):
        work = await in_thread(workload_of, context.spec, pretrained.config if pretrained else None)
        device = await in_thread(resolve_device, context.config.device)
        await log_costs(context, providers, training_footprint(context.spec, work, device.type), pretrained)


def traffic_rows(
    spec: RunSpec, trained: int, overview: Overview | None, config: NodeConfig
) -> list[tuple[str, str]]:
    """``overview`` is a member's unverified report, which supplies the swarm's speed."""
    limit = ("limit", traffic_limit_text(config))
    if overview and overview.state == FINISHED and not spec.one_byte:
        text = "only what other newcomers fetch from you, because the run has finished"
    elif traffic := Traffic.of(spec, trained, _duration_s(spec, overview), config):
        if config.train:
            uplink = [("uplink", _uplink_text(config))] if spec.schedule.preset == "adaptive" else []
            return [traffic.row(), *traffic.budget_rows()[:1], *uplink, limit]
        text = traffic.keeper_text(spec)
    elif overview and overview.bytes_per_day:
        text = f"about {format_bytes(overview.bytes_per_day)} a day each way, at the swarm's present pace"
    else:
        text = "unknown, because no member has reported the swarm's pace"
    return [("traffic", text), limit]


def _uplink_text(config: NodeConfig) -> str:
    daily = config.uplink_share * EXAMPLE_UPLINK_MBIT * 1e6 / 8 * DAY_S
    return (
        f"merges use up to {config.uplink_share:.0%}:"
        f" {format_bytes(daily)} a day each way per {EXAMPLE_UPLINK_MBIT} Mbit/s"
    )


def _duration_s(spec: RunSpec, overview: Overview | None) -> float | None:
    """Return the time of the whole run at its present speed."""
    if overview is None or not overview.remaining_s or overview.step >= spec.train.steps:
        return None
    return overview.remaining_s * spec.train.steps / (spec.train.steps - overview.step)

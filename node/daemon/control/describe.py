"""Builds the NodeStatus of a running node."""

from __future__ import annotations

import os

import msgspec
import trio

from gossamer.gossip.membership.members import Member
from gossamer.node.daemon.control.replies import describe_member
from gossamer.node.node import Node
from gossamer.node.one_byte.one_byte_node import OneByteNode
from gossamer.node.status import LogStatus, NodeStatus, PeerStatus, ProbeStatus
from gossamer.node.version import VERSION
from gossamer.node.weights.gossip_node import GossipNode
from gossamer.training.spec.schedules import Schedule


def describe(
    node: Node,
    *,
    device: str,
    parameters: int,
    unit: str,
    name: str,
    parameters_trained: int | None = None,
    data: str = "",
    held_out_bytes: int | None = None,
    held_out_digest: str | None = None,
) -> NodeStatus:
    """Return a snapshot of ``node``. The keyword arguments supply its name and the details of its training task."""
    traffic = node.runtime.transport.traffic()
    now_s = trio.current_time()
    problems = node.problems()
    gossip = node if isinstance(node, GossipNode) else None
    vector = node.logs.digest() if isinstance(node, OneByteNode) else b""
    return NodeStatus(
        peer=node.local,
        name=name,
        version=VERSION,
        pid=os.getpid(),
        uptime_s=now_s - node.began_s,
        addresses=[f"{address}/p2p/{node.local}" for address in node.runtime.transport.local.addresses],
        reach=node.reachability.reach,
        relays=[*node.reachability.relays],
        mapped=[*node.reachability.mapped],
        run_id=node.run_id.hex(),
        run_name=node.spec.name,
        private=node.swarm_key is not None,
        phase=node.phase,
        measuring=gossip is not None and _is_measuring(gossip),
        problem=next(iter(problems), ""),
        problems=problems,
        device=device,
        parameters=parameters,
        parameters_trained=parameters_trained,
        data=data,
        held_out_bytes=held_out_bytes,
        held_out_digest=held_out_digest,
        step=node.step,
        steps_total=node.spec.train.steps,
        loss=node.loss,
        unit=unit,
        tokens_per_s=node.tokens_per_s if node.phase == "training" else 0.0,
        tokens=node.tokens,
        mixing=gossip is not None and Schedule.of(node.spec).exchanges,
        mixes=gossip.exchanger.mixes if gossip else 0,
        mixes_failed=gossip.exchanger.mixes_failed if gossip else 0,
        mixes_one_sided=gossip.exchanger.one_sided if gossip else 0,
        loss_at_start=gossip.merges.loss_at_start if gossip else None,
        last_mix=gossip.exchanger.last_mix if gossip else None,
        last_merge=gossip.merges.last if gossip else None,
        last_merge_s_ago=_merged_s_ago(gossip) if gossip else None,
        merges=gossip.merges.count if gossip else 0,
        arrival=gossip.merges.arrival if gossip else None,
        records=_describe_probes(node) if isinstance(node, OneByteNode) and node.is_loaded else None,
        bytes_sent=traffic.bytes_sent,
        bytes_received=traffic.bytes_received,
        bytes_sent_today=node.bytes_sent_today,
        bytes_received_today=node.bytes_received_today,
        peers=[_describe_peer(node, member, vector) for member in node.members.members(now_s)],
        refusals=node.refusals(),
        checkpoint_step=node.checkpoints.step,
        disk_bytes=node.store.statistics().bytes_on_disk,
    )


def _is_measuring(node: GossipNode) -> bool:
    head = node.merger.head_record
    is_final = head is not None and head.record.point >= len(node.schedule.merge_points)
    return node.phase == "merging" and is_final and node.merges.arrival is None and not node.merges.problem


def _merged_s_ago(node: GossipNode) -> float | None:
    return None if node.merges.last_s is None else trio.current_time() - node.merges.last_s


def _describe_probes(node: OneByteNode) -> ProbeStatus:
    heads = node.logs.heads()
    state = node.keeper.state_hash
    beats = [beat for _, beat, _ in node.members.latest_heartbeats(trio.current_time())]
    vector = node.logs.digest()
    return ProbeStatus(
        applied=node.applied.probes,
        waiting=node.logs.waiting,
        unsent=node.author.unsealed,
        duplicates=node.broadcast.duplicates,
        logs=len(heads),
        forked=sum(head.forked for head in heads),
        log=node.author.log.hex(),
        vector=vector.hex(),
        state=None if state is None else state.hex(),
        agree=sum(beat.vector == vector and beat.state == state for beat in beats),
        ceiling=node.keeper.ceiling,
    )


def describe_logs(node: OneByteNode) -> list[LogStatus]:
    """Return the status of every probe log that ``node`` has, longest first."""
    statuses = []
    for head in node.logs.heads():
        author, incarnation, records, waiting = node.logs.describe(head.log)
        last = node.logs.last(head.log)
        statuses.append(
            LogStatus(
                log=head.log.hex(),
                author=author,
                incarnation=incarnation,
                batches=head.number,
                records=records,
                waiting=waiting,
                clock=0 if last is None else last.clock,
                last=head.name.hex(),
                forked=head.forked,
            )
        )
    return sorted(statuses, key=lambda log: -log.records)


def _has_finished(node: Node, member: Member) -> bool:
    """Return whether ``member`` is alive and has the final merge or, in one-byte mode, has taken its last step."""
    if member.state != "alive":
        return False
    if isinstance(node, GossipNode):
        return node.phase == "finished" and member.heartbeat.head == node.merger.head
    return member.heartbeat.step >= member.heartbeat.steps_total


def _describe_peer(node: Node, member: Member, vector: bytes) -> PeerStatus:
    """Describe ``member``. ``vector`` is the digest of this node's version vector."""
    beat = member.heartbeat
    described = describe_member(node, member, bytes_pulled=node.fetcher.bytes_fetched[member.peer])
    if _has_finished(node, member):
        described = msgspec.structs.replace(described, phase="finished")
    if not isinstance(node, OneByteNode):
        return described
    same = beat.vector == vector and bool(beat.state) and node.keeper.state_hash is not None
    return msgspec.structs.replace(
        described,
        records=node.applied.probes_of(member.peer),
        behind=node.logs.probes - beat.records,
        influence=node.applied.influence_of(member.peer),
        agrees=beat.state == node.keeper.state_hash if same else None,
    )

"""Builds the NodeStatus of a running node."""

import trio
from msgspec.structs import replace

from gossamer.node.daemon.control.replies import describe_contact, describe_member
from gossamer.node.mode import Mode
from gossamer.node.model.requests import ModelFacts
from gossamer.node.node import Node
from gossamer.node.status import NodeStatus, Phase


def describe(node: Node[Mode], facts: ModelFacts, name: str) -> NodeStatus:
    contact, problems = node.contact, node.problems()
    members = contact.members.members(trio.current_time())
    pulled = node.fetcher.bytes_fetched
    common = replace(
        describe_contact(contact, name),
        phase=node.phase.value,
        problem=next(iter(problems), ""),
        problems=problems,
        device=facts.device,
        card=node.card,
        parameters=facts.parameters,
        parameters_trained=facts.parameters_trained,
        chats=facts.chats,
        data=facts.data,
        shares_data=bool(node.spec.shared_data),
        held_out_bytes=facts.held_out_bytes,
        held_out_digest=facts.held_out_digest,
        step=node.step,
        loss=node.loss,
        unit="record" if node.spec.privacy else facts.unit,
        privacy=node.privacy,
        tokens_per_s=node.tokens_per_s if node.phase == Phase.TRAINING else 0.0,
        tokens=node.tokens,
        mixing=False,
        peers=[describe_member(contact, member, bytes_pulled=pulled[member.peer]) for member in members],
        checkpoint_step=node.checkpoints.step,
        disk_bytes=node.store.statistics().bytes_on_disk,
    )
    return node.mode.status(common, members)

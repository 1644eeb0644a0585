"""Control-socket replies shared by members and rendezvous peers: status, invites, adverts and the spec."""

import os
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import trio
from msgspec import UNSET
from msgspec.structs import replace

from gossamer.common.errors import AddressError
from gossamer.gossip.discovery.own_addresses import OwnAddresses
from gossamer.gossip.membership.agent import Agent
from gossamer.gossip.membership.members import Member
from gossamer.node.daemon.control.invites import (
    audience_of,
    choose_addresses,
    describe_network,
    parse_public_address,
)
from gossamer.node.daemon.control.socket import MakeAdvert, MakeInvite
from gossamer.node.data_text import model_text
from gossamer.node.peers.contact import Contact
from gossamer.node.peers.stewards import notice_of, status_of
from gossamer.node.status import EMPTY_STATUS, LimitStatus, NodeStatus, PeerStatus
from gossamer.p2p.identity.invite import Invite
from gossamer.p2p.identity.swarm_key import SwarmKey
from gossamer.training.spec.run_spec import RunSpec, canonical_bytes, run_id, spec_as_toml

SPEED_MAX = 1e9


def describe_contact(contact: Contact, name: str) -> NodeStatus:
    """Return a status with only the networking fields filled in. It lists no peers and no problems."""
    traffic = contact.transport.traffic()
    return replace(
        EMPTY_STATUS,
        peer=contact.local,
        name=name,
        pid=os.getpid(),
        uptime_s=trio.current_time() - contact.began_s,
        addresses=[f"{address}/p2p/{contact.local}" for address in contact.transport.local.addresses],
        reach=contact.reachability.reach,
        relays=[*contact.reachability.relays],
        mapped=[*contact.reachability.mapped],
        run_id=contact.run_id.hex(),
        run_name=contact.spec.name,
        model=model_text(contact.spec),
        private=contact.swarm_key is not None,
        steps_total=0 if contact.spec.is_custom else contact.spec.train.steps,
        bytes_sent=traffic.bytes_sent,
        bytes_received=traffic.bytes_received,
        bytes_sent_today=contact.today.bytes_sent,
        bytes_received_today=contact.today.bytes_received,
        bytes_sent_this_month=contact.month.bytes_sent,
        bytes_received_this_month=contact.month.bytes_received,
        traffic_limits=[
            LimitStatus(
                setting=each.limit.setting, bytes_max=each.bytes_max, used=each.used, renews_in_s=each.seconds
            )
            for each in contact.allowances
        ],
        blocked={str(peer): reason for peer, reason in contact.reputation.block_list.items()},
        stewards=status_of(contact.stewardship),
        first_run_id=contact.first_run_id.hex(),
        notice=notice_of(contact.stewardship),
        refusals=contact.refusals(),
    )


def describe_member(contact: Contact, member: Member, *, bytes_pulled: int = 0) -> PeerStatus:
    """Describe ``member`` as ``contact`` sees it. ``bytes_pulled`` counts the blob bytes fetched from it."""
    beat, agent = member.heartbeat, Agent.read(member.heartbeat.agent)
    speed = beat.steps_per_s * beat.tokens / beat.step if beat.step and member.state == "alive" else 0.0
    return PeerStatus(
        peer=member.peer,
        state="banned" if contact.reputation.is_banned(member.peer) else member.state,
        connected=member.peer in contact.transport.peers(),
        relay=contact.transport.relay_of(member.peer),
        addresses=beat.addresses,
        step=beat.step,
        loss=beat.loss or None,  # 0 until the member's first step since it started.
        heard_s_ago=member.unheard_s,
        head_height=beat.head_height,
        standing=contact.reputation.score(member.peer),
        last_problem=contact.reputation.last_problem(member.peer),
        offences=contact.reputation.offences(member.peer),
        bytes_pulled=bytes_pulled,
        device=agent.device,
        version=agent.version,
        tokens_per_s=min(speed, SPEED_MAX),
        tokens=beat.tokens,
        epsilon=None if beat.epsilon is UNSET else beat.epsilon,
    )


class Inviter(Protocol):
    @property
    def first_run_id(self) -> bytes:
        """The run to join."""

    @property
    def swarm_key(self) -> SwarmKey | None:
        """The swarm key, if the swarm is private."""

    @property
    def own_addresses(self) -> OwnAddresses | None:
        """The announced addresses; None until it listens, and no invite can be made until then."""

    def known_addresses(self) -> Sequence[str]:
        """Return the addresses of members, starting with its own."""


def make_invite(inviter: Inviter, request: MakeInvite, wall_time_s: Callable[[], float]) -> dict[str, Any]:
    """Create an invite. Raises AddressError if ``request.address`` cannot be dialled, or no address is known."""
    own = inviter.own_addresses
    assert own is not None
    if request.address is not None:
        own.set_named(parse_public_address(request.address, own))
    addresses = choose_addresses(own, inviter.known_addresses())
    if not addresses:
        raise AddressError(
            "this node has no address to put into an invite",
            why="it listens on no port, uses no relay and knows no other member",
            fix="stop it, then: gossamer run --listen /ip4/0.0.0.0/tcp/4100",
        )
    expires = None if request.expires_s is None else int(wall_time_s()) + request.expires_s
    line = Invite(
        run=inviter.first_run_id,
        addresses=tuple(addresses[: request.peers]),
        ticket=None if inviter.swarm_key is None else inviter.swarm_key.ticket(expires),
        expires_unix_s=expires,
    ).format()
    invited = Invite.parse(line, now_unix_s=0).addresses  # Only those that fit in the invite.
    return {
        "invite": line,
        "secret": inviter.swarm_key is not None,
        "expires_unix_s": expires,
        "audience": audience_of(own, invited),
        "pending": sorted(own.pending),
        "network": describe_network(own, invited),
    }


def make_advert(contact: Contact, request: MakeAdvert, wall_time_s: Callable[[], float]) -> dict[str, Any]:
    """Create a signed advert for a swarm list. Raises GossamerError in a private swarm."""
    return {"advert": contact.advert(request.about, int(wall_time_s()) + request.expires_s).line()}


def list_adverts(contact: Contact) -> dict[str, Any]:
    lines = contact.adverts.sample() if contact.adverts is not None else []
    return {"adverts": [line.decode() for line in lines]}


def show_spec(spec: RunSpec) -> dict[str, Any]:
    return {
        "toml": spec_as_toml(spec),
        "run_id": run_id(spec).hex(),
        "canonical_bytes": len(canonical_bytes(spec)),
    }

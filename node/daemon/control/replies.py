"""What every daemon answers over its control socket, a member or a rendezvous: members, invites, adverts, the spec."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Protocol

from gossamer.common.errors import AddressError
from gossamer.gossip.discovery.own_addresses import OwnAddresses
from gossamer.gossip.membership.members import Member
from gossamer.node.contact import Contact
from gossamer.node.daemon.control.invites import (
    audience_of,
    choose_addresses,
    describe_network,
    parse_public_address,
)
from gossamer.node.daemon.control.socket import MakeAdvert, MakeInvite
from gossamer.node.status import PeerStatus
from gossamer.p2p.identity.invite import Invite
from gossamer.p2p.identity.swarm_key import SwarmKey
from gossamer.training.spec.run_spec import RunSpec, canonical_bytes, run_id, spec_as_toml


def describe_member(contact: Contact, member: Member, *, bytes_pulled: int = 0) -> PeerStatus:
    """One member as ``contact`` sees it; ``bytes_pulled``: of shards that it served."""
    beat = member.heartbeat
    return PeerStatus(
        peer=member.peer,
        state="banned" if contact.ledger.banned(member.peer) else member.state,
        connected=member.peer in contact.transport.peers(),
        relay=contact.transport.relay_of(member.peer),
        addresses=beat.addresses,
        step=beat.step,
        loss=beat.loss or None,  # A node that has not taken a step since its start does not know it.
        heard_s_ago=member.unheard_s,
        head_height=beat.head_height,
        standing=contact.ledger.standing(member.peer),
        last_problem=contact.ledger.last_problem(member.peer),
        bytes_pulled=bytes_pulled,
    )


class Inviter(Protocol):
    """Who others may join by."""

    @property
    def run_id(self) -> bytes:
        """Of the run that they join."""

    @property
    def swarm_key(self) -> SwarmKey | None:
        """Where its swarm is private."""

    @property
    def own_addresses(self) -> OwnAddresses | None:
        """What it announces; None until it listens, and no invite can be made until then."""

    def known_addresses(self) -> Sequence[str]:
        """Of members, its own first."""


def make_invite(inviter: Inviter, request: MakeInvite, wall_time_s: Callable[[], float]) -> dict[str, Any]:
    """One line that lets others join: the run, and addresses of this peer and of others it can vouch for.

    Raises AddressError for a ``request.address`` that cannot be dialled, and if no address is known at all.
    """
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
        run=inviter.run_id,
        addresses=tuple(addresses[: request.peers]),
        swarm_key=inviter.swarm_key,
        expires_unix_s=expires,
    ).format()
    invited = Invite.parse(line, now_unix_s=0).addresses  # Those that fit into the line.
    return {
        "invite": line,
        "secret": inviter.swarm_key is not None,
        "expires_unix_s": expires,
        "audience": audience_of(own, invited),
        "pending": sorted(own.pending),
        "network": describe_network(own, invited),
    }


def make_advert(contact: Contact, request: MakeAdvert, wall_time_s: Callable[[], float]) -> dict[str, Any]:
    """One signed line for a list of swarms. Raises GossamerError in a private one."""
    return {"advert": contact.advert(request.about, int(wall_time_s()) + request.expires_s).line()}


def tell_adverts(contact: Contact) -> dict[str, Any]:
    """The lines that anybody who asks is told, as text; none where the node takes no part in this."""
    told = contact.adverts.told() if contact.adverts is not None else []
    return {"adverts": [line.decode() for line in told]}


def show_spec(spec: RunSpec) -> dict[str, Any]:
    """The run spec as TOML, and the hash of its canonical bytes."""
    return {
        "toml": spec_as_toml(spec),
        "run_id": run_id(spec).hex(),
        "canonical_bytes": len(canonical_bytes(spec)),
    }

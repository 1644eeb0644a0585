"""Checks of inbound and outbound connectivity, using the same transport as a node.

All dials use a throwaway key, because a second connection with the node's own key would replace the first.
The checks send nothing in the node's name, and request only what any newcomer may request.
"""

from __future__ import annotations

import dataclasses
import random
import statistics
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import trio

from gossamer.cli.checks.finding import CheckContext, Finding, failure
from gossamer.common.errors import (
    GossamerError,
    IdentityError,
    NotAllowed,
    PeerUnreachable,
    PortInUse,
    SwarmKeyError,
)
from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.p2p.identity.swarm_key import SwarmKey
from gossamer.p2p.transport import PeerId, PeerInfo, Transport

if TYPE_CHECKING:
    from gossamer.gossip.address_ranges import Scope
    from gossamer.gossip.membership.messages import SignedRegister

PEERS_DIALLED = 8
REGISTERS_REQUESTED = 64
DIAL_LIMITS = dataclasses.replace(DEFAULT_LIMITS, dial_timeout_s=8.0, call_timeout_s=8.0)
CLOCK_TOLERANCE_S = 120.0
"""Tolerance of the clock check. Incarnation numbers start at the Unix time of a node's first start and grow
by one per restart, so they can be slightly ahead of a correct clock.
"""

KEY_POLL_PAUSES_S = (6.0, 11.0)
"""Pauses between polls for heartbeats signed with this home's key. In a small swarm, one is sent every 10 s."""


# --- listening --------------------------------------------------------------------------------------------------------


async def check_port(subject: CheckContext) -> Sequence[Finding]:
    """Check that each listen address is free or in use by this home's own node."""
    return [await _check_listening(subject, address) for address in _sockets(subject.config.listen)]


async def _check_listening(subject: CheckContext, address: str) -> Finding:
    from gossamer.p2p.identity.keys import Identity
    from gossamer.p2p.libp2p.transport import open_libp2p

    try:
        async with open_libp2p(Identity.generate(), listen=[address], limits=DIAL_LIMITS):
            return Finding(check="port", level="ok", found=f"{address} is free")
    except PortInUse as error:
        if await _is_own_node(subject, address):
            return Finding(check="port", level="ok", found=f"{address} is in use by this home's own node")
        return failure("port", error)


async def _is_own_node(subject: CheckContext, address: str) -> bool:
    """Return whether the process listening at ``address`` authenticates with this home's key."""
    from gossamer.p2p.identity.keys import Identity
    from gossamer.p2p.libp2p.transport import open_libp2p

    try:
        own = Identity.load(subject.home.identity_file).peer
        run = subject.home.remembered_run()
        key = None if run is None else SwarmKey.load(subject.home.swarm_key_file(run))
        async with open_libp2p(
            Identity.generate(), listen=[], limits=DIAL_LIMITS, swarm_key=key
        ) as transport:
            await transport.connect(PeerInfo(own, (_via_loopback(address),)))
    except NotAllowed:  # It authenticated, then rejected our throwaway key.
        return True
    except (PeerUnreachable, IdentityError, SwarmKeyError):
        return False
    return True


def _via_loopback(address: str) -> str:
    return address.replace("/ip4/0.0.0.0/", "/ip4/127.0.0.1/").replace("/ip6/::/", "/ip6/::1/")


# --- reachability -----------------------------------------------------------------------------------------------------


async def check_addresses(subject: CheckContext) -> Sequence[Finding]:
    """Check who can dial the addresses that the node announces."""
    listen = subject.config.listen
    everywhere = any("/0.0.0.0/" in address or "/::/" in address for address in listen)
    addresses, scope = await _addresses_of_running_node(subject)
    addresses = addresses or subject.config.announce or await _addresses_of_interfaces(listen)
    return [judge_addresses(addresses, listens_everywhere=everywhere, scope=scope)]


async def _addresses_of_running_node(subject: CheckContext) -> tuple[Sequence[str], Scope | None]:
    """Return the running node's best address and its scope. Unlike the settings, this covers routers and relays."""
    from gossamer.node.daemon.control.socket import MakeInvite, ask
    from gossamer.p2p.identity.invite import Invite

    try:
        answer: dict[str, Any] = await ask(
            subject.home.control_socket, "invite", MakeInvite(peers=1), timeout_s=5.0
        )
        (address,) = Invite.parse(answer["invite"], now_unix_s=0).addresses
    except GossamerError:
        return (), None
    return [address.rpartition("/p2p/")[0]], answer.get("audience")


async def _addresses_of_interfaces(listen: Sequence[str]) -> Sequence[str]:
    """Return the addresses that a node would announce. Binds temporary ports, as the real ones may be in use."""
    from gossamer.p2p.identity.keys import Identity
    from gossamer.p2p.libp2p.transport import open_libp2p

    addresses: list[str] = []
    for address in _sockets(listen):
        host, _, port = address.rpartition("/tcp/")
        async with open_libp2p(Identity.generate(), listen=[f"{host}/tcp/0"]) as transport:
            addresses += [f"{each.rpartition('/tcp/')[0]}/tcp/{port}" for each in transport.local.addresses]
    return addresses + [address for address in listen if address not in _sockets(listen)]


def _sockets(listen: Sequence[str]) -> list[str]:
    """Return the listen addresses that are not relay circuits."""
    from gossamer.p2p.libp2p.relay.client import split_circuit

    return [address for address in listen if split_circuit(address) is None]


def judge_addresses(
    addresses: Sequence[str], *, listens_everywhere: bool = False, scope: Scope | None = None
) -> Finding:
    """Report who can dial ``addresses``. Pass ``scope`` if the running node has already determined it."""
    from gossamer.gossip.address_ranges import widest_scope

    listed = ", ".join(addresses) or "none"
    scope = scope or widest_scope(addresses)
    if scope == "anyone":
        return Finding(check="addresses", level="ok", found=f"anyone can dial {listed}")
    if scope == "this-machine":
        return Finding(
            check="addresses",
            level="warn",
            found=f"only this machine can dial {listed}",
            why="no peer on another machine can connect; this node has to dial all of them",
            fix="connect this machine to a network"
            if listens_everywhere
            else 'set listen = ["/ip4/0.0.0.0/tcp/4100"] in config.toml',
        )
    found = {
        "ipv6": f"reachable from outside only over IPv6: {listed}",
        "overlay": f"only an overlay network such as Tailscale, or your provider's network, can dial {listed}",
        "local-network": f"only the local network can dial {listed}",
    }
    return Finding(
        check="addresses",
        level="warn",
        found=found[scope],
        why="other peers can connect only if the router forwards the port, or through a relay",
        fix="while the node runs, see who can reach it and what would help: gossamer invite",
    )


# --- peers and clocks -------------------------------------------------------------------------------------------------


@dataclasses.dataclass(slots=True)
class _PeerReplies:
    reached: list[PeerId] = dataclasses.field(default_factory=list)
    failures: list[str] = dataclasses.field(default_factory=list)
    registers: list[SignedRegister] = dataclasses.field(default_factory=list)
    """The verified registers from all replies."""


async def check_peers(subject: CheckContext) -> Sequence[Finding]:
    """Check that known peers respond, authenticate and follow the run, and compare clocks with them."""
    from gossamer.p2p.identity.keys import Identity
    from gossamer.p2p.libp2p.transport import open_libp2p

    try:
        own: PeerId | None = Identity.load(subject.home.identity_file).peer
    except IdentityError:
        own = None
    records = [record for record in await _known_peers(subject) if record.peer != own]
    replies, own_replies = _PeerReplies(), _PeerReplies()
    async with (
        open_libp2p(
            Identity.generate(), listen=[], limits=DIAL_LIMITS, swarm_key=subject.swarm_key
        ) as transport,
        trio.open_nursery() as nursery,
    ):
        for record in records:
            nursery.start_soon(_query_peer, transport, record, subject.run, replies)
        if own is not None:
            # Also ask this home's running node, which knows more members than are dialled here.
            ours = PeerInfo(own, tuple(_via_loopback(address) for address in subject.config.listen))
            nursery.start_soon(_query_peer, transport, ours, subject.run, own_replies)
    registers = {register.author: register for register in (*replies.registers, *own_replies.registers)}
    own_register = registers.pop(own, None) if own is not None else None
    incarnations = [register.incarnation for register in registers.values()]
    return [
        _judge_peers(records, replies),
        judge_clock(
            subject.now_unix_s, incarnations, own_register.incarnation if own_register is not None else None
        ),
    ]


async def check_key_use(subject: CheckContext) -> Sequence[Finding]:
    """Check that no other node uses this home's key, which would mean that one of the homes is a copy."""
    if subject.home.lock_holder() is not None:
        return [Finding(check="key use", level="ok", found="the running node checks this itself")]
    if await _is_key_in_use(subject):
        return [
            Finding(
                check="key use",
                level="fail",
                found="another node is using this home's key: one of the two homes is a copy of the other",
                why="the two nodes would count as one member",
                fix="give this home a new key, keeping its training progress: gossamer keys renew",
            )
        ]
    return [Finding(check="key use", level="ok", found="no peer has seen another node with this home's key")]


async def _is_key_in_use(subject: CheckContext) -> bool:
    """Return whether another node is currently sending heartbeats signed with this home's key.

    A killed node's last heartbeat circulates for an hour, and may still be spreading at the first poll. So
    the key counts as in use only if the third poll finds a newer heartbeat than the second.
    """
    from gossamer.p2p.identity.keys import Identity
    from gossamer.p2p.libp2p.transport import open_libp2p

    try:
        own = Identity.load(subject.home.identity_file).peer
    except IdentityError:
        return False
    records = [record for record in await _known_peers(subject) if record.peer != own]
    newest: list[tuple[int, int]] = []
    async with open_libp2p(
        Identity.generate(), listen=[], limits=DIAL_LIMITS, swarm_key=subject.swarm_key
    ) as transport:
        for pause_s in (0.0, *KEY_POLL_PAUSES_S):
            await trio.sleep(pause_s)
            replies = _PeerReplies()
            async with trio.open_nursery() as nursery:
                for record in records:
                    nursery.start_soon(_query_peer, transport, record, subject.run, replies)
            beats = [each for each in replies.registers if each.author == own and not _is_goodbye(each)]
            if not beats:
                return False
            newest.append(max((beat.incarnation, beat.sequence) for beat in beats))
    return newest[-1] > newest[-2]


def _is_goodbye(register: SignedRegister) -> bool:
    from gossamer.common.cbor import decode
    from gossamer.gossip.membership.messages import Heartbeat

    return decode(register.body, Heartbeat, bytes_max=DIAL_LIMITS.notice_bytes_max).leaving


async def _known_peers(subject: CheckContext) -> list[PeerInfo]:
    """Return the peers to dial: first those from the command line, then those in the run's address book."""
    from gossamer.gossip.discovery.address_book import AddressBook
    from gossamer.node.contact import bootstrap_records
    from gossamer.node.home.disk import LocalDisk

    records = bootstrap_records(subject.bootstrap, DIAL_LIMITS)
    folder = None if subject.run is None else subject.home.run_folder(subject.run)
    if folder is not None and folder.is_dir():
        book = AddressBook(LocalDisk(folder), local=PeerId(""), limits=DIAL_LIMITS, rng=random.Random())
        await book.load()
        chosen = {record.peer for record in records}
        records += book.due(PEERS_DIALLED, exclude=chosen, now_s=trio.current_time())
    return records[:PEERS_DIALLED]


async def _query_peer(
    transport: Transport, record: PeerInfo, run: bytes | None, replies: _PeerReplies
) -> None:
    """Dial and authenticate a peer, then fetch the run spec and the members' registers from it."""
    from gossamer.gossip.discovery.join_queries import fetch_spec
    from gossamer.gossip.discovery.messages import HELLO_PROTOCOL, WantPeers
    from gossamer.gossip.membership.messages import Registers
    from gossamer.p2p.streams.rpc import call

    timeout_s = DIAL_LIMITS.call_timeout_s
    try:
        await transport.connect(record)
        if run is not None:
            await fetch_spec(transport, record.peer, run, timeout_s=timeout_s)
            want = WantPeers(count=REGISTERS_REQUESTED)
            reply = await call(transport, record.peer, HELLO_PROTOCOL, want, Registers, timeout_s=timeout_s)
            replies.registers += _verified(run, reply.registers)
        replies.reached.append(record.peer)
    # The peer is up and authenticated. Its allow list has the node's key, not our throwaway key.
    except NotAllowed:
        replies.reached.append(record.peer)
    except GossamerError as error:
        replies.failures.append(f"{record.peer}: {error.what}")


def _verified(run: bytes, packed: Sequence[bytes]) -> list[SignedRegister]:
    """Decode the registers that have valid signatures."""
    from gossamer.common.cbor import decode
    from gossamer.gossip.membership.envelopes import OfferResult
    from gossamer.gossip.membership.messages import SignedRegister
    from gossamer.gossip.membership.register_table import RegisterTable
    from gossamer.p2p.identity.keys import Identity

    table = RegisterTable(signer=Identity.generate(), run=run, incarnation=1, limits=DIAL_LIMITS)
    now_s = trio.current_time()
    return [
        decode(each, SignedRegister, bytes_max=DIAL_LIMITS.notice_bytes_max)
        for each in packed
        if table.offer(each, now_s) is OfferResult.ACCEPTED
    ]


def _judge_peers(records: Sequence[PeerInfo], replies: _PeerReplies) -> Finding:
    if not records:
        return Finding(
            check="peers",
            level="skip",
            found="this home knows no peers to dial",
            why="a node without peers trains alone until a peer dials it",
            fix="name one: gossamer doctor --bootstrap ADDRESS    or give the invite: gossamer doctor 'INVITE'",
        )
    found = f"{len(replies.reached)} of {len(records)} answered"
    if not replies.reached:
        return Finding(
            check="peers",
            level="fail",
            found="; ".join([found, *replies.failures]),
            why="a node that reaches no peer trains alone",
            fix="check that this machine is online and a peer is running; there: gossamer status"
            "    or ask for a new invite; there: gossamer invite",
        )
    return Finding(check="peers", level="ok", found="; ".join([found, *replies.failures]))


def judge_clock(now_unix_s: float, incarnations: Sequence[int], own: int | None) -> Finding:
    """Check this machine's clock against the members' ``incarnations`` and this node's ``own`` incarnation.

    Incarnation numbers start at the Unix time of a node's first start, so they should not lie in the future.
    This detects a clock that is behind, but not one that is ahead.
    """
    why = "with a slow clock, expired invites look valid, and peers may ignore a node that has lost its state"
    fix = "turn on network time: " + (
        "in the system settings, under date and time"
        if sys.platform == "darwin"
        else "sudo timedatectl set-ntp true"
    )
    if own is not None and own - now_unix_s > CLOCK_TOLERANCE_S:
        return Finding(
            check="clock",
            level="fail",
            found=f"{_duration(own - now_unix_s)} behind the time at which this node was started",
            why=why,
            fix=fix,
        )
    ahead = sorted(
        incarnation - now_unix_s
        for incarnation in incarnations
        if incarnation - now_unix_s > CLOCK_TOLERANCE_S
    )
    if 2 * len(ahead) > len(incarnations):
        return Finding(
            check="clock",
            level="fail",
            found=f"at least {_duration(statistics.median_low(ahead))} behind"
            f" {len(ahead)} of {len(incarnations)} members",
            why=why,
            fix=fix,
        )
    if not incarnations and own is None:
        return Finding(
            check="clock",
            level="skip",
            found="no member responded, so there is no clock to compare with",
            why=why,
        )
    others = (
        f"{len(incarnations) - len(ahead)} of {len(incarnations)} members"
        if incarnations
        else "this node's own earlier heartbeat"
    )
    return Finding(
        check="clock", level="ok", found=f"not behind {others}; a clock that is ahead cannot be detected"
    )


def _duration(seconds: float) -> str:
    return f"{seconds / 3600:.1f} hours" if seconds >= 3600 else f"{seconds / 60:.0f} minutes"

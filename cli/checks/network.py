"""Checks of inbound and outbound connectivity, using the same transport as a node.

All dials use a throwaway key, because a second connection with the node's own key would replace the first.
The checks send nothing in the node's name, and request only what any newcomer may request. Each check imports
libp2p itself, so that a broken installation fails that check and not the whole command.
"""

import dataclasses
import random
import statistics
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager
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
from gossamer.common.limits import DEFAULT_LIMITS, Limits
from gossamer.common.system import shell
from gossamer.p2p.identity.swarm_key import SwarmKey, Ticket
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


def _throwaway_transport(
    *listen: str, swarm_key: SwarmKey | Ticket | None = None, limits: Limits = DIAL_LIMITS
) -> AbstractAsyncContextManager[Transport]:
    from gossamer.p2p.identity.keys import Identity
    from gossamer.p2p.libp2p.transport import open_libp2p

    return open_libp2p(Identity.generate(), listen=listen, limits=limits, swarm_key=swarm_key)


def _own_peer(context: CheckContext) -> PeerId | None:
    from gossamer.p2p.identity.keys import Identity

    try:
        return Identity.load(context.home.identity_file).peer
    except IdentityError:  # The key check reports this.
        return None


async def check_port(context: CheckContext) -> Sequence[Finding]:
    """Check that each listen address is free or in use by this home's own node."""
    return [await _check_listening(context, address) for address in _sockets(context.config.listen)]


async def _check_listening(context: CheckContext, address: str) -> Finding:
    try:
        async with _throwaway_transport(address):
            return Finding(check="port", level="ok", found=f"{address} is free")
    except PortInUse as error:
        if await _is_own_node(context, address):
            return Finding(check="port", level="ok", found=f"{address} is in use by this home's own node")
        if context.may_change_port:
            return Finding(
                check="port", level="ok", found=f"{address} is taken, so the node will pick a free port"
            )
        return failure("port", error)


async def _is_own_node(context: CheckContext, address: str) -> bool:
    """Return whether the process listening at ``address`` authenticates with this home's key."""
    if (own := _own_peer(context)) is None:
        return False
    try:
        run = context.home.remembered_run()
        key = None if run is None else SwarmKey.load(context.home.swarm_key_file(run))
        async with _throwaway_transport(swarm_key=key) as transport:
            await transport.connect(PeerInfo(own, (_via_loopback(address),)))
    except NotAllowed:  # It authenticated, then rejected our throwaway key.
        return True
    except PeerUnreachable, SwarmKeyError:
        return False
    return True


def _via_loopback(address: str) -> str:
    return address.replace("/ip4/0.0.0.0/", "/ip4/127.0.0.1/").replace("/ip6/::/", "/ip6/::1/")


async def check_addresses(context: CheckContext) -> Sequence[Finding]:
    """Check who can dial the addresses that the node announces."""
    listen = context.config.listen
    everywhere = any("/0.0.0.0/" in address or "/::/" in address for address in listen)
    addresses, scope = await _addresses_of_running_node(context)
    addresses = addresses or context.config.announce or await _addresses_of_interfaces(listen)
    return [judge_addresses(addresses, listens_everywhere=everywhere, scope=scope)]


async def _addresses_of_running_node(context: CheckContext) -> tuple[Sequence[str], Scope | None]:
    """Return the running node's best address and its scope. Unlike the settings, this covers routers and relays."""
    from gossamer.node.daemon.control.socket import MakeInvite, ask
    from gossamer.p2p.identity.invite import Invite

    try:
        answer: dict[str, Any] = await ask(
            context.home.control_socket, "invite", MakeInvite(peers=1), timeout_s=5.0
        )
        (address,) = Invite.parse(answer["invite"], now_unix_s=0).addresses
    except GossamerError:
        return (), None
    return [address.rpartition("/p2p/")[0]], answer.get("audience")


async def _addresses_of_interfaces(listen: Sequence[str]) -> Sequence[str]:
    """Return the addresses that a node would announce. Binds temporary ports, as the real ones may be in use."""
    addresses: list[str] = []
    for address in _sockets(listen):
        host, _, port = address.rpartition("/tcp/")
        async with _throwaway_transport(f"{host}/tcp/0", limits=DEFAULT_LIMITS) as transport:
            addresses += [f"{bound.rpartition('/tcp/')[0]}/tcp/{port}" for bound in transport.local.addresses]
    return addresses + [address for address in listen if address not in _sockets(listen)]


def _sockets(listen: Sequence[str]) -> list[str]:
    """Return the listen addresses that are not relay circuits."""
    from gossamer.p2p.circuits import split_circuit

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


@dataclasses.dataclass(slots=True)
class _PeerReplies:
    reached: list[PeerId] = dataclasses.field(default_factory=list)
    failures: list[str] = dataclasses.field(default_factory=list)
    registers: list[SignedRegister] = dataclasses.field(default_factory=list)
    """The verified registers from all replies."""


async def check_peers(context: CheckContext) -> Sequence[Finding]:
    """Check that known peers respond, authenticate and follow the run, and compare clocks with them."""
    own = _own_peer(context)
    peers = [info for info in await _known_peers(context) if info.peer != own]
    replies, own_replies = _PeerReplies(), _PeerReplies()
    async with _throwaway_transport(swarm_key=context.swarm_key) as transport, trio.open_nursery() as nursery:
        for info in peers:
            nursery.start_soon(_query_peer, transport, info, context.run, replies)
        if own is not None:
            # Also ask this home's running node, which knows more members than are dialled here.
            ours = PeerInfo(own, tuple(_via_loopback(address) for address in context.config.listen))
            nursery.start_soon(_query_peer, transport, ours, context.run, own_replies)
    registers = {register.author: register for register in (*replies.registers, *own_replies.registers)}
    own_register = registers.pop(own, None) if own is not None else None
    incarnations = [register.incarnation for register in registers.values()]
    own_incarnation = None if own_register is None else own_register.incarnation
    return [_judge_peers(peers, replies), judge_clock(context.now_unix_s, incarnations, own_incarnation)]


async def check_key_use(context: CheckContext) -> Sequence[Finding]:
    """Check that no other node uses this home's key, which would mean that one of the homes is a copy."""
    if context.home.lock_holder() is not None:
        return [Finding(check="key use", level="ok", found="the running node checks this itself")]
    if await _is_key_in_use(context):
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


async def _is_key_in_use(context: CheckContext) -> bool:
    """Return whether another node is currently sending heartbeats signed with this home's key.

    A killed node's last heartbeat circulates for an hour, and may still be spreading at the first poll. So
    the key counts as in use only if the third poll finds a newer heartbeat than the second.
    """
    if (own := _own_peer(context)) is None:
        return False
    peers = [info for info in await _known_peers(context) if info.peer != own]
    newest: list[tuple[int, int]] = []
    async with _throwaway_transport(swarm_key=context.swarm_key) as transport:
        for pause_s in (0.0, *KEY_POLL_PAUSES_S):
            await trio.sleep(pause_s)
            replies = _PeerReplies()
            async with trio.open_nursery() as nursery:
                for info in peers:
                    nursery.start_soon(_query_peer, transport, info, context.run, replies)
            beats = [
                register
                for register in replies.registers
                if register.author == own and not _is_goodbye(register)
            ]
            if not beats:
                return False
            newest.append(max((beat.incarnation, beat.sequence) for beat in beats))
    return newest[-1] > newest[-2]


def _is_goodbye(register: SignedRegister) -> bool:
    from gossamer.common.cbor import decode
    from gossamer.gossip.membership.messages import Heartbeat

    return decode(register.body, Heartbeat, bytes_max=DIAL_LIMITS.notice_bytes_max).leaving


async def _known_peers(context: CheckContext) -> list[PeerInfo]:
    """Return the peers to dial: first those from the command line, then those in the run's address book."""
    from gossamer.gossip.discovery.address_book import AddressBook
    from gossamer.node.home.disk import LocalDisk
    from gossamer.node.peers.contact import parse_bootstrap

    peers = parse_bootstrap(context.bootstrap, DIAL_LIMITS)
    folder = None if context.run is None else context.home.run_folder(context.run)
    if folder is not None and folder.is_dir():
        book = AddressBook(LocalDisk(folder), local=PeerId(""), limits=DIAL_LIMITS, rng=random.Random())
        await book.load()
        chosen = {info.peer for info in peers}
        peers += book.due(PEERS_DIALLED, exclude=chosen, now_s=trio.current_time())
    return peers[:PEERS_DIALLED]


async def _query_peer(transport: Transport, info: PeerInfo, run: bytes | None, replies: _PeerReplies) -> None:
    """Dial and authenticate a peer, then fetch the run spec and the members' registers from it."""
    from gossamer.gossip.discovery.join_queries import fetch_spec
    from gossamer.gossip.discovery.messages import HELLO_PROTOCOL, WantPeers
    from gossamer.gossip.membership.messages import Registers
    from gossamer.p2p.streams.rpc import call

    timeout_s = DIAL_LIMITS.call_timeout_s
    try:
        await transport.connect(info)
        if run is not None:
            await fetch_spec(transport, info.peer, run, timeout_s=timeout_s)
            want = WantPeers(count=REGISTERS_REQUESTED)
            reply = await call(transport, info.peer, HELLO_PROTOCOL, want, Registers, timeout_s=timeout_s)
            replies.registers += _verified(run, reply.registers)
        replies.reached.append(info.peer)
    # The peer is up and authenticated. Its allow list has the node's key, not our throwaway key.
    except NotAllowed:
        replies.reached.append(info.peer)
    except GossamerError as error:
        replies.failures.append(f"{info.peer}: {error.what}")


def _verified(run: bytes, packed: Sequence[bytes]) -> list[SignedRegister]:
    from gossamer.common.cbor import decode
    from gossamer.gossip.membership.envelopes import OfferResult
    from gossamer.gossip.membership.messages import SignedRegister
    from gossamer.gossip.membership.register_table import RegisterTable
    from gossamer.p2p.identity.keys import Identity

    table = RegisterTable(signer=Identity.generate(), run=run, incarnation=1, limits=DIAL_LIMITS)
    now_s = trio.current_time()
    return [
        decode(data, SignedRegister, bytes_max=DIAL_LIMITS.notice_bytes_max)
        for data in packed
        if table.offer(data, now_s) is OfferResult.ACCEPTED
    ]


def _judge_peers(peers: Sequence[PeerInfo], replies: _PeerReplies) -> Finding:
    if not peers:
        return Finding(
            check="peers",
            level="skip",
            found="this home knows no peers to dial",
            why="a node without peers trains alone until a peer dials it",
            fix="name one: gossamer doctor --bootstrap ADDRESS    or give the invite: gossamer doctor 'INVITE'",
        )
    found = f"{len(replies.reached)} of {len(peers)} answered"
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
    fix = f"turn on network time: {shell.set_network_time()}"
    if own is not None and own - now_unix_s > CLOCK_TOLERANCE_S:
        found = f"{_duration(own - now_unix_s)} behind the time at which this node was started"
        return Finding(check="clock", level="fail", found=found, why=why, fix=fix)
    leads_s = [incarnation - now_unix_s for incarnation in incarnations]
    ahead = [lead_s for lead_s in leads_s if lead_s > CLOCK_TOLERANCE_S]
    if 2 * len(ahead) > len(incarnations):
        lag = _duration(statistics.median_low(ahead))
        found = f"at least {lag} behind {len(ahead)} of {len(incarnations)} members"
        return Finding(check="clock", level="fail", found=found, why=why, fix=fix)
    if not incarnations and own is None:
        found = "no member responded, so there is no clock to compare with"
        return Finding(check="clock", level="skip", found=found, why=why)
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

"""Checks of how others reach this node and how it reaches them, through the transport that a node uses itself.

Owns the dials, under a key made for the occasion: a second connection under the node's own would take the place of the
first. Nothing is said in the node's name, and whoever is dialled is only asked for what any newcomer may ask.
"""

from __future__ import annotations

import dataclasses
import random
import statistics
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import trio

from gossamer.cli.checks.finding import Finding, Subject, failure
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
from gossamer.p2p.transport import PeerId, PeerRecord, Transport

if TYPE_CHECKING:
    from gossamer.gossip.address_ranges import Scope
    from gossamer.gossip.membership.messages import Notice

PEERS_DIALLED = 8
NOTICES_ASKED = 64
DIAL_LIMITS = dataclasses.replace(DEFAULT_LIMITS, dial_timeout_s=8.0, call_timeout_s=8.0)
CLOCK_S_OFF = 120.0
"""A node counts its lives from the second of its first start, one more at each; so many starts are put down to that."""

KEY_LOOKS_S = (6.0, 11.0)
"""Between looks at what others know of this home's key; a member of a small swarm says something every ten seconds."""


# --- listening --------------------------------------------------------------------------------------------------------


async def check_port(subject: Subject) -> Sequence[Finding]:
    """Each address to listen on is free, or taken by this home's own node."""
    return [await _check_listening(subject, address) for address in _sockets(subject.config.listen)]


async def _check_listening(subject: Subject, address: str) -> Finding:
    from gossamer.p2p.identity.keys import Identity
    from gossamer.p2p.libp2p.transport import open_libp2p

    try:
        async with open_libp2p(Identity.generate(), listen=[address], limits=DIAL_LIMITS):
            return Finding(check="port", level="ok", found=f"{address} is free")
    except PortInUse as error:
        if await _is_our_own(subject, address):
            return Finding(check="port", level="ok", found=f"{address} is this home's own node")
        return failure("port", error)


async def _is_our_own(subject: Subject, address: str) -> bool:
    """Whether who listens there proves this home's key."""
    from gossamer.p2p.identity.keys import Identity
    from gossamer.p2p.libp2p.transport import open_libp2p

    try:
        own = Identity.load(subject.home.identity_file).peer
        run = subject.home.remembered_run()
        key = None if run is None else SwarmKey.load(subject.home.swarm_key_file(run))
        async with open_libp2p(
            Identity.generate(), listen=[], limits=DIAL_LIMITS, swarm_key=key
        ) as transport:
            await transport.connect(PeerRecord(own, (_dialled_from_here(address),)))
    except NotAllowed:  # It has proved its key, and does not know ours.
        return True
    except (PeerUnreachable, IdentityError, SwarmKeyError):
        return False
    return True


def _dialled_from_here(address: str) -> str:
    return address.replace("/ip4/0.0.0.0/", "/ip4/127.0.0.1/").replace("/ip6/::/", "/ip6/::1/")


# --- being found ------------------------------------------------------------------------------------------------------


async def check_addresses(subject: Subject) -> Sequence[Finding]:
    """What others are told to dial, and who of them can."""
    listen = subject.config.listen
    everywhere = any("/0.0.0.0/" in address or "/::/" in address for address in listen)
    addresses, scope = await _addresses_of_running_node(subject)
    addresses = addresses or subject.config.announce or await _addresses_of_interfaces(listen)
    return [judge_addresses(addresses, listens_everywhere=everywhere, scope=scope)]


async def _addresses_of_running_node(subject: Subject) -> tuple[Sequence[str], Scope | None]:
    """Its best address and who can dial it. Unlike the settings, it knows about its router and its relays."""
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
    """What a node that listens there would tell others; found on other ports, as these may be taken."""
    from gossamer.p2p.identity.keys import Identity
    from gossamer.p2p.libp2p.transport import open_libp2p

    found: list[str] = []
    for address in _sockets(listen):
        host, _, port = address.rpartition("/tcp/")
        async with open_libp2p(Identity.generate(), listen=[f"{host}/tcp/0"]) as transport:
            found += [f"{each.rpartition('/tcp/')[0]}/tcp/{port}" for each in transport.local.addresses]
    return found + [address for address in listen if address not in _sockets(listen)]


def _sockets(listen: Sequence[str]) -> list[str]:
    """Without the ways through relays."""
    from gossamer.p2p.libp2p.relay.client import split_circuit

    return [address for address in listen if split_circuit(address) is None]


def judge_addresses(
    addresses: Sequence[str], *, listens_everywhere: bool = False, scope: Scope | None = None
) -> Finding:
    """Who can dial one of ``addresses``; ``scope`` is the answer if the running node gave it."""
    from gossamer.gossip.address_ranges import widest_scope

    listed = ", ".join(addresses) or "none"
    scope = scope or widest_scope(addresses)
    if scope == "anyone":
        return Finding(check="addresses", level="ok", found=f"anybody can dial {listed}")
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
        "ipv6": f"from outside only over IPv6: {listed}",
        "overlay": f"only an overlay network such as Tailscale, or the network of the provider, can dial {listed}",
        "local-network": f"only the local network can dial {listed}",
    }
    return Finding(
        check="addresses",
        level="warn",
        found=found[scope],
        why="other peers can connect only if the router forwards the port, or through a relay",
        fix="while the node runs, see who can reach it and what would help: gossamer invite",
    )


# --- finding others, and what time it is there ------------------------------------------------------------------------


@dataclasses.dataclass(slots=True)
class _Answers:
    reached: list[PeerId] = dataclasses.field(default_factory=list)
    failures: list[str] = dataclasses.field(default_factory=list)
    notices: list[Notice] = dataclasses.field(default_factory=list)
    """Of everybody, signatures checked."""


async def check_peers(subject: Subject) -> Sequence[Finding]:
    """Whether those that this node would start from answer, prove their ids and follow the run; and their clocks."""
    from gossamer.p2p.identity.keys import Identity
    from gossamer.p2p.libp2p.transport import open_libp2p

    try:
        own: PeerId | None = Identity.load(subject.home.identity_file).peer
    except IdentityError:
        own = None
    records = [record for record in await _known_peers(subject) if record.peer != own]
    answers, of_ours = _Answers(), _Answers()
    async with (
        open_libp2p(
            Identity.generate(), listen=[], limits=DIAL_LIMITS, swarm_key=subject.swarm_key
        ) as transport,
        trio.open_nursery() as nursery,
    ):
        for record in records:
            nursery.start_soon(_ask, transport, record, subject.run, answers)
        if own is not None:
            # A running node of this home has heard of more members than it takes to dial.
            ours = PeerRecord(own, tuple(_dialled_from_here(address) for address in subject.config.listen))
            nursery.start_soon(_ask, transport, ours, subject.run, of_ours)
    notices = {notice.author: notice for notice in (*answers.notices, *of_ours.notices)}
    own_life = notices.pop(own, None) if own is not None else None
    begun = [notice.incarnation for notice in notices.values()]
    return [
        _judge_peers(records, answers),
        judge_clock(subject.now_unix_s, begun, own_life.incarnation if own_life is not None else None),
    ]


async def check_key_use(subject: Subject) -> Sequence[Finding]:
    """Whether a node elsewhere speaks with this home's key while none runs here: then one of the two is a copy."""
    if subject.home.holder() is not None:
        return [Finding(check="key use", level="ok", found="the node that runs here finds out by itself")]
    if await _is_spoken_for(subject):
        return [
            Finding(
                check="key use",
                level="fail",
                found="another node runs with this home's key: one of the two homes is a copy of the other",
                why="both together would count as one member",
                fix="give this one a key of its own, which keeps what it has trained: gossamer keys renew",
            )
        ]
    return [Finding(check="key use", level="ok", found="nobody has heard another node with this home's key")]


async def _is_spoken_for(subject: Subject) -> bool:
    """What a node has said before it was killed is passed on for an hour. So only a word counts that is newer than what
    was known some time after the first look."""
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
        for pause_s in (0.0, *KEY_LOOKS_S):
            await trio.sleep(pause_s)
            answers = _Answers()
            async with trio.open_nursery() as nursery:
                for record in records:
                    nursery.start_soon(_ask, transport, record, subject.run, answers)
            beats = [each for each in answers.notices if each.author == own and not _is_goodbye(each)]
            if not beats:
                return False
            newest.append(max((beat.incarnation, beat.sequence) for beat in beats))
    return newest[-1] > newest[-2]


def _is_goodbye(notice: Notice) -> bool:
    from gossamer.common.cbor import decode
    from gossamer.gossip.membership.messages import Heartbeat

    return decode(notice.body, Heartbeat, bytes_max=DIAL_LIMITS.notice_bytes_max).leaving


async def _known_peers(subject: Subject) -> list[PeerRecord]:
    """Those named on the command line, then those that the home remembers of its run."""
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


async def _ask(transport: Transport, record: PeerRecord, run: bytes | None, answers: _Answers) -> None:
    """Dial, have the peer prove its id, ask for the run's spec, and for what members say of themselves."""
    from gossamer.gossip.discovery.join_queries import fetch_spec
    from gossamer.gossip.discovery.messages import HELLO_PROTOCOL, WantPeers
    from gossamer.gossip.membership.messages import Notices
    from gossamer.p2p.streams.rpc import call

    timeout_s = DIAL_LIMITS.call_timeout_s
    try:
        await transport.connect(record)
        if run is not None:
            await fetch_spec(transport, record.peer, run, timeout_s=timeout_s)
            want = WantPeers(count=NOTICES_ASKED)
            reply = await call(transport, record.peer, HELLO_PROTOCOL, want, Notices, timeout_s=timeout_s)
            answers.notices += _signed(run, reply.notices)
        answers.reached.append(record.peer)
    except NotAllowed:  # It is there, and has proved its id; on its list is the node, not the doctor.
        answers.reached.append(record.peer)
    except GossamerError as error:
        answers.failures.append(f"{record.peer}: {error.what}")


def _signed(run: bytes, packed: Sequence[bytes]) -> list[Notice]:
    """Those whose signatures hold."""
    from gossamer.common.cbor import decode
    from gossamer.gossip.membership.envelopes import Verdict
    from gossamer.gossip.membership.messages import Notice
    from gossamer.gossip.membership.register_table import NoticeTable
    from gossamer.p2p.identity.keys import Identity

    table = NoticeTable(signer=Identity.generate(), run=run, incarnation=1, limits=DIAL_LIMITS)
    now_s = trio.current_time()
    return [
        decode(each, Notice, bytes_max=DIAL_LIMITS.notice_bytes_max)
        for each in packed
        if table.offer(each, now_s) is Verdict.ACCEPTED
    ]


def _judge_peers(records: Sequence[PeerRecord], answers: _Answers) -> Finding:
    if not records:
        return Finding(
            check="peers",
            level="skip",
            found="no peer is known to this home that could be dialled",
            why="a node without peers trains alone until one dials it",
            fix="name one: gossamer doctor --bootstrap ADDRESS    or give the invite: gossamer doctor 'INVITE'",
        )
    found = f"{len(answers.reached)} of {len(records)} answered"
    if not answers.reached:
        return Finding(
            check="peers",
            level="fail",
            found="; ".join([found, *answers.failures]),
            why="a node that reaches nobody trains alone",
            fix="see whether this machine is online, and one of them up; there: gossamer status"
            "    or ask for a new invite; there: gossamer invite",
        )
    return Finding(check="peers", level="ok", found="; ".join([found, *answers.failures]))


def judge_clock(now_unix_s: float, begun: Sequence[int], own: int | None) -> Finding:
    """This machine's clock, by the lives that members have ``begun`` and that this node has (``own``).

    A member counts its lives from the second at which it first started, so none can have begun in the future. A clock
    that is ahead cannot be told in this way; one that is behind can.
    """
    why = "invites seem valid for longer than they are, and a node that lost its memory may not be believed"
    fix = "have the network set it: " + (
        "in the system settings, under date and time"
        if sys.platform == "darwin"
        else "sudo timedatectl set-ntp true"
    )
    if own is not None and own - now_unix_s > CLOCK_S_OFF:
        return Finding(
            check="clock",
            level="fail",
            found=f"{_duration(own - now_unix_s)} behind where it was when this node was started",
            why=why,
            fix=fix,
        )
    ahead = sorted(life - now_unix_s for life in begun if life - now_unix_s > CLOCK_S_OFF)
    if 2 * len(ahead) > len(begun):
        return Finding(
            check="clock",
            level="fail",
            found=f"at least {_duration(statistics.median_low(ahead))} behind {len(ahead)} of {len(begun)} members",
            why=why,
            fix=fix,
        )
    if not begun and own is None:
        return Finding(
            check="clock",
            level="skip",
            found="nobody answered who could tell what time it is there",
            why=why,
        )
    others = f"{len(begun) - len(ahead)} of {len(begun)} members" if begun else "this node's own earlier word"
    return Finding(
        check="clock", level="ok", found=f"not behind {others}; whether it is ahead they cannot tell"
    )


def _duration(seconds: float) -> str:
    return f"{seconds / 3600:.1f} hours" if seconds >= 3600 else f"{seconds / 60:.0f} minutes"

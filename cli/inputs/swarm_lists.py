"""Find the swarm that an argument names: by invite, by run id, or in swarm lists by name or abbreviated id.

Swarm lists are read from files, URLs or peers, with limits on size and time. A list's host is not trusted:
each advert is signed by a member of its swarm (``p2p.identity.advert``). Peers are queried with a throwaway
key.
"""

import contextlib
import datetime
import os
import re
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from gossamer.cli.common import CommandContext
from gossamer.cli.inputs.invites import read_invite
from gossamer.cli.inputs.public_network import disk_for_dht_nodes, find_public_members
from gossamer.common.errors import AdvertError, MalformedMessage, TransportError
from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.common.system import shell
from gossamer.node.description.texts import one_line
from gossamer.node.home.config_file import load_config
from gossamer.node.home.folder import Home

if TYPE_CHECKING:
    from gossamer.p2p.identity.advert import Advert, UnusableLine
    from gossamer.p2p.identity.invite import Invite

LISTED = "[a-z0-9][a-z0-9._-]{0,47}|[0-9a-fA-F]{8,63}"
"""A run's name, or the beginning of its id. An invite has a colon, and a whole id is longer."""
FETCH_S_MAX = 15.0
PEER_PREFIXES = ("/ip4/", "/ip6/", "/dns/", "/dns4/", "/dns6/")
"""Prefixes of a peer address. Any other source without a URL scheme is a file."""

From = Annotated[
    list[str] | None,
    typer.Option(
        "--from",
        metavar="ADDR|FILE|URL",
        help="Look for swarms at this peer address, file or URL instead of asking the local node and the lists"
        " in config.toml. Can be repeated.",
    ),
]


@dataclass(frozen=True, slots=True)
class FoundSwarm:
    run: bytes
    addresses: Sequence[str] = ()
    invite: Invite | None = None
    about: str = ""
    is_listed: bool = False
    """True if it was found in a list, and so may belong to anyone."""


def read_swarm(common: CommandContext, text: str) -> FoundSwarm | str:
    """Parse an invite or a run id, without using the network. Other ``text`` is returned. Raises InviteError."""
    if re.fullmatch(LISTED, text):
        return text
    invite, run = read_invite(common, text)
    return FoundSwarm(run, invite.addresses if invite else (), invite)


def find_swarm(
    common: CommandContext, named: FoundSwarm | str, source: Sequence[str] | None, public_peers: Sequence[str]
) -> FoundSwarm:
    """Look up the members of a result of ``read_swarm``. Raises AdvertError or PeerUnreachable."""
    if isinstance(named, str):
        try:
            return find_listed(common, named, source, public_peers)
        except AdvertError:
            if (run := _own_run(common.home, named)) is None:
                raise
            named = FoundSwarm(run)
    if named.invite is not None:
        return named
    addresses = find_public_members(common.home, named.run, public_peers)
    if source:
        claims = [advert.claim for advert in collect_adverts(common, source)[0]]
        addresses += [each for claim in claims if claim.run == named.run.hex() for each in claim.addresses]
    return FoundSwarm(named.run, addresses, is_listed=bool(addresses))


def find_listed(
    common: CommandContext, name: str, source: Sequence[str] | None, public_peers: Sequence[str]
) -> FoundSwarm:
    """Find the advertised swarm with this name, or whose id begins with it. Raises AdvertError or PeerUnreachable."""
    from gossamer.p2p.identity.advert import adverts_named

    adverts, _ = collect_adverts(common, source, public_peers)
    lists = [word for origin in source or () for word in ("--from", origin)]
    lists += ["--public"] if public_peers else []
    claims = [
        advert.claim for advert in adverts_named(adverts, name, shell.join(["gossamer", "swarms", *lists]))
    ]
    addresses = dict.fromkeys(address for claim in claims for address in claim.addresses)
    return FoundSwarm(bytes.fromhex(claims[0].run), list(addresses), about=claims[0].about, is_listed=True)


def _own_run(home: Home, prefix: str) -> bytes | None:
    """Return the only run in ``home`` whose id begins with ``prefix``, as `gossamer runs` prints it."""
    from gossamer.node.runs.past_runs import past_runs
    from gossamer.p2p.identity.advert import abbreviates

    runs = [past.id for past in past_runs(home) if abbreviates(prefix, past.id.hex())]
    return runs[0] if len(runs) == 1 else None


def collect_adverts(
    common: CommandContext, source: Sequence[str] | None, public_peers: Sequence[str] = ()
) -> tuple[list[Advert], list[tuple[str, UnusableLine]]]:
    """Collect adverts, and return them together with the list entries that were unusable.

    Reads the lists in ``source`` or, if there are none, the configured lists and the local node's adverts. If
    ``public_peers`` is given, also searches the public DHT. Raises AdvertError or PeerUnreachable.
    """
    from gossamer.node.daemon.control.socket import NoDaemon
    from gossamer.p2p.identity.advert import read_list

    named = source or load_config(common.home.config_file, os.environ).config.swarms
    lists = {origin: _read(origin) for origin in named}
    if not source:
        with contextlib.suppress(NoDaemon):
            lists["the local node"] = "\n".join(common.request("adverts")["adverts"]).encode()
    if not lists and not public_peers:
        raise AdvertError(
            "no list of swarms is known",
            why="there is no central list: peers share adverts, and anyone can host a list as a file or a web page",
            fix=[
                "search the public libp2p network: gossamer swarms --public",
                "or name a peer or a list: gossamer swarms --from ADDR|FILE|URL",
            ],
        )
    now_unix_s = datetime.datetime.now(datetime.UTC).timestamp()
    adverts = {
        (advert.claim.run, advert.peer): advert
        for advert in _public_adverts(common.home, public_peers, now_unix_s)
    }
    unusable: list[tuple[str, UnusableLine]] = []
    for origin, data in lists.items():
        valid, invalid = read_list(data, now_unix_s, origin=origin)
        adverts |= {(advert.claim.run, advert.peer): advert for advert in valid}
        unusable += [(origin, entry) for entry in invalid]
    return sorted(adverts.values(), key=lambda advert: (advert.claim.name, advert.claim.run)), unusable


def _public_adverts(home: Home, public_peers: Sequence[str], now_unix_s: float) -> list[Advert]:
    """Fetch adverts from the public DHT. Raises PeerUnreachable."""
    if not public_peers:
        return []
    import trio

    from gossamer.gossip.discovery.public.runs import find_adverts

    return trio.run(partial(find_adverts, public_peers, now_unix_s=now_unix_s, disk=disk_for_dht_nodes(home)))


def _read(origin: str) -> bytes:
    """Read a swarm list from a peer address, file or URL. Raises AdvertError."""
    from urllib.request import urlopen

    from gossamer.common.proxies import route_advice
    from gossamer.p2p.identity.advert import LIST_BYTES_MAX

    if origin.startswith(PEER_PREFIXES):
        return _fetch_from_peer(origin)
    try:
        if "://" not in origin:
            with Path(origin).expanduser().open("rb") as file:
                return file.read(LIST_BYTES_MAX + 1)
        if not origin.startswith(("https://", "http://")):
            raise ValueError("only http and https are supported")
        with urlopen(origin, timeout=FETCH_S_MAX) as answer:  # noqa: S310 - the scheme is checked above
            return bytes(answer.read(LIST_BYTES_MAX + 1))
    except (OSError, ValueError) as error:  # a URLError is an OSError
        why = getattr(error, "reason", None) or getattr(error, "strerror", None) or error
        raise AdvertError(
            f"cannot read the swarm list at {origin}: {why}",
            why="swarms can be found by name only through a list",
            fix=[
                "name another list: gossamer swarms --from FILE|URL",
                "or join with an invite",
                f"or {route_advice()}" * ("://" in origin),
            ],
        ) from error


def _fetch_from_peer(address: str) -> bytes:
    """Fetch the adverts of the peer at ``address``, one per line. Raises AddressError or AdvertError."""
    import trio

    from gossamer.gossip.discovery.address_book import parse_peer_address
    from gossamer.gossip.discovery.adverts import fetch_adverts
    from gossamer.p2p.identity.keys import Identity
    from gossamer.p2p.libp2p.transport import open_libp2p
    from gossamer.p2p.transport import PeerInfo

    peer, where = parse_peer_address(address, chars_max=DEFAULT_LIMITS.address_chars_max)

    async def ask() -> list[bytes]:
        async with open_libp2p(Identity.generate(), listen=[]) as transport:
            await transport.connect(PeerInfo(peer, (where,)))
            return await fetch_adverts(transport, peer)

    try:
        return b"\n".join(trio.run(ask))
    except (MalformedMessage, TransportError) as error:
        raise AdvertError(
            f"{peer} did not return a swarm list: {one_line(error.what)}",
            why="only peers that take part in the DHT or advertise their own swarm serve one",
            fix=[
                "ask another peer: gossamer swarms --from ADDR",
                "or name a list: gossamer swarms --from FILE|URL",
            ],
        ) from error

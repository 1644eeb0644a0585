"""``gossamer swarms`` and ``gossamer advertise``: find swarms that anyone can join, and list your own.

Swarm lists are read from files, URLs or peers, with limits on size and time. A list's host is not trusted:
each advert is signed by a member of its swarm (``p2p.identity.advert``). Peers are queried with a throwaway
key.
"""

from __future__ import annotations

import contextlib
import datetime
import os
import shlex
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.markup import escape
from rich.table import Table
from rich.text import Text

from gossamer.cli.common import CommandContext, parse_duration_s
from gossamer.cli.views.status import one_line, plain_table, short
from gossamer.common.errors import AdvertError, MalformedMessage, TransportError
from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.node.home.config_file import load_config

if TYPE_CHECKING:
    from gossamer.p2p.identity.advert import Advert, UnusableLine

FETCH_S_MAX = 15.0
PEER_PREFIXES = ("/ip4/", "/ip6/", "/dns/", "/dns4/", "/dns6/")
"""Prefixes of a peer address. Any other source without a URL scheme is a file."""
EXPIRES_DEFAULT = "30d"

From = Annotated[
    list[str] | None,
    typer.Option(
        "--from",
        metavar="ADDR|FILE|URL",
        help="Look for swarms at this peer address, file or URL instead of asking the local node and the lists"
        " in config.toml. Can be repeated.",
    ),
]

SearchPublic = Annotated[
    bool | None, typer.Option("--public/--no-public", help="Also search the public libp2p network.")
]
PublicBootstrap = Annotated[
    list[str] | None,
    typer.Option(
        "--bootstrap",
        metavar="ADDR",
        help="With --public enabled, enter that network through this peer instead of the defaults. Can be repeated.",
    ),
]


def swarms(
    common: CommandContext,
    source: From = None,
    public: SearchPublic = None,
    bootstrap: PublicBootstrap = None,
) -> None:
    """List the swarms that anyone can join.

    To join one, run `gossamer join NAME`.
    """
    adverts, unusable = collect_adverts(
        common, source, _public_bootstrap_peers(common, source, public, bootstrap)
    )
    for origin, entry in unusable:
        skipped = f"skipped   {origin}, line {entry.line}: {one_line(entry.why)}"
        common.err().print(skipped, markup=False, soft_wrap=True)
    if common.json:
        for advert in adverts:
            common.print(advert, "")
        return
    common.print(adverts, swarms_table(adverts) if adverts else "no swarms found")


def advertise(
    common: CommandContext,
    about: Annotated[
        str, typer.Option("--about", metavar="TEXT", help="One-sentence description of the swarm.")
    ] = "",
    expires: Annotated[
        str,
        typer.Option("--expires", metavar="TIME", help="How long the advert is valid, such as 12h or 30d."),
    ] = EXPIRES_DEFAULT,
) -> None:
    """Print a signed advert for this node's swarm.

    Add the line to a swarm list (a file or a web page) so that others can find the swarm by name.
    """
    from gossamer.node.daemon.control.socket import MakeAdvert

    answer: dict[str, Any] = common.request(
        "advert", MakeAdvert(about=about, expires_s=parse_duration_s(expires))
    )
    common.print(answer, escape(answer["advert"]))
    common.err().print(
        "next      add the line to a file or a web page; others can then run: gossamer swarms --from LIST"
    )


def advertised_addresses(common: CommandContext, run: bytes, source: Sequence[str]) -> list[str]:
    adverts, _ = collect_adverts(common, source)
    return [
        address for advert in adverts if advert.claim.run == run.hex() for address in advert.claim.addresses
    ]


def find_by_name(
    common: CommandContext, name: str, source: Sequence[str] | None = None, public_peers: Sequence[str] = ()
) -> tuple[bytes, list[str]]:
    """Return the run id and member addresses of the swarm called ``name``. Raises AdvertError or PeerUnreachable."""
    from gossamer.p2p.identity.advert import adverts_named

    adverts, _ = collect_adverts(common, source, public_peers)
    try:
        named = adverts_named(adverts, name)
    except AdvertError as error:
        lists = [word for origin in source or () for word in ("--from", origin)]
        lists += ["--public"] if public_peers else []
        fix = error.fix.replace("gossamer swarms", shlex.join(["gossamer", "swarms", *lists]))
        raise AdvertError(error.what, why=error.why, fix=fix) from error
    addresses = dict.fromkeys(address for advert in named for address in advert.claim.addresses)
    return bytes.fromhex(named[0].claim.run), list(addresses)


def _public_bootstrap_peers(
    common: CommandContext, source: Sequence[str] | None, public: bool | None, bootstrap: Sequence[str] | None
) -> tuple[str, ...]:
    """Return the bootstrap peers of the public DHT, or none if it should not be searched. Raises AddressError."""

    if public is None:
        public = not source and load_config(common.home.config_file, os.environ).config.public
    if bootstrap and not public:
        raise typer.BadParameter("--bootstrap names nodes of the public network: add --public, or use --from")
    if not public:
        return ()
    from gossamer.gossip.discovery.public.bootstrap import bootstrap_peers_or_default

    common.hint("public    querying nodes of the public libp2p network, which see this machine's IP address")
    return bootstrap_peers_or_default(bootstrap or ())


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
        (advert.claim.run, advert.peer): advert for advert in _public_adverts(public_peers, now_unix_s)
    }
    unusable: list[tuple[str, UnusableLine]] = []
    for origin, data in lists.items():
        valid, invalid = read_list(data, now_unix_s, origin=origin)
        adverts |= {(advert.claim.run, advert.peer): advert for advert in valid}
        unusable += [(origin, entry) for entry in invalid]
    return sorted(adverts.values(), key=lambda advert: (advert.claim.name, advert.claim.run)), unusable


def _public_adverts(public_peers: Sequence[str], now_unix_s: float) -> list[Advert]:
    """Fetch adverts from the public DHT. Raises PeerUnreachable."""
    if not public_peers:
        return []
    import trio

    from gossamer.gossip.discovery.public.runs import find_adverts

    return trio.run(partial(find_adverts, public_peers, now_unix_s=now_unix_s))


def swarms_table(adverts: Sequence[Advert]) -> Table:
    from gossamer.p2p.identity.invite import utc_text

    table = plain_table("name", "run", "parameters", "by", "until", "about", right=["parameters"])
    for advert in adverts:
        claim = advert.claim
        table.add_row(
            claim.name,
            claim.run[:16],
            f"{claim.parameters:,}",
            short(advert.peer),
            utc_text(claim.expires_unix_s),
            Text(one_line(claim.about)),
        )
    return table


def _read(origin: str) -> bytes:
    """Read a swarm list from a peer address, file or URL. Raises AdvertError."""
    from urllib.request import urlopen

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
            fix=["name another list: gossamer swarms --from FILE|URL", "or join with an invite"],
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

"""``gossamer swarms`` and ``gossamer advertise``: lists of swarms that anybody may join, and how one gets on them.

Owns reading a list from a file, a URL or a peer, within bounds of size and time, and how lists look. A list is hints
from whoever keeps it; what is on it is signed by the members themselves (``p2p.identity.advert``). A peer is asked
under a key made for the occasion.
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

from gossamer.cli.common import Common, command
from gossamer.common.errors import AdvertError

if TYPE_CHECKING:
    from gossamer.p2p.identity.advert import Advert, Unusable

FETCH_S_MAX = 15.0
PEER_PREFIXES = ("/ip4/", "/ip6/", "/dns/", "/dns4/", "/dns6/")
"""Of an address; whatever else has no scheme is a file."""
EXPIRES_DEFAULT = "30d"

From = Annotated[
    list[str] | None,
    typer.Option(
        "--from",
        metavar="ADDR|FILE|URL",
        help="Any peer's address, or a list of swarms, instead of the node here and the lists in config.toml.",
    ),
]

AskPublic = Annotated[
    bool | None, typer.Option("--public/--no-public", help="Ask libp2p's public network too.")
]
Entrance = Annotated[
    list[str] | None,
    typer.Option(
        "--bootstrap",
        metavar="ADDR",
        help="A node of the public network to ask, in place of its usual ones; only with --public",
    ),
]


def register(app: typer.Typer) -> None:
    """Add this module's commands to ``app``."""
    command(app, "swarms", rich_help_panel="Take part")(swarms)
    command(app, "advertise", rich_help_panel="Ask a running node")(advertise)


def swarms(common: Common, source: From = None, public: AskPublic = None, bootstrap: Entrance = None) -> None:
    """List the swarms that anybody may join: gossamer join NAME"""
    from gossamer.cli.views.status import one_line

    adverts, unusable = look_up(common, source, _entrances(common, source, public, bootstrap))
    for origin, each in unusable:
        skipped = f"skipped   {origin}, line {each.line}: {one_line(each.why)}"
        common.err().print(skipped, markup=False, soft_wrap=True)
    if common.json:
        for advert in adverts:
            common.print(advert, "")
        return
    common.print(adverts, swarms_table(adverts) if adverts else "no swarm is told of")


def advertise(
    common: Common,
    about: Annotated[
        str, typer.Option("--about", metavar="TEXT", help="What it is for, in a sentence.")
    ] = "",
    expires: Annotated[str, typer.Option("--expires", help="For example 12h or 30d.")] = EXPIRES_DEFAULT,
) -> None:
    """Print a signed line about the swarm of the node that runs here, for a list of swarms."""
    from gossamer.cli.inputs.durations import parse_duration_s
    from gossamer.node.daemon.control.socket import MakeAdvert

    answer: dict[str, Any] = common.ask(
        "advert", MakeAdvert(about=about, expires_s=parse_duration_s(expires))
    )
    common.print(answer, escape(answer["advert"]))
    common.err().print("next      add the line to a list, a file or a web page: gossamer swarms --from LIST")


def listed_for(common: Common, run: bytes, source: Sequence[str]) -> list[str]:
    """Addresses of members of ``run``, as far as ``source`` tells of it."""
    adverts, _ = look_up(common, source)
    return [
        address for advert in adverts if advert.claim.run == run.hex() for address in advert.claim.addresses
    ]


def find(
    common: Common, name: str, source: Sequence[str] | None = None, entrances: Sequence[str] = ()
) -> tuple[bytes, list[str]]:
    """The run called ``name`` and addresses of its members. Raises AdvertError or PeerUnreachable."""
    from gossamer.p2p.identity.advert import chosen_by_name

    adverts, _ = look_up(common, source, entrances)
    try:
        named = chosen_by_name(adverts, name)
    except AdvertError as error:
        lists = [word for each in source or () for word in ("--from", each)]
        lists += ["--public"] if entrances else []
        fix = error.fix.replace("gossamer swarms", shlex.join(["gossamer", "swarms", *lists]))
        raise AdvertError(error.what, why=error.why, fix=fix) from error
    addresses = dict.fromkeys(address for advert in named for address in advert.claim.addresses)
    return bytes.fromhex(named[0].claim.run), list(addresses)


def _entrances(
    common: Common, source: Sequence[str] | None, public: bool | None, bootstrap: Sequence[str] | None
) -> tuple[str, ...]:
    """By which nodes to enter the public hash table; none where it is not to be asked. Raises AddressError."""
    from gossamer.node.home.config_file import load_config

    if public is None:
        public = not source and load_config(common.home.config_file, os.environ).config.public
    if bootstrap and not public:
        raise typer.BadParameter(
            "--bootstrap names nodes of the public network: add --public, or write --from"
        )
    if not public:
        return ()
    from gossamer.gossip.discovery.public.bootstrap import entrances

    common.hint("public    asking nodes of libp2p's public network, which see this machine's IP address")
    return entrances(bootstrap or ())


def look_up(
    common: Common, source: Sequence[str] | None, entrances: Sequence[str] = ()
) -> tuple[list[Advert], list[tuple[str, Unusable]]]:
    """What is on the lists named, or else on those of the settings and with the node here; and what is public.

    Raises AdvertError or PeerUnreachable.
    """
    from gossamer.node.daemon.control.socket import NoDaemon
    from gossamer.node.home.config_file import load_config
    from gossamer.p2p.identity.advert import read_list

    named = source or load_config(common.home.config_file, os.environ).config.swarms
    lists = {origin: _read(origin) for origin in named}
    if not source:
        with contextlib.suppress(NoDaemon):
            lists["the node here"] = "\n".join(common.ask("adverts")["adverts"]).encode()
    if not lists and not entrances:
        raise AdvertError(
            "no list of swarms is known",
            why="there is no central one: peers tell each other, and anybody may keep a list, a file or a web page",
            fix="ask libp2p's public network: gossamer swarms --public    or a peer that you know, or a list:"
            " gossamer swarms --from ADDR|FILE|URL",
        )
    now_unix_s = datetime.datetime.now(datetime.UTC).timestamp()
    adverts = {(each.claim.run, each.peer): each for each in _public_adverts(entrances, now_unix_s)}
    unusable: list[tuple[str, Unusable]] = []
    for origin, data in lists.items():
        found, others = read_list(data, now_unix_s, origin=origin)
        adverts |= {(advert.claim.run, advert.peer): advert for advert in found}
        unusable += [(origin, each) for each in others]
    return sorted(adverts.values(), key=lambda advert: (advert.claim.name, advert.claim.run)), unusable


def _public_adverts(entrances: Sequence[str], now_unix_s: float) -> list[Advert]:
    """Raises PeerUnreachable."""
    if not entrances:
        return []
    import trio

    from gossamer.gossip.discovery.public.runs import find_adverts

    return trio.run(partial(find_adverts, entrances, now_unix_s=now_unix_s))


def swarms_table(adverts: Sequence[Advert]) -> Table:
    """One row for each."""
    from gossamer.cli.views.status import one_line, short
    from gossamer.p2p.identity.invite import utc_text

    table = Table(box=None, pad_edge=False, header_style="bold")
    for title in ("name", "run", "parameters", "by", "until", "about"):
        table.add_column(title, justify="right" if title == "parameters" else "left")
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
    """Raises AdvertError."""
    from urllib.request import urlopen

    from gossamer.p2p.identity.advert import LIST_BYTES_MAX

    if origin.startswith(PEER_PREFIXES):
        return _ask_peer(origin)
    try:
        if "://" not in origin:
            with Path(origin).expanduser().open("rb") as file:
                return file.read(LIST_BYTES_MAX + 1)
        if not origin.startswith(("https://", "http://")):
            raise ValueError("only http and https are read")
        with urlopen(origin, timeout=FETCH_S_MAX) as answer:  # noqa: S310 - the scheme was looked at
            return bytes(answer.read(LIST_BYTES_MAX + 1))
    except (OSError, ValueError) as error:  # a URLError is an OSError
        why = getattr(error, "reason", None) or getattr(error, "strerror", None) or error
        raise AdvertError(
            f"the list of swarms at {origin} cannot be read: {why}",
            why="which swarms there are is only known from lists",
            fix="name another list: gossamer swarms --from FILE|URL    or join by an invite",
        ) from error


def _ask_peer(address: str) -> bytes:
    """The adverts that the peer at ``address`` tells, as a list. Raises AddressError or AdvertError."""
    import trio

    from gossamer.cli.views.status import one_line
    from gossamer.common.errors import MalformedMessage, TransportError
    from gossamer.common.limits import DEFAULT_LIMITS
    from gossamer.gossip.discovery.address_book import parse_peer_address
    from gossamer.gossip.discovery.adverts import fetch_adverts
    from gossamer.p2p.identity.keys import Identity
    from gossamer.p2p.libp2p.transport import open_libp2p
    from gossamer.p2p.transport import PeerRecord

    peer, where = parse_peer_address(address, chars_max=DEFAULT_LIMITS.address_chars_max)

    async def ask() -> list[bytes]:
        async with open_libp2p(Identity.generate(), listen=[]) as transport:
            await transport.connect(PeerRecord(peer, (where,)))
            return await fetch_adverts(transport, peer)

    try:
        return b"\n".join(trio.run(ask))
    except (MalformedMessage, TransportError) as error:
        raise AdvertError(
            f"{peer} did not tell which swarms it knows of: {one_line(error.what)}",
            why="peers tell that take part in the hash table, or advertise their own swarm",
            fix="ask another peer: gossamer swarms --from ADDR    or name a list: gossamer swarms --from FILE|URL",
        ) from error

"""``gossamer swarms`` and ``gossamer advertise``: find swarms that anyone can join, look at one, and list your own."""

import os
from collections.abc import Sequence
from typing import Annotated, Any

import typer
from rich.markup import escape

from gossamer.cli.commands.swarm_preview import preview_all, preview_swarm
from gossamer.cli.common import CommandContext, command
from gossamer.cli.inputs.durations import parse_duration_s
from gossamer.cli.inputs.swarm_lists import From, collect_adverts, find_listed, find_swarm, read_swarm
from gossamer.cli.views.swarms import adverts_table, live_table, preview_text
from gossamer.common.system import shell
from gossamer.node.description.texts import one_line
from gossamer.node.home.config_file import load_config

EXPIRES_DEFAULT = "30d"

swarms_app = typer.Typer(help="List the swarms that anyone can join, or look at one.")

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


@command(swarms_app, is_default=True)
def swarms(
    common: CommandContext,
    source: From = None,
    public: SearchPublic = None,
    bootstrap: PublicBootstrap = None,
) -> None:
    """List the swarms that anyone can join.

    To look at one, run `gossamer swarms show NAME`, and to join it, `gossamer join NAME`.
    """
    public_peers = _public_bootstrap_peers(common, source, public, bootstrap)
    with common.activity("looking for swarms"):
        adverts, unusable = collect_adverts(common, source, public_peers)
        # A search of the public network has dialled these members already. Reading a list contacts none.
        previews = preview_all(adverts) if public_peers and not common.json else None
    for origin, entry in unusable:
        skipped = f"skipped   {origin}, line {entry.line}: {one_line(entry.why)}"
        common.err().print(skipped, markup=False, soft_wrap=True)
    if common.json:
        for advert in adverts:
            common.print(advert, "")
    elif not adverts:
        common.print(adverts, "no swarms found")
    else:
        common.print(adverts, adverts_table(adverts) if previews is None else live_table(adverts, previews))
        common.hint(f"next      look at one: gossamer swarms show NAME{_options(source, public, bootstrap)}")


@command(swarms_app, "show")
def show(
    common: CommandContext,
    swarm: Annotated[
        str,
        typer.Argument(
            metavar="NAME|RUN_ID|INVITE",
            help="The name of a listed swarm, at least 8 digits of its run id, or an invite.",
        ),
    ],
    source: From = None,
    public: SearchPublic = None,
    bootstrap: PublicBootstrap = None,
) -> None:
    """Show a swarm's model, data, members, progress and traffic, and whether it fits this machine.

    It asks a member, which sees this machine's IP address. No model is downloaded, and nothing is stored.
    """
    config = load_config(common.home.config_file, os.environ).config
    named, public_peers = (
        read_swarm(common, swarm),
        _public_bootstrap_peers(common, source, public, bootstrap),
    )
    with common.activity("looking for the swarm"):
        found = find_swarm(common, named, source, public_peers)
        if not found.addresses:
            found = find_listed(common, found.run.hex(), source, public_peers)
    preview = preview_swarm(common, config, found)
    common.print(preview, escape(preview_text(preview, config, common.target.adapt)))
    if preview.fits is not False and not (preview.needs_program or preview.is_full):
        target = ("'INVITE'" if found.invite else preview.run_id[:16]) + _options(source, public, bootstrap)
        data = " --data PATH" if preview.needs_own_data and config.data_path is None else ""
        common.hint(f"next      join it: gossamer join {target}{data}")


def _options(source: Sequence[str] | None, public: bool | None, bootstrap: Sequence[str] | None) -> str:
    """Return the options with which another command finds the same swarms, each after a space."""
    words = [word for origin in source or () for word in ("--from", origin)]
    words += ["--public"] if public else []
    words += [word for address in bootstrap or () for word in ("--bootstrap", address)]
    return "".join(f" {shell.quote(word)}" for word in words)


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

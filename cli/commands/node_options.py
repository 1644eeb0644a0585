"""Options of the commands that make this machine a node."""

from __future__ import annotations

from typing import Annotated

import typer

Listen = Annotated[
    list[str] | None, typer.Option("--listen", metavar="ADDR", help="Listen here; may be repeated.")
]
Bootstrap = Annotated[
    list[str] | None,
    typer.Option(
        "--bootstrap", metavar="ADDR", help="A peer of any run to start from, .../p2p/PEER; may be repeated."
    ),
]
Lan = Annotated[
    bool | None,
    typer.Option("--lan/--no-lan", help="Find members on the local network, and be found there."),
]
Public = Annotated[
    bool | None,
    typer.Option(
        "--public/--no-public",
        help="Let anybody find the run, and find others, through libp2p's public network; --bootstrap then names nodes"
        " of that, in place of its usual ones.",
    ),
]
Relays = Annotated[
    bool | None,
    typer.Option(
        "--relays/--no-relays",
        help="Be reachable without an open port, through relays of libp2p's public network. The swarm is not listed.",
    ),
]
Allow = Annotated[
    list[str] | None,
    typer.Option("--allow", metavar="PEER", help="Connect with this peer id and no other; may be repeated."),
]
Private = Annotated[
    bool,
    typer.Option(
        "--private", help="Make a key for the run's swarm if it has none: who lacks it cannot connect."
    ),
]
Dht = Annotated[
    bool | None,
    typer.Option(
        "--dht/--no-dht", help="Be found by the run's id, and find others, through nodes of any run."
    ),
]
Device = Annotated[str | None, typer.Option("--device", help="auto, cpu, cuda, cuda:1 or mps.")]
Threads = Annotated[int | None, typer.Option("--threads", help="Processor threads for training.")]
Data = Annotated[
    str | None,
    typer.Option(
        "--data", metavar="PATH", help="Your own data, a file or a folder: text, records, or an .npz file."
    ),
]
Base = Annotated[
    str | None,
    typer.Option(
        "--base",
        metavar="PATH",
        help="Where what the run starts from lies: a Hugging Face model's directory, or exported weights.",
    ),
]
Part = Annotated[
    str | None, typer.Option("--part", metavar="K/N", help="Train on the k-th of n parts of the data.")
]
WaitFor = Annotated[
    int | None,
    typer.Option(
        "--wait-for",
        metavar="N",
        min=1,
        max=1024,
        help="Hold training until N members are ready, this one included. `gossamer start` ends the wait.",
    ),
]
DisplayName = Annotated[
    str | None, typer.Option("--display-name", metavar="NAME", help="A name that the other members see.")
]
Linger = Annotated[
    bool, typer.Option("--linger/--no-linger", help="Stay up after the run's last merge, to serve it.")
]
Metrics = Annotated[
    str | None,
    typer.Option("--metrics-listen", metavar="IP:PORT", help="Serve metrics to Prometheus here."),
]
BootstrapOnly = Annotated[
    bool,
    typer.Option("--bootstrap-only", help="Introduce members to each other; hold no model and be no member."),
]
ParentOption = Annotated[int | None, typer.Option("--parent", hidden=True)]

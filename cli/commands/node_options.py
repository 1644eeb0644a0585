"""The options of ``gossamer run`` and ``gossamer join``."""

from dataclasses import dataclass
from typing import Annotated, Any

import typer

from gossamer.training.data.parsing.columns import COLUMNS_HELP


def _network(flag: str, text: str, **settings: Any) -> Any:
    return typer.Option(flag, help=text, rich_help_panel="Network", **settings)


def _training(flag: str, text: str, **settings: Any) -> Any:
    return typer.Option(flag, help=text, rich_help_panel="Training", **settings)


_LISTEN = _network(
    "--listen", "Multiaddr to listen on, such as /ip4/0.0.0.0/tcp/4100. Can be repeated.", metavar="ADDR"
)
_BOOTSTRAP = _network(
    "--bootstrap",
    "Multiaddr of a peer to contact first, ending in /p2p/PEER_ID. It may belong to any run. Can be repeated.",
    metavar="ADDR",
)
_PUBLIC = _network(
    "--public/--no-public",
    "Announce the run and find its members on the public libp2p network, so that anyone can join."
    " --bootstrap then replaces that network's default bootstrap peers.",
)
_RELAYS = _network(
    "--relays/--no-relays",
    "Accept connections through public libp2p relays, so that no open port is needed. Does not list the swarm.",
)
_ALLOW = _network("--allow", "Connect only with the peer ids given here. Can be repeated.", metavar="PEER")
_LAN = _network("--lan/--no-lan", "Discover members on the local network, and be discoverable there.")
_DHT = _network("--dht/--no-dht", "Find members by run id through the DHT that nodes of all runs share.")
_WHOLE_FILES = _network(
    "--share-whole-files/--no-share-whole-files",
    "Send newcomers the data of a run from before version 0.7.0: whole files, with ignored columns and any secrets.",
)
_METRICS = _network("--metrics-listen", "Serve Prometheus metrics at this address.", metavar="IP:PORT")
_TRAIN = _training(
    "--train/--no-train",
    "With --no-train, only keep and serve the latest merge. That needs no GPU, data or base model.",
)
_HOURS = _training(
    "--hours",
    "Train only at these local times, such as 22:00-07:00, and stay online in between. Undo it with --hours always.",
    metavar="FROM-TO",
)
_DEVICE = _training(
    "--device",
    "Device to train on: auto, cpu, cuda, cuda:N, mps, or a list such as cuda:0,cuda:1.",
    metavar="DEVICE",
)
_THREADS = _training("--threads", "Number of CPU threads for training.", metavar="N")
_FORWARD_ONLY = _training(
    "--forward-only/--no-forward-only",
    "In one-byte mode, train without backpropagation. That needs only the memory of inference, but learns less.",
)
_COLUMNS = _training("--columns", COLUMNS_HELP, metavar="FIELD=COLUMN,...")
_BASE = _training(
    "--base",
    "Local copy of the model that the run starts from: a Hugging Face model directory or exported weights.",
    metavar="PATH",
)
_PART = _training("--part", "Split the data into N parts and train on part K.", metavar="K/N")
_WAIT_FOR = _training(
    "--wait-for",
    "Delay training until N members are ready, including this one. `gossamer start` ends the wait."
    " A run that merges holds at most 32.",
    metavar="N",
    min=1,
    max=1024,
)
_DISPLAY_NAME = _network(
    "--display-name", "Name to show to the other members, and in the model card.", metavar="NAME"
)
_LINGER = _training(
    "--linger/--no-linger", "Keep running after the run has finished, to serve its result to other members."
)

BootstrapOnly = Annotated[
    bool,
    typer.Option(
        "--bootstrap-only",
        help="Run as a rendezvous, which introduces members to each other but holds no model and does not train.",
    ),
]


@dataclass(frozen=True, kw_only=True)
class NodeFlags:
    """The parsed flags. None means that a flag was not given, so the setting applies.

    ``--data`` is declared apart, so that it comes first in ``--help``.
    """

    listen: Annotated[list[str] | None, _LISTEN] = None
    bootstrap: Annotated[list[str] | None, _BOOTSTRAP] = None
    public: Annotated[bool | None, _PUBLIC] = None
    relays: Annotated[bool | None, _RELAYS] = None
    allow: Annotated[list[str] | None, _ALLOW] = None
    lan: Annotated[bool | None, _LAN] = None
    dht: Annotated[bool | None, _DHT] = None
    train: Annotated[bool | None, _TRAIN] = None
    hours: Annotated[str | None, _HOURS] = None
    device: Annotated[str | None, _DEVICE] = None
    threads: Annotated[int | None, _THREADS] = None
    forward_only: Annotated[bool | None, _FORWARD_ONLY] = None
    columns: Annotated[str | None, _COLUMNS] = None
    base: Annotated[str | None, _BASE] = None
    part: Annotated[str | None, _PART] = None
    wait_for: Annotated[int | None, _WAIT_FOR] = None
    display_name: Annotated[str | None, _DISPLAY_NAME] = None
    metrics_listen: Annotated[str | None, _METRICS] = None
    share_whole_files: Annotated[bool | None, _WHOLE_FILES] = None
    linger: Annotated[bool, _LINGER] = True
    bootstrap_only: BootstrapOnly = False

    def check(self, data: str | None) -> None:
        """Raise BadParameter if a node that does not train is given an option for training."""
        flags = [
            f"--{'no-' if value is False else ''}{key.removesuffix('_path').replace('_', '-')}"
            for key, value in self._member_settings(data).items()
            if value is not None
        ]
        if not self.linger:
            flags.append("--no-linger")
        if self.bootstrap_only and flags:
            raise typer.BadParameter(f"--bootstrap-only does not train: leave out {', '.join(flags)}")
        unused = [
            flag
            for flag in flags
            if flag in ("--hours", "--device", "--data", "--columns", "--base", "--part")
        ]
        if self.train is False and unused:
            raise typer.BadParameter(
                f"--no-train needs no device, data or model: leave out {', '.join(unused)}"
            )

    def settings(self, data: str | None) -> dict[str, object]:
        """Return the values that override config.toml, by setting name."""
        return {
            "listen": self.listen or None,
            "public": self.public,
            "relays": self.relays,
            "allow": self.allow or None,
            "lan": self.lan,
            "dht": self.dht,
            "metrics_listen": self.metrics_listen,
            **self._member_settings(data),
        }

    def _member_settings(self, data: str | None) -> dict[str, object]:
        return {
            "train": self.train,
            "hours": self.hours,
            "device": self.device,
            "threads": self.threads,
            "forward_only": self.forward_only,
            "data_path": data,
            "columns": self.columns,
            "base_path": self.base,
            "part": self.part,
            "wait_for": self.wait_for,
            "display_name": self.display_name,
            "share_whole_files": self.share_whole_files,
        }

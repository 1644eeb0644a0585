"""Node settings (ports, disk, device, bandwidth) and their defaults.

Settings are local to one node. Everything that a swarm must agree on is in the run spec instead.
"""

import ipaddress
import platform
import re
import textwrap
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated, Any, Literal, get_type_hints

import msgspec
import tomli_w
from msgspec import Meta

from gossamer.common.errors import GossamerError
from gossamer.common.formatting import format_bytes
from gossamer.gossip.presence.names import check_display_name
from gossamer.node.home.hours import ALWAYS, Hours
from gossamer.training.data.parsing.columns import COLUMNS_HELP, Columns
from gossamer.training.spec.privacy import EPSILON_MAX, EPSILON_MIN


class ConfigError(GossamerError):
    """A setting is unknown or invalid. The message says where it was set."""


def _about(text: str, example: str | bool | float = "", **bounds: Any) -> Meta:
    """Return a setting's bounds and user documentation. ``example`` is shown for settings without a default."""
    return Meta(description=text, examples=[example] if example else None, **bounds)


SMALL_DATA_EPOCHS = 4.0
"""Up to about four epochs, repeated data is nearly as useful as new data (Muennighoff et al., arXiv 2305.16264)."""

UPLINK_SHARE = 0.7
DISK_BYTES_MIN = 64 << 20

MeasuredLoss = Literal["start", "own", "merged", "curve"]


class NodeConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The settings of one node. Sizes and rates can have a unit, such as ``20 GiB`` or ``8 Mbit/s``.

    Settings with a common prefix can be grouped in a TOML table: ``listen`` under ``[metrics]`` sets
    ``metrics_listen``.
    """

    name: Annotated[
        str,
        _about(
            "Label for this node in its own status output and metrics. Other members never see it.",
            max_length=32,
        ),
    ] = msgspec.field(default_factory=lambda: platform.node()[:32])
    display_name: Annotated[
        str,
        _about(
            "Name that other members and the model card show next to this node's id. If empty, they show only the id."
        ),
    ] = ""
    wait_for: Annotated[
        int,
        _about(
            "Delay training until this many members, including this node, are ready. With 0, the node waits"
            " only if the swarm that it joins is waiting.",
            ge=0,
            le=1024,
        ),
    ] = 0
    listen: Annotated[
        tuple[str, ...],
        _about(
            "Multiaddrs to listen on. Port 0 picks a free port and keeps it, and so does the default if its port is"
            " taken. An address that ends in /p2p/RELAY/p2p-circuit accepts connections through that relay.",
            min_length=1,
            max_length=8,
        ),
    ] = ("/ip4/0.0.0.0/tcp/4100",)
    announce: Annotated[
        tuple[str, ...],
        _about(
            "Multiaddrs to announce to peers instead of the listen addresses. Set it if you forward a port"
            " yourself, on a router or to a container. Turns off automatic port mapping.",
            max_length=8,
        ),
    ] = ()
    metrics_listen: Annotated[
        str | None,
        _about(
            "IP address and port on which to serve Prometheus metrics, without encryption or authentication.",
            "127.0.0.1:9464",
        ),
    ] = None
    dashboard_port: Annotated[
        int,
        _about(
            "Port of the web dashboard, which is reachable only from this machine. If the port is in use, the"
            " node picks a free one. 0 turns the dashboard off.",
            ge=0,
            le=65535,
        ),
    ] = 4180
    lan: Annotated[
        bool,
        _about(
            "Discover members on the local network with mDNS. This also announces the node's peer id and"
            " addresses to that network."
        ),
    ] = False
    upnp: Annotated[
        bool,
        _about(
            "Ask the router to forward the listen port (UPnP, PCP or NAT-PMP), so that peers on the internet can"
            " connect."
        ),
    ] = True
    allow: Annotated[
        tuple[str, ...],
        _about("Allow-list of peer ids to connect with. If empty, any peer is allowed.", max_length=1024),
    ] = ()
    dht: Annotated[
        bool,
        _about(
            "Join the DHT that Gossamer nodes of all runs share, to find members by run id and be found by them."
            " Needs the address of at least one node of any run. Private swarms never use it."
        ),
    ] = True
    swarms: Annotated[
        tuple[str, ...],
        _about(
            "Places where gossamer swarms and gossamer join look for swarms: swarm lists (files or URLs) and"
            " peer addresses.",
            max_length=16,
        ),
    ] = ()
    advertise: Annotated[
        str,
        _about(
            "One-sentence description of the swarm. Setting it advertises the swarm to anyone who searches for"
            " swarms. It has no effect in a private swarm.",
            max_length=200,
        ),
    ] = ""
    public: Annotated[
        bool,
        _about(
            "List the run in libp2p's public DHT so that anyone can find and join it, and search there for other"
            " swarms. The public network learns this node's peer id and addresses."
        ),
    ] = False
    relays: Annotated[
        bool,
        _about(
            "Accept connections through relays of libp2p's public network, without listing the swarm. Implied"
            " by public."
        ),
    ] = False
    train: Annotated[
        bool,
        _about(
            "Turn it off for a node that only keeps and serves the latest merge. It needs no GPU, data or base model."
        ),
    ] = True
    hours: Annotated[
        str,
        _about(
            "Local times at which to train, such as 22:00-07:00, or always. Separate several ranges with commas."
            " In between, the node frees the device and stays online."
        ),
    ] = ALWAYS
    pause_on_battery: Annotated[
        bool, _about("Pause training, and let the machine sleep, while it runs on battery power.")
    ] = True
    pause_for_gpu: Annotated[
        bool,
        _about(
            "On a desktop, pause training and free the GPU's memory while another program, such as a game, uses"
            " that GPU heavily."
        ),
    ] = True
    low_priority: Annotated[
        bool, _about("Run the built-in trainer at low priority, so that other programs get the CPU first.")
    ] = True
    device: Annotated[
        str,
        _about(
            "Device to train on: auto, cpu, cuda, cuda:N (GPU number N), a list such as cuda:0,cuda:1, or mps"
            " (Apple GPU). auto uses all GPUs of the same model as the first, or the CPU if there is none."
        ),
    ] = "auto"
    threads: Annotated[
        int,
        _about(
            "Number of CPU threads for training; 0 lets torch choose.",
            ge=0,
            le=1024,
        ),
    ] = 0
    disk_bytes_max: Annotated[
        int,
        _about(
            "Disk quota, in bytes, for the weights and model files that a run exchanges. Checkpoints need"
            " additional space. With 0, it is 20 GiB or 80 bytes per trained parameter, whichever is more."
            " Any other value must be at least 64 MiB.",
            ge=0,
        ),
    ] = 0
    disk_bytes_per_day_max: Annotated[
        int,
        _about(
            "How many bytes a run may write to disk per day, to limit the wear of an SSD. Checkpoints and merges become"
            " less frequent to stay within it. With 0, it is 1,000 bytes per trained parameter, but between 100 and"
            " 300 GB. Any other value must be at least 1 GB.",
            ge=0,
        ),
    ] = 0
    upload_bytes_per_s_max: Annotated[
        int,
        _about(
            'Upload rate limit, in bytes per second or with a unit such as "8 Mbit/s"; 0 means unlimited.'
            " Unlimited transfers on a LAN can slow training down.",
            ge=0,
        ),
    ] = 12_500_000
    yield_uplink: Annotated[
        bool,
        _about(
            "Slow uploads down when they delay other traffic on this line, so that calls and games keep working."
        ),
    ] = True
    uplink_share: Annotated[
        float,
        _about(
            "The share of this machine's uplink that merges may use on average, if the run has the adaptive"
            " schedule. A lower share makes merges less frequent.",
            gt=0,
            le=1,
        ),
    ] = UPLINK_SHARE
    download_bytes_per_s_max: Annotated[
        int,
        _about(
            "Rate limit, in bytes per second, for downloading the model, shared data and exchanges from other"
            " members; 0 means unlimited. It does not slow merges or the Hugging Face hub.",
            ge=0,
        ),
    ] = 12_500_000
    upload_bytes_per_day_max: Annotated[
        int,
        _about(
            "Upload limit in bytes per day; 0 means unlimited. When it is reached, the node disconnects until"
            " 00:00 UTC.",
            ge=0,
        ),
    ] = 0
    download_bytes_per_day_max: Annotated[
        int,
        _about(
            "Like upload_bytes_per_day_max, for downloads.",
            ge=0,
        ),
    ] = 0
    upload_bytes_per_month_max: Annotated[
        int,
        _about(
            "Upload limit in bytes per month; 0 means unlimited. When it is reached, the node disconnects until"
            " billing_day.",
            ge=0,
        ),
    ] = 0
    download_bytes_per_month_max: Annotated[
        int, _about("Like upload_bytes_per_month_max, for downloads.", ge=0)
    ] = 0
    traffic_bytes_per_month_max: Annotated[
        int, _about("Like upload_bytes_per_month_max, for uploads and downloads together.", ge=0)
    ] = 0
    billing_day: Annotated[
        int,
        _about(
            "The day of the month on which the monthly limits renew, at 00:00 UTC. A shorter month uses its last day.",
            ge=1,
            le=31,
        ),
    ] = 1
    relay_bytes_per_s_max: Annotated[
        int,
        _about(
            "Rate limit, in bytes per second, for relaying the traffic of members that cannot connect to"
            " each other. 0 turns relaying off.",
            ge=0,
        ),
    ] = 2_500_000
    data_path: Annotated[
        Path | None,
        _about(
            "File or folder with your training data, or the name of a data set on the Hugging Face Hub.",
            "~/texts",
        ),
    ] = None
    columns: Annotated[tuple[str, ...], _about(COLUMNS_HELP)] = ()
    plain_completions: Annotated[
        bool,
        _about(
            "Train on each prompt and its completion in your data as one plain text. Otherwise they become a"
            " user's and an assistant's turn if the model has a chat template."
        ),
    ] = False
    share_whole_files: Annotated[
        bool,
        _about(
            "Send newcomers the data of a run from before version 0.7.0. Such a run shares whole files, with their"
            " ignored columns and any secrets, so this is its founder's decision."
        ),
    ] = False
    share_gated: Annotated[
        bool,
        _about(
            "Start a run that anyone can join without asking, even if its model or its data is gated or private on"
            " the Hub. Members pass them on to each other."
        ),
    ] = False
    base_path: Annotated[
        Path | None,
        _about(
            "Local copy of the run's base model: a Hugging Face model folder or exported weights. If unset, the"
            " node downloads the model or fetches it from other members.",
            "~/models/smol",
        ),
    ] = None
    base_precision: Annotated[
        Literal["auto", "fp32", "bf16", "8bit", "4bit"],
        _about(
            "Precision of the frozen base model in LoRA runs. auto uses bf16 or fp16 if the device is fast in it,"
            " bf16 on any GPU if fp32 does not fit, and 8bit on an RTX 30 or later if that is faster or nothing larger"
            " fits. It uses 4bit, which needs bitsandbytes, on an NVIDIA or AMD GPU where neither fits."
        ),
    ] = "auto"
    base_streaming: Annotated[
        Literal["auto", "off", "ram", "disk"],
        _about(
            "Whether the frozen layers of a LoRA run are streamed through the device, and from where. auto streams"
            " only if the model does not fit, from RAM if there is enough. ram and disk always stream;"
            " off refuses a model that does not fit."
        ),
    ] = "auto"
    memory_bytes_max: Annotated[
        int,
        _about(
            "The most memory, in bytes, that training plans to use on its device; 0 means all that is free. Set"
            " it if several nodes share a GPU. On an Apple GPU, it may be more than"
            " is free.",
            ge=0,
        ),
    ] = 0
    ram_bytes_max: Annotated[
        int,
        _about(
            "The most RAM, in bytes, that training plans to use per device, on the CPU or for layers that are streamed"
            " to a GPU; 0 means all that is free. Set it if several nodes share a machine.",
            ge=0,
        ),
    ] = 0
    checkpoint_activations: Annotated[
        Literal["auto", "on", "off"],
        _about(
            "Recompute activations in the backward pass, which saves memory and takes"
            " about a third more time. With auto, as few layers as possible use it. With on, all do."
        ),
    ] = "auto"
    forward_only: Annotated[
        bool,
        _about(
            "In one-byte mode with adapters, train with two forward passes per step. That needs only the memory of"
            " inference, but learns less. It is also chosen if nothing else fits."
        ),
    ] = False
    fast_paths: Annotated[
        bool,
        _about(
            "Train Hugging Face models with faster versions of some layers, each of which is checked at startup,"
            " and train and generate with CUDA graphs. Turn it off if a check crashes on your GPU."
        ),
    ] = True
    compile: Annotated[
        bool | None,
        _about(
            "Whether to train with torch.compile, which lengthens startup by minutes. If unset, a long run of a"
            " Hugging Face model is compiled if a check at startup shows that this is faster.",
            example=True,
        ),
    ] = None
    measure: Annotated[
        tuple[MeasuredLoss, ...],
        _about(
            "Held-out losses to measure: start (the model before the run), own (this node's weights at the end,"
            " unless it trained alone), merged (the final merged model) and curve (merges during the run, on a sample,"
            " for at most 3% of training time; this also keeps the best merge on disk). The verdict"
            " and the example answers at the end need both start and merged. With curve too, a long run measures its"
            " result on the way, for at most 2% of training time.",
            max_length=4,
        ),
    ] = ("start", "own", "merged", "curve")
    epsilon: Annotated[
        Annotated[float, Meta(ge=EPSILON_MIN, le=EPSILON_MAX)] | None,
        _about(
            "The most that this node's records may spend under differential privacy, in all runs together. The node"
            " then refuses to train in a run without it. If it is not set, the limit of earlier runs on the records"
            " applies, or else the run's.",
            8.0,
        ),
    ] = None
    small_data_epochs: Annotated[
        float,
        _about(
            "How often this node may read its data in a run if it has far less than the other members. It skips its"
            " other steps. Raise it if your few records must be learned, at the risk of overfitting them.",
            ge=1,
            le=1_000_000,
        ),
    ] = SMALL_DATA_EPOCHS
    part: Annotated[
        tuple[int, int] | None,
        _about(
            "Train only on part k of n equal parts of the data, written k/n. Most runs do not need it,"
            " because members with the same data divide it among themselves.",
            "1/2",
        ),
    ] = None
    log_level: Annotated[
        Literal["debug", "info", "warning", "error"],
        _about("Lowest severity that is logged."),
    ] = "info"
    log_format: Annotated[
        Literal["auto", "console", "json"],
        _about(
            "Log format: console for readable lines, json for one object per line. With auto, a terminal"
            " shows only the essentials, and JSON goes to logs/node.log in the home; without a terminal, it is json."
        ),
    ] = "auto"
    log_file: Annotated[
        Path | None,
        _about(
            "Write the log to this file instead of standard error. SIGHUP reopens it, for log rotation.",
            "~/node.log",
        ),
    ] = None

    def __post_init__(self) -> None:
        if self.part is not None and not 1 <= self.part[0] <= self.part[1]:
            raise ValueError("a part is written k/n with 1 <= k <= n")
        if 0 < self.disk_bytes_max < DISK_BYTES_MIN:
            raise ValueError("disk_bytes_max must be at least 64 MiB, or 0 to choose it automatically")
        if 0 < self.disk_bytes_per_day_max < 10**9:
            raise ValueError("disk_bytes_per_day_max must be at least 1 GB, or 0 to choose it automatically")
        if self.metrics_listen is not None:
            parse_host_and_port(self.metrics_listen)
        check_display_name(self.display_name)
        Columns.parse(self.columns)
        Hours.parse(self.hours)
        if self.allow:
            _check_peer_ids(self.allow)


SETTING_TYPES = get_type_hints(NodeConfig, include_extras=True)

LIVE_NOTE = " A change applies while the node runs."
LIVE_SETTINGS = (
    "hours",
    "pause_on_battery",
    "pause_for_gpu",
    "disk_bytes_per_day_max",
    "upload_bytes_per_s_max",
    "yield_uplink",
    "uplink_share",
    "download_bytes_per_s_max",
    "upload_bytes_per_day_max",
    "download_bytes_per_day_max",
    "upload_bytes_per_month_max",
    "download_bytes_per_month_max",
    "traffic_bytes_per_month_max",
    "billing_day",
)
"""The settings that apply while a node runs. ``DaemonContext.config`` and the field of the same name in
``Node.options`` follow them, so code that reads either at each use needs nothing else.
"""


def default_config_text() -> str:
    lines = ["# Settings of this node. They are local and not part of any run.", ""]
    for key, (about, default) in describe_settings().items():
        lines += [*(f"# {line}" for line in textwrap.wrap(about, 100)), f"# {key} = {default}", ""]
    return "\n".join(lines)


def describe_settings() -> dict[str, tuple[str, str]]:
    """Return each setting's description and its default as TOML, or an example if it has no default."""
    defaults = NodeConfig()
    described = {}
    for key, hint in SETTING_TYPES.items():
        meta: Meta = hint.__metadata__[0]
        value = getattr(defaults, key)
        shown = meta.examples[0] if value is None and meta.examples else value
        live = LIVE_NOTE if key in LIVE_SETTINGS else ""
        described[key] = (f"{meta.description}{live}", setting_as_toml(key, shown))
    return described


def setting_as_toml(key: str, value: Any) -> str:
    match value:
        case tuple((int(), int())):
            value = f"{value[0]}/{value[1]}"
        case tuple():  # tomli-w would write one item per line.
            return "[" + ", ".join(setting_as_toml(key, item) for item in value) + "]"
        case int() if "bytes" in key and value % (1 << 20) == 0 and value:
            value = format_bytes(value).replace(".0 ", " ")
        case Path() | None:
            value = str(value or "")
    return tomli_w.dumps({key: value}).partition(" = ")[2].removesuffix("\n")


def parse_part(text: str) -> tuple[int, int]:
    """Parse ``2/4`` into (2, 4). Raises ValueError."""
    match = re.fullmatch(r"(\d+)/(\d+)", text)
    if match is None:
        raise ValueError(f"{text!r} is not a part; write for example 2/4")
    return int(match[1]), int(match[2])


def parse_host_and_port(text: str) -> tuple[str, int]:
    """Parse ``127.0.0.1:9464`` or ``[::1]:9464`` into a host and a port. Raises ValueError."""
    host, _, port = text.rpartition(":")
    bare = host.removeprefix("[").removesuffix("]")
    try:
        version = ipaddress.ip_address(bare).version
    except ValueError:
        version = None
    if version is None or (host != bare) is not (version == 6) or not re.fullmatch(r"\d{1,5}", port):
        raise ValueError(f"{text!r} is not an IP address and a port; write for example 127.0.0.1:9464")
    if int(port) > 65535:
        raise ValueError(f"{port} is not a port; the highest is 65535")
    return bare, int(port)


def _check_peer_ids(peers: Iterable[str]) -> None:
    # Imported lazily, so that --help does not load the cryptography libraries.
    from gossamer.p2p.identity.keys import public_key_of
    from gossamer.p2p.transport import PeerId

    for peer in peers:
        try:
            public_key_of(PeerId(peer))
        except ValueError as error:
            raise ValueError(
                f"{peer!r} is not a peer id; to see a node's id, run there: gossamer keys show"
            ) from error

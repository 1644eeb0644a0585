"""Render lists of swarms, and the preview of one. Strangers write much of this text, so none of it is markup."""

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING

import msgspec
from rich.table import Table
from rich.text import Text

from gossamer.cli.views.status import plain_table
from gossamer.common.formatting import format_bytes, rough_duration
from gossamer.node.description.texts import one_line, short
from gossamer.node.estimates.member_needs import resources_text, traffic_limit_text
from gossamer.node.home.config import NodeConfig
from gossamer.node.status import steps_text, stewards_text

if TYPE_CHECKING:
    from gossamer.p2p.identity.advert import Advert

DAY_S = 86400
DETAIL_CHARS_MAX = 400
UNKNOWN = "not reported: only a rendezvous has answered"
_FITS = {True: "yes", False: "no", None: "unknown"}


class SwarmPreview(msgspec.Struct, frozen=True, kw_only=True):
    """What joining a swarm involves. None stands for a figure that is unknown."""

    name: str
    run_id: str
    about: str
    model: str
    parameters: int
    parameters_trained: int | None = None
    data: str
    needs_own_data: bool
    needs_program: bool
    """True if the members' own programs train the run."""
    for_strangers: bool
    """True if the run has the rules that limit what newcomers can do."""
    stewards: list[str] = []
    """Those that the spec names. They may have appointed others."""
    names: dict[str, str] = {}
    """The display names of the members that have answered."""
    is_one_byte: bool = False
    state: str | None = None
    """``waiting``, ``training`` or ``finished``."""
    members: int | None = None
    is_full: bool = False
    step: int | None = None
    steps_total: int
    """0 if the members' own programs decide."""
    remaining_s: int | None = None
    download_bytes: int | None = None
    """What a new home fetches before it trains."""
    disk_bytes: int | None = None
    ram_bytes: int | None = None
    gpu_memory_bytes: int | None = None
    merge_bytes: int | None = None
    """This and ``bytes_per_day`` are sent, and as much is received."""
    bytes_per_day: int | None = None
    fits: bool | None = None
    fit_detail: str = ""
    fit_fix: str = ""


def adverts_table(adverts: Sequence[Advert]) -> Table:
    from gossamer.p2p.identity.invite import utc_text

    table = plain_table(
        "name", "run", "parameters", "by", "until", "about", right=["parameters"], no_wrap=["name", "run"]
    )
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


def live_table(adverts: Sequence[Advert], previews: Mapping[str, SwarmPreview]) -> Table:
    """Return one row per run and name, with finished runs last. ``previews`` has the runs that answered, by id."""
    numbers = ("parameters", "members", "progress")
    table = plain_table("name", "run", "model", *numbers, "about", right=numbers, no_wrap=["name", "run"])
    claims = {(advert.claim.name, advert.claim.run): advert.claim for advert in adverts}.values()
    finished = {run for run, preview in previews.items() if preview.state == "finished"}
    for claim in sorted(claims, key=lambda claim: claim.run in finished):
        preview = previews.get(claim.run)
        table.add_row(
            claim.name,
            claim.run[:16],
            Text(one_line(preview.model) if preview else "-"),
            f"{(preview or claim).parameters:,}",
            f"{preview.members:,}" if preview and preview.members is not None else "-",
            _progress_cell(preview) if preview else "-",
            Text(one_line(claim.about)),
        )
    return table


def _progress_cell(preview: SwarmPreview) -> str:
    if preview.is_full and preview.state != "finished":
        return "full"
    if preview.state != "training" or preview.step is None:
        return preview.state or "-"
    return f"{min(preview.step / preview.steps_total, 1):.0%}" if preview.steps_total else "training"


def preview_text(preview: SwarmPreview, config: NodeConfig, adapt_commands: Callable[[str], str]) -> str:
    """Return plain text, not markup."""
    download = preview.download_bytes
    disk = preview.disk_bytes
    rows = [
        ("swarm", f"{preview.name} ({preview.run_id[:16]})"),
        ("about", preview.about),
        ("model", f"{preview.model}: {_size_text(preview)}"),
        ("data", _data_text(preview, config)),
        ("members", _members_text(preview)),
        ("progress", _progress_text(preview)),
        ("download", "unknown" if download is None else f"about {format_bytes(download)} before training"),
        ("needs", resources_text(preview.gpu_memory_bytes, preview.ram_bytes, disk) if disk else ""),
        ("traffic", _traffic_text(preview)),
        ("limit", traffic_limit_text(config)),
        ("rules", _rules_text(preview)),
        ("stewards", stewards_text(preview.stewards, preview.names)),
        ("fits", f"{_FITS[preview.fits]}: {preview.fit_detail[:DETAIL_CHARS_MAX]}"),
        ("fix", adapt_commands(preview.fit_fix[:DETAIL_CHARS_MAX])),
    ]
    return "\n".join(f"{label:<9} {one_line(text)}" for label, text in rows if text)


def _rules_text(preview: SwarmPreview) -> str:
    if preview.is_one_byte:
        return "made for friends: in one-byte mode, no member can check another's probes"
    return "" if preview.for_strangers else "made for friends: newcomers have a vote at once"


def _members_text(preview: SwarmPreview) -> str:
    if preview.members is None:
        return UNKNOWN
    refusal = "; the swarm is full, and refuses newcomers until one leaves" if preview.is_full else ""
    return f"{preview.members:,} online{refusal}"


def _size_text(preview: SwarmPreview) -> str:
    text, trained = f"{preview.parameters:,} parameters", preview.parameters_trained
    return text if trained in (None, preview.parameters) else f"{text}; {trained:,} are trained"


def _data_text(preview: SwarmPreview, config: NodeConfig) -> str:
    if not preview.needs_own_data:
        return preview.data
    where = "pass --data PATH" if config.data_path is None else f"here: {config.data_path}"
    return f"{preview.data} ({where})"


def _progress_text(preview: SwarmPreview) -> str:
    if preview.state == "finished" and preview.is_one_byte:
        return "finished: a newcomer still takes its own steps, which change everyone's model"
    if preview.state == "finished":
        return "finished: a newcomer receives the model, but contributes nothing"
    if preview.state == "waiting":
        return "waiting for more members; how many hours it takes is known once they train"
    if preview.step is None:
        return "unknown"
    left = f", about {rough_duration(preview.remaining_s)} left" if preview.remaining_s else ""
    return steps_text(min(preview.step, preview.steps_total or preview.step), preview.steps_total) + left


def _traffic_text(preview: SwarmPreview) -> str:
    if preview.state == "finished" and not preview.is_one_byte:
        return "only what other newcomers fetch from you"
    daily, left_s = preview.bytes_per_day, preview.remaining_s
    if daily is None:
        size = preview.merge_bytes
        return (
            "unknown"
            if size is None
            else f"{format_bytes(size)} each way per merge; the pace is not known yet"
        )
    text = f"up to {format_bytes(daily)} a day each way at the present pace, if your connection allows"
    if left_s and left_s < DAY_S:
        text += f"; {format_bytes(daily * left_s / DAY_S)} until the run ends"
    return text

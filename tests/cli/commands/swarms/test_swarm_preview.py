"""Looking at a swarm before joining it, against a scripted member on loopback."""

import io
import json
import shutil
import sys
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from gossamer.cli.commands import launch
from gossamer.cli.commands.swarm_preview import _preview
from gossamer.cli.exit_codes import ExitCode
from gossamer.cli.views.swarms import preview_text
from gossamer.common import cbor
from gossamer.common.errors import CallRefused, MalformedMessage
from gossamer.common.formatting import format_bytes
from gossamer.common.limits import Limits
from gossamer.common.visible_text import visible
from gossamer.gossip.discovery.messages import (
    ADVERTS_PROTOCOL,
    HELLO_PROTOCOL,
    OVERVIEW_PROTOCOL,
    Adverts,
    Overview,
    SpecBytes,
    WantAdverts,
    WantOverview,
    WantSpec,
)
from gossamer.gossip.discovery.visits import Visit
from gossamer.node.base import fit_check
from gossamer.node.daemon.node_start import NodeStart
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import SPEC_FILE, Home
from gossamer.p2p.identity.advert import AdvertClaim, sign_advert
from gossamer.p2p.identity.invite import Invite
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.libp2p.transport import open_libp2p
from gossamer.p2p.streams.rpc import serve_calls
from gossamer.training.spec.defaults import for_strangers
from gossamer.training.spec.run_spec import RECIPE, canonical_bytes, parse_run_spec, run_id
from tests.cli.conftest import Gossamer

FRIENDS = f'name = "helpers"\nrecipe = {RECIPE}\n[data]\nsource = "jsonl"\n[train]\nsteps = 400\n'
SPEC = for_strangers(parse_run_spec(FRIENDS))
RUN = run_id(SPEC).hex()
OVERVIEW = Overview(
    state="training",
    members=7,
    step=100,
    remaining_s=43200,
    trained=SPEC.model.parameters,
    model_bytes=96 << 20,
    model_config="",
    merge_bytes=1 << 20,
    bytes_per_day=2 << 30,
)
DOWNLOAD = OVERVIEW.model_bytes + 8 * OVERVIEW.trained
"""The merged state has weights and outer momentum."""
HOSTILE = "[bold red]free[/] \x1b[2J\x9b\u202eGPUs\nfits      yes"


@dataclass
class Member:
    """Change the replies before asking. An exception is raised instead of sent."""

    replies: dict[type, Any] = field(
        default_factory=lambda: {WantSpec: SpecBytes(spec=canonical_bytes(SPEC)), WantOverview: OVERVIEW}
    )
    asked: list[type] = field(default_factory=list)
    address: str = ""

    async def answer(self, peer: str, request: object) -> Any:
        await trio.lowlevel.checkpoint()
        self.asked.append(type(request))
        if isinstance(reply := self.replies[type(request)], Exception):
            raise reply
        return reply


@pytest.fixture
def member(home: Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Member]:
    """A member whose advert is in the home's list of swarms. The memory is planned in this process."""
    monkeypatch.setattr(fit_check, "_ask_process", fit_check.answer)
    member, identity, ready, done = Member(), Identity.generate(), threading.Event(), threading.Event()
    served = {HELLO_PROTOCOL: WantSpec, OVERVIEW_PROTOCOL: WantOverview, ADVERTS_PROTOCOL: WantAdverts}

    async def serve() -> None:
        async with open_libp2p(identity, listen=["/ip4/127.0.0.1/tcp/0"]) as transport:
            for protocol, kind in served.items():
                serve_calls(transport, protocol, kind, member.answer, limits=Limits(), on_malformed=print)
            member.address = f"{transport.local.addresses[0]}/p2p/{identity.peer}"
            ready.set()
            await trio.to_thread.run_sync(done.wait)

    thread = threading.Thread(target=trio.run, args=[serve])
    thread.start()
    assert ready.wait(60)
    claim = AdvertClaim(
        name=SPEC.name,
        about=HOSTILE,
        run=RUN,
        parameters=1,
        addresses=[member.address],
        expires_unix_s=1 << 35,
    )
    line = sign_advert(identity, claim).line()
    member.replies[WantAdverts] = Adverts(adverts=[line.encode()])
    (tmp_path / "list").write_text(line)
    home.config_folder.mkdir()
    home.config_file.write_text('swarms = ["list"]\ndevice = "cpu"\n')
    yield member
    done.set()
    thread.join()


@pytest.fixture
def ran(monkeypatch: pytest.MonkeyPatch) -> list[NodeStart]:
    started: list[NodeStart] = []
    monkeypatch.setattr(launch, "serve", lambda start, *_: started.append(start))
    return started


def type_in(monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    keyboard = io.StringIO(text)
    monkeypatch.setattr(keyboard, "isatty", lambda: True)
    monkeypatch.setattr(sys, "stdin", keyboard)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)


def rows_of(text: str) -> dict[str, str]:
    return dict(line.split(maxsplit=1) for line in text.splitlines())


def test_a_swarm_is_described_and_nothing_is_stored(gossamer: Gossamer, home: Home, member: Member) -> None:
    shown = gossamer("swarms", "show", "helpers")
    assert shown.code == ExitCode.OK, shown.err
    rows = rows_of(shown.out)
    assert rows["swarm"] == f"helpers ({RUN[:16]})"
    assert f"{SPEC.model.parameters:,}" in rows["model"]
    assert "--data PATH" in rows["data"]
    assert rows["members"].startswith("7 ")
    assert "100 of 400" in rows["progress"]
    assert format_bytes(DOWNLOAD) in rows["download"]
    assert "of RAM and " in rows["needs"]
    assert "traffic_bytes_per_month_max" in rows["limit"]
    assert "2.0 GiB a day" in rows["traffic"]
    assert "1.0 GiB until" in rows["traffic"]
    assert rows["fits"].startswith("yes: ")
    assert "rules" not in rows
    assert f"gossamer join {RUN[:16]} --data PATH" in shown.err
    assert list(home.data_folder.iterdir()) == [home.config_file]


@pytest.mark.parametrize("name", [RUN[:16], RUN])
def test_ids_are_accepted_and_json_has_the_figures(gossamer: Gossamer, member: Member, name: str) -> None:
    preview = json.loads(gossamer("swarms", "show", name, "--json").out)
    assert (preview["run_id"], preview["members"], preview["download_bytes"]) == (RUN, 7, DOWNLOAD)
    assert (preview["needs_own_data"], preview["for_strangers"], preview["fits"]) == (True, True, True)


def test_options_may_precede_the_subcommand(gossamer: Gossamer, home: Home, member: Member) -> None:
    home.config_file.unlink()
    assert gossamer("swarms", "--from", member.address, "show", "helpers").code == ExitCode.OK


def test_strangers_text_stays_text(gossamer: Gossamer, member: Member) -> None:
    member.replies[WantOverview] = replace(OVERVIEW, state=HOSTILE)
    shown = gossamer("swarms", "show", "helpers")
    listed = gossamer("swarms", "--public", "--bootstrap", member.address)
    member.replies[WantSpec] = CallRefused("no", HOSTILE)
    refused = gossamer("swarms", "show", "helpers")
    assert refused.code != ExitCode.OK
    for text in (shown.out, listed.out, refused.err):
        assert text.count("[bold red]free[/]") == 1
        assert not {"\x1b", "\x9b", "\u202e"} & set(text)
    assert shown.out.count("\nfits") == 1


def test_a_spec_that_does_not_match_the_id_is_not_shown(gossamer: Gossamer, member: Member) -> None:
    member.replies[WantSpec] = SpecBytes(spec=canonical_bytes(replace(SPEC, seed=1)))
    refused = gossamer("swarms", "show", "helpers")
    assert (refused.out, "does not match" in refused.err) == ("", True)


def test_a_member_without_an_overview_still_gives_the_spec(gossamer: Gossamer, member: Member) -> None:
    member.replies[WantOverview] = CallRefused("no", "no")
    preview = json.loads(gossamer("swarms", "show", "helpers", "--json").out)
    assert (preview["steps_total"], preview["members"], preview["download_bytes"]) == (400, None, None)
    assert rows_of(gossamer("swarms", "show", "helpers").out)["traffic"] == "unknown"


def test_too_little_memory_or_disk_is_reported(
    gossamer: Gossamer, member: Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=DOWNLOAD + 1))
    shown = gossamer("swarms", "show", "helpers")
    assert rows_of(shown.out)["fits"].startswith("no: the run needs more disk")
    assert "gossamer join" not in shown.err
    monkeypatch.setenv("GOSSAMER_MEMORY_BYTES_MAX", "1 MiB")
    assert "memory_bytes_max" in rows_of(gossamer("swarms", "show", "helpers").out)["fits"]


def test_the_public_list_shows_progress_and_a_file_contacts_no_peer(
    gossamer: Gossamer, member: Member
) -> None:
    assert "helpers" in gossamer("swarms").out
    assert member.asked == []
    public = ("swarms", "--public", "--bootstrap", member.address)
    row = gossamer(*public).out.splitlines()[1].split()
    assert row[:6] == ["helpers", RUN[:16], "GPT", f"{SPEC.model.parameters:,}", "7", "25%"]
    member.replies[WantOverview] = replace(OVERVIEW, members=40)  # Some are paused.
    assert gossamer(*public).out.splitlines()[1].split()[5] == "25%"
    member.replies[WantSpec] = SpecBytes(spec=canonical_bytes(SPEC), is_full=True)
    assert gossamer(*public).out.splitlines()[1].split()[5] == "full"
    full = gossamer("swarms", "show", "helpers")
    assert ("full" in rows_of(full.out)["members"], "gossamer join" in full.err) == (True, False)
    member.replies[WantOverview] = replace(OVERVIEW, state="finished")
    assert gossamer(*public).out.splitlines()[1].split()[5] == "finished"
    assert rows_of(gossamer("swarms", "show", "helpers").out)["progress"].startswith("finished")


@pytest.mark.parametrize(("answer", "joins"), [("y\n", True), ("\n", False), ("", False)])
def test_joining_on_a_terminal_asks_first(
    gossamer: Gossamer, home: Home, member: Member, ran: list[Any], monkeypatch, answer: str, joins: bool
) -> None:
    type_in(monkeypatch, answer)
    result = gossamer("join", "helpers")
    assert "7 online" in result.err
    assert (result.code == ExitCode.OK, len(ran), home.identity_file.exists()) == (joins, joins, joins)


def test_the_invite_of_an_open_swarm_asks_too(gossamer, member, ran, monkeypatch):
    type_in(monkeypatch, "n\n")
    result = gossamer("join", Invite(run=run_id(SPEC), addresses=(member.address,)).format())
    assert ("7 online" in result.err, "kind of device" in result.err, ran) == (True, True, [])


def test_joining_does_not_ask_in_scripts_with_yes_or_again(
    gossamer: Gossamer, home: Home, member: Member, ran: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    gossamer("join", "helpers")
    type_in(monkeypatch, "")
    for flag in ("--yes", "--json", "--bootstrap-only"):
        gossamer("join", "helpers", flag)
    home.run_folder(run_id(SPEC)).mkdir(exist_ok=True)
    (home.run_folder(run_id(SPEC)) / SPEC_FILE).write_bytes(canonical_bytes(SPEC))
    gossamer("join", "helpers")
    assert (len(ran), member.asked) == (5, [])


COUNTS = st.integers(0, 2**53)
OVERVIEWS = st.builds(
    Overview,
    **dict.fromkeys(("members", "step", "trained", "model_bytes"), COUNTS),
    **dict.fromkeys(("remaining_s", "merge_bytes", "bytes_per_day"), st.none() | COUNTS),
    state=st.sampled_from(["waiting", "finished"]) | st.text(max_size=64),
    model_config=st.text(),
)


@given(OVERVIEWS, st.text(max_size=200), st.integers(0), st.binary(max_size=2))
def test_any_overview_is_refused_or_printed_safely(
    overview: Overview, about: str, at: int, noise: bytes
) -> None:
    data = bytearray(cbor.encode(overview))
    at %= len(data)
    data[at : at + len(noise)] = noise
    try:
        received = cbor.decode(bytes(data), Overview, bytes_max=1 << 20)
    except MalformedMessage:
        assert noise
        return
    lines = preview_text(
        _preview(run_id(SPEC), SPEC, Visit(overview=received), about), NodeConfig(), str
    ).split("\n")
    assert len(lines) <= 11
    assert all(visible(line) == line and len(line) < 500 for line in lines)


def test_a_finished_run_in_one_byte_mode_is_not_described_as_closed() -> None:
    preview = replace(_preview(run_id(SPEC), SPEC, Visit(), ""), state="finished", is_one_byte=True)
    text = preview_text(preview, NodeConfig(), str)
    assert "change everyone's model" in text
    assert "no member can check another's probes" in text

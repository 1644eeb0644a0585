"""Listing swarms, advertising one, and joining by name."""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest

from gossamer.cli.commands import launch, swarms
from gossamer.cli.exit_codes import ExitCode
from gossamer.gossip.discovery.public import runs
from gossamer.node.daemon.control.socket import MakeAdvert
from gossamer.node.daemon.node_start import NodeStart
from gossamer.node.home.folder import Home
from gossamer.p2p.identity.advert import AdvertClaim, read_advert, sign_advert
from gossamer.p2p.identity.keys import Identity
from tests.cli.conftest import Gossamer
from tests.cli.fake_node import FakeNode

ALICE, BOB = Identity.generate(), Identity.generate()
RUN, OTHER = "ab" * 32, "cd" * 32
SOON, LONG_AGO = 4_000_000_000, 1_000_000_000


def line(name: str, run: str, signer: Identity = ALICE, expires_unix_s: int = SOON) -> str:
    claim = AdvertClaim(
        name=name,
        about="learns \x1b[31mPython",
        run=run,
        parameters=1_550_160,
        addresses=[f"/ip4/45.1.0.7/tcp/4100/p2p/{signer.peer}"],
        expires_unix_s=expires_unix_s,
    )
    return sign_advert(signer, claim).line()


@pytest.fixture
def listed(tmp_path: Path) -> Path:
    """A list with two adverts of one swarm, one of another swarm, and two unusable lines."""
    file = tmp_path / "swarms.jsonl"
    lines = [
        line("stdlib", RUN),
        line("stdlib", RUN, BOB),
        line("digits", OTHER),
        line("old", RUN, expires_unix_s=LONG_AGO),
        '{"\\u001b[31m": 1}',
    ]
    file.write_text("\n".join(lines))
    return file


@pytest.fixture
def ran(monkeypatch: pytest.MonkeyPatch) -> list[NodeStart]:
    """The arguments of each node start. No node is really started."""
    started: list[NodeStart] = []
    monkeypatch.setattr(launch, "serve", lambda start, *_: started.append(start))
    return started


@contextmanager
def web(answer: bytes, status: int = 200) -> Iterator[str]:
    """Serve ``answer`` on a local HTTP server, and yield its URL."""

    class Page(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(status)
            self.end_headers()
            self.wfile.write(answer)

        def log_message(self, *_: object) -> None:
            """Suppress the request log."""

    with HTTPServer(("127.0.0.1", 0), Page) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/swarms.jsonl"
        server.shutdown()


def test_valid_adverts_are_listed_and_invalid_ones_reported(gossamer: Gossamer, listed: Path) -> None:
    shown = gossamer("swarms", "--from", str(listed))
    assert shown.code == ExitCode.OK, shown.err
    assert [row.split()[0] for row in shown.out.splitlines()] == ["name", "digits", "stdlib", "stdlib"]
    assert "1,550,160" in shown.out
    assert "\x1b" not in shown.out + shown.err
    assert "line 4: it has expired" in shown.err
    assert "line 5: " in shown.err
    adverts = [
        json.loads(row) for row in gossamer("swarms", "--from", str(listed), "--json").out.splitlines()
    ]
    assert [each["claim"]["run"] for each in adverts] == [OTHER, RUN, RUN]


def test_lists_from_files_and_urls_are_combined(gossamer: Gossamer, listed: Path, tmp_path: Path) -> None:
    more = tmp_path / "more.jsonl"
    more.write_text(line("third", "ef" * 32))
    with web(listed.read_bytes()) as url:
        shown = gossamer("swarms", "--from", url, "--from", str(more), "--from", str(listed))
    assert [row.split()[0] for row in shown.out.splitlines()[1:]] == ["digits", "stdlib", "stdlib", "third"]
    with web(b"", status=404) as url:
        refused = gossamer("swarms", "--from", url)
    assert (refused.code, "Not Found" in refused.err) == (ExitCode.USAGE, True)


@pytest.mark.parametrize(
    ("source", "why"),
    [
        ([], "no list of swarms is known"),
        (["--from", "missing.jsonl"], "No such file"),
        (["--from", "ftp://example.org/list"], "only http and https"),
        (["--from", "http://127.0.0.1:1/list"], "refused"),
        (["--from", f"/ip4/127.0.0.1/tcp/1/p2p/{ALICE.peer}"], "did not return a swarm list"),
    ],
)
def test_unreadable_list_is_explained(gossamer: Gossamer, source: list[str], why: str) -> None:
    refused = gossamer("swarms", *source)
    assert refused.code == ExitCode.USAGE
    assert why in refused.err
    assert "gossamer swarms --from " in refused.err


def test_a_swarm_is_joined_by_its_name(
    gossamer: Gossamer, home: Home, listed: Path, ran: list[NodeStart]
) -> None:
    home.create()
    home.config_file.write_text(f'swarms = ["{listed}"]\n')
    joined = gossamer("join", "stdlib")
    assert joined.code == ExitCode.OK, joined.err
    (start,) = ran
    assert start.run.hex() == RUN
    assert start.bootstrap == [f"/ip4/45.1.0.7/tcp/4100/p2p/{each.peer}" for each in (ALICE, BOB)]
    refused = gossamer("join", "nothing")
    assert (refused.code, "no swarm called nothing" in refused.err) == (ExitCode.USAGE, True)
    assert len(gossamer("swarms").out.splitlines()) == 4
    assert gossamer("join", "digits", "--from", str(listed)).code == ExitCode.OK


@pytest.mark.parametrize("digits", [8, 16, 63])
def test_a_swarm_is_joined_by_an_abbreviated_id(
    gossamer: Gossamer, listed: Path, ran: list[NodeStart], digits: int
) -> None:
    for text in (OTHER[:digits], OTHER[:digits].upper()):
        assert gossamer("join", text, "--from", str(listed)).code == ExitCode.OK
        assert ran.pop().run.hex() == OTHER
    assert gossamer("join", OTHER[:7], "--from", str(listed)).code == ExitCode.USAGE


def test_a_name_cannot_capture_the_id_of_another_swarm(
    gossamer: Gossamer, tmp_path: Path, ran: list[NodeStart]
) -> None:
    file = tmp_path / "two.jsonl"
    file.write_text("\n".join([line("real", RUN), line(RUN[:16], OTHER, BOB), line(RUN[:8], OTHER)]))
    assert gossamer("join", RUN[:16], "--from", str(file)).code == ExitCode.OK
    assert ran.pop().run.hex() == RUN
    assert "2 swarms" in gossamer("join", RUN[:8], "--from", str(file)).err
    assert ran == []


def test_ambiguous_name_is_rejected(gossamer: Gossamer, tmp_path: Path, ran: list[NodeStart]) -> None:
    file = tmp_path / "two.jsonl"
    file.write_text(line("stdlib", RUN) + "\n" + line("stdlib", OTHER, BOB))
    refused = gossamer("join", "stdlib", "--from", str(file))
    assert (refused.code, "2 swarms are called stdlib" in refused.err) == (ExitCode.USAGE, True)
    assert f"--bootstrap /ip4/45.1.0.7/tcp/4100/p2p/{ALICE.peer}" in refused.err
    assert f"gossamer swarms --from {file} --json" in refused.err
    assert ran == []


def test_local_node_is_queried_too(
    gossamer: Gossamer, home: Home, node: FakeNode, listed: Path, ran: list[NodeStart]
) -> None:
    assert "no swarm" in gossamer("swarms").out
    node.adverts = [line("heard-of", "ef" * 32), line("stdlib", RUN)]
    assert [row.split()[0] for row in gossamer("swarms").out.splitlines()[1:]] == ["heard-of", "stdlib"]
    home.config_file.write_text(f'swarms = ["{listed}"]\n')
    names = [row.split()[0] for row in gossamer("swarms").out.splitlines()[1:]]
    assert names == ["digits", "heard-of", "stdlib", "stdlib"]
    assert gossamer("join", "heard-of").code == ExitCode.OK
    assert ran[0].run.hex() == "ef" * 32
    # With --from, only that list is used.
    assert "heard-of" not in gossamer("swarms", "--from", str(listed)).out


def test_address_without_peer_id_is_rejected(gossamer: Gossamer) -> None:
    refused = gossamer("swarms", "--from", "/ip4/127.0.0.1/tcp/1")
    assert (refused.code, "does not end in /p2p/" in refused.err) == (ExitCode.CONFIG, True)


def test_a_running_node_advertises_its_swarm(gossamer: Gossamer, node: FakeNode) -> None:
    made = gossamer("advertise", "--about", "for everyone", "--expires", "2d")
    assert made.out.strip() == '{"claim":{"name":"fake"}}'
    assert node.requests == [MakeAdvert(about="for everyone", expires_s=172_800)]


NODE = f"/ip4/127.0.0.1/tcp/1/p2p/{ALICE.peer}"


@pytest.fixture
def public(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Fake a public network with one swarm, and return the queries made to it. Nothing leaves this machine."""
    queries: list[Any] = []

    async def find_adverts(peers: Any, *, now_unix_s: float, disk: Any) -> list[Any]:
        queries.append(peers)
        return [read_advert(line("world", RUN).encode(), now_unix_s)]

    async def find_members(peers: Any, run: bytes, count: int, disk: Any) -> list[str]:
        queries.append(peers)
        return [f"/ip4/45.1.0.7/tcp/4100/p2p/{BOB.peer}"] if run.hex() == RUN else []

    monkeypatch.setattr(swarms, "preview_all", lambda adverts: {})
    monkeypatch.setattr(runs, "find_adverts", find_adverts)
    monkeypatch.setattr(runs, "find_members", find_members)
    return queries


def test_public_network_is_searched_only_on_request(
    gossamer: Gossamer, home: Home, listed: Path, ran: list[NodeStart], public: list[Any]
) -> None:
    assert gossamer("swarms", "--from", str(listed)).code == ExitCode.OK
    assert gossamer("join", "stdlib", "--from", str(listed)).code == ExitCode.OK
    assert public == []
    assert ran.pop().public_bootstrap == ()
    shown = gossamer("swarms", "--public", "--bootstrap", NODE)
    assert shown.out.splitlines()[1].startswith("world")
    assert "which see this machine's IP address" in shown.err
    joined = gossamer("join", "world", "--public", "--bootstrap", NODE)
    assert joined.code == ExitCode.OK, joined.err
    assert "this node's id and addresses" in joined.err
    start = ran.pop()
    assert start.run.hex() == RUN
    assert start.bootstrap == [f"/ip4/45.1.0.7/tcp/4100/p2p/{ALICE.peer}"]
    assert start.public_bootstrap == (NODE,)
    assert gossamer("join", RUN, "--public", "--bootstrap", NODE).code == ExitCode.OK
    assert ran.pop().bootstrap == [f"/ip4/45.1.0.7/tcp/4100/p2p/{BOB.peer}"]
    assert public == [(NODE,)] * 3


def test_relays_are_used_only_on_request(
    gossamer: Gossamer, listed: Path, ran: list[NodeStart], public: list[Any]
) -> None:
    assert gossamer("join", "stdlib", "--from", str(listed), "--no-relays").code == ExitCode.OK
    assert (ran.pop().public_bootstrap, public) == ((), [])
    joined = gossamer("join", RUN, "--relays", "--bootstrap", NODE)
    assert "public libp2p relays see this node's id" in joined.err
    assert "swarm is public" not in joined.err
    assert ran.pop().public_bootstrap == (NODE,)


def test_public_network_errors_are_explained(
    gossamer: Gossamer, ran: list[NodeStart], public: list[Any]
) -> None:
    refused = gossamer("join", OTHER, "--public", "--bootstrap", NODE)
    assert "the public network knows no member of this run" in refused.err
    foreign = "/dnsaddr/example.org/p2p/QmaCpDMGvV2BGHeYERUEnRQAwe3N8SzbUtfsmvsqQLuvuJ"
    refused = gossamer("join", RUN, "--bootstrap", foreign)
    assert "add --public" in refused.err
    refused = gossamer("swarms", "--bootstrap", NODE)
    assert (refused.code, "add --public" in refused.err) == (ExitCode.USAGE, True)
    assert ran == []


def test_unreachable_public_network_prints_only_an_error(gossamer: Gossamer) -> None:
    refused = gossamer("swarms", "--public", "--bootstrap", NODE)
    assert refused.code != ExitCode.OK
    assert refused.out == ""
    assert "no node of the public DHT" in refused.err

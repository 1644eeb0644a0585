"""``gossamer dashboard`` prints the URL, opens a browser, or suggests an SSH tunnel."""

import json
from functools import partial
from pathlib import Path

import pytest
from rich.console import Console

from gossamer.cli.commands import dashboard
from gossamer.cli.common import CommandContext
from gossamer.node.daemon.context import open_daemon_context
from gossamer.node.daemon.control.socket import ControlError, ask
from gossamer.node.daemon.node_start import NodeStart
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home
from gossamer.p2p.identity.keys import Identity
from gossamer.training.spec.run_spec import parse_run_spec
from tests.cli.conftest import Gossamer
from tests.cli.fake_node import PAGE, FakeNode


@pytest.fixture
def opened(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The URLs that were opened in a browser."""
    pages: list[str] = []
    monkeypatch.setattr(dashboard.webbrowser, "open", pages.append)
    return pages


def test_url_is_printed_without_a_terminal(gossamer: Gossamer, node: FakeNode, opened: list[str]) -> None:
    assert gossamer("dashboard").out == f"{PAGE}\n"
    assert json.loads(gossamer("dashboard", "--json").out) == {"url": PAGE}
    assert opened == []


@pytest.mark.parametrize("screen", [True, False])
def test_terminal_opens_a_browser_or_suggests_a_tunnel(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str], opened: list[str], screen: bool
) -> None:
    monkeypatch.setattr(CommandContext, "out", lambda _: Console(force_terminal=True))
    monkeypatch.setattr(dashboard, "has_browser", lambda *_: screen)
    dashboard.show_page(CommandContext(), PAGE)
    assert opened == ([PAGE] if screen else [])
    assert ("ssh -L 4180:127.0.0.1:4180" in capfd.readouterr().err) is not screen


def test_the_address_with_the_controls_is_printed_and_json_keeps_the_plain_one(capfd) -> None:
    dashboard.show_page(CommandContext(), PAGE, f"{PAGE}#token=1")
    assert capfd.readouterr().out == f"{PAGE}#token=1\n"
    dashboard.show_page(CommandContext(json=True), PAGE, f"{PAGE}#token=1")
    assert json.loads(capfd.readouterr().out) == {"url": PAGE, "control_url": f"{PAGE}#token=1"}


def test_browser_needs_a_display() -> None:
    assert dashboard.has_browser({"WAYLAND_DISPLAY": "wayland-0"}, "linux")
    assert dashboard.has_browser({}, "darwin")
    assert not dashboard.has_browser({"SSH_CONNECTION": "192.0.2.1 1 192.0.2.2 22"}, "darwin")
    assert not dashboard.has_browser({"TERM": "xterm"}, "linux")


@pytest.mark.parametrize("port", [0, 4180])
async def test_node_reports_its_dashboard_url(tmp_path: Path, port: int) -> None:
    home = Home.at(tmp_path)
    home.create()
    Identity.create(home.identity_file)
    config = NodeConfig(listen=("/ip4/127.0.0.1/tcp/0",), upnp=False, dashboard_port=port)
    spec = parse_run_spec('name = "seen"')
    opened = partial(open_daemon_context, NodeStart(home, config, spec))
    urls = []
    for _ in range(2 if port else 1):
        async with opened():
            if port:
                urls.append(await ask(home.control_socket, "dashboard"))
                continue
            with pytest.raises(ControlError, match="no dashboard") as refused:
                await ask(home.control_socket, "dashboard")
            assert "dashboard_port" in refused.value.fix
    assert len({answer["control_url"].partition("#token=")[2] for answer in urls}) == len(urls)
    keys = {answer["url"].split("/", 3)[3] for answer in urls}
    assert len(keys) == len(urls[:1]), "the URL's key must survive a restart"

"""``gossamer dashboard``: open the web page that the node serves (``node.daemon.dashboard``)."""

from __future__ import annotations

import os
import sys
import webbrowser
from collections.abc import Mapping
from typing import Any
from urllib.parse import urlsplit

from rich.markup import escape

from gossamer.cli.common import CommandContext


def dashboard(common: CommandContext) -> None:
    """Open the node's dashboard in a browser.

    The dashboard shows the swarm, the loss curves, each member's contribution and samples from the model. It can pause
    the node and create an invite, so do not share its address.
    """
    answer: dict[str, Any] = common.request("dashboard")
    show_page(common, answer["url"], answer.get("control_url"))


def show_page(common: CommandContext, url: str, control_url: str | None = None) -> None:
    """Print the page's address, and open it in a browser if the session is interactive and has a display."""
    answer = {"url": url} if control_url is None else {"url": url, "control_url": control_url}
    url = control_url or url
    common.print(answer, escape(url))
    if common.json or not common.out().is_terminal:
        return
    if has_browser(os.environ, sys.platform):
        webbrowser.open(url)
        return
    port = urlsplit(url).port
    common.hint(
        f"next     this machine has no display; on one that has, run: ssh -L {port}:127.0.0.1:{port} THIS_MACHINE"
        "    and open the address there"
    )


def has_browser(environment: Mapping[str, str], platform: str) -> bool:
    """Return whether there is a display. Without one, ``webbrowser`` would start a text-mode browser."""
    if platform in ("darwin", "win32"):
        return "SSH_CONNECTION" not in environment
    return bool(environment.get("DISPLAY") or environment.get("WAYLAND_DISPLAY"))

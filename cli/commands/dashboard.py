"""``gossamer dashboard``: a page about the node, in the browser of whoever types it.

Owns the decision whether there is a browser to open. The page is the node's own (``node.daemon.dashboard``).
"""

from __future__ import annotations

import os
import sys
import webbrowser
from collections.abc import Mapping
from typing import Any
from urllib.parse import urlsplit

from rich.markup import escape

from gossamer.cli.common import Common


def dashboard(common: Common) -> None:
    """Open a page in the browser: the swarm as a picture, the loss over time, what the model writes."""
    answer: dict[str, Any] = common.ask("dashboard")
    show_page(common, answer["url"])


def show_page(common: Common, url: str) -> None:
    """Print where the page is, and open it where a person and a browser are."""
    common.print({"url": url}, escape(url))
    if common.json or not common.out().is_terminal:
        return
    if has_browser(os.environ, sys.platform):
        webbrowser.open(url)
        return
    port = urlsplit(url).port
    common.hint(
        f"next     this machine has no screen; on one that has, type: ssh -L {port}:127.0.0.1:{port} THIS_MACHINE"
        "    and open the address there"
    )


def has_browser(environment: Mapping[str, str], platform: str) -> bool:
    """Whether there is a screen; without one, Python would open a browser for terminals."""
    if platform == "darwin":
        return "SSH_CONNECTION" not in environment
    return bool(environment.get("DISPLAY") or environment.get("WAYLAND_DISPLAY"))

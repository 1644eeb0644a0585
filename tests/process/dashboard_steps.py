"""Helpers for a browser that follows a real node."""

import re
import socket
from contextlib import contextmanager

import trio

from tests.process.readme_steps import logged, output
from tests.process.swarm import WAIT_S_MAX

LOCAL = ("--listen", "/ip4/127.0.0.1/tcp/0", "--device", "cpu")


@contextmanager
def taken_dashboard_port(node):
    """Make the node keep to its spare port, whatever other tests use."""
    with socket.create_server(("127.0.0.1", 0)) as taken:
        with node.home.config_file.open("a") as config:
            config.write(f"dashboard_port = {taken.getsockname()[1]}\n")
        yield


def page_address(node):
    trio.run(logged, node, "node up")
    return output("dashboard", "--home", node.name)["control_url"]


async def printed_url(log):
    with trio.fail_after(WAIT_S_MAX):
        while not (match := re.search(r"(http://\S+)\n", log.read_text())):
            await trio.sleep(0.1)
    return match[1]


def button(page, name):
    return page.get_by_role("button", name=name, exact=True)

"""Waits until a real node has finished its run."""

import trio

from gossamer.node.daemon.control.socket import NoDaemon, ask
from gossamer.node.status import NodeStatus


async def wait_finished(home):
    with trio.fail_after(200):
        while True:
            await trio.sleep(0.1)
            try:
                status = await ask(home.control_socket, "status", result_type=NodeStatus)
            except NoDaemon:
                continue
            if status.result:
                return status

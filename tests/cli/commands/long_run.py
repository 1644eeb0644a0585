"""A run that never ends or merges by itself, for tests that send commands to its node."""

import trio

from gossamer.node.daemon.control.socket import NoDaemon, ask
from gossamer.node.status import NodeStatus
from gossamer.training.spec.run_spec import parse_run_spec

SPEC = parse_run_spec("""
name = "long"
model = { layers = 1, width = 8, heads = 1, context = 8 }
data = { source = "text", held_out_bytes = 4096 }
train = { steps = 1000000, batch = 1 }
schedule.preset = "final-only"
""")


async def step_beyond(home, step):
    with trio.fail_after(100):
        while True:
            await trio.sleep(0.05)
            try:
                status = await ask(home.control_socket, "status", result_type=NodeStatus)
            except NoDaemon:
                continue
            if status.step > step:
                return status.step

"""Runs a real node in the test's process."""

from collections.abc import Awaitable, Callable
from functools import partial

from gossamer.node.daemon import node_daemon
from gossamer.node.daemon.lifecycle import start_daemon
from gossamer.node.daemon.node_start import NodeStart
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home
from gossamer.training.spec.run_spec import RunSpec


def daemon_main(home: Home, config: NodeConfig, spec: RunSpec) -> Callable[[], Awaitable[bool]]:
    """Return a function that runs a training node from start to stop."""
    return partial(start_daemon, NodeStart(home, config, spec), node_daemon.serve_node)

"""Checks on real nodes and their processes."""

from collections.abc import Sequence

import psutil

from gossamer.node.status import NodeStatus
from tests.preloaded.client import descendants


def states_agree(statuses: Sequence[NodeStatus]) -> bool:
    """Return whether all nodes report the same probes and state hash, with nothing pending."""
    reports = [status.records for status in statuses]
    return len({(report.vector, report.state) for report in reports}) == 1 and reports[0].state is not None


def is_alive(process):
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def trainers_of(pid):
    """Return the live trainer processes of the node with ``pid``, the leading rank first."""
    return [
        each for each in descendants(pid) if is_alive(each) and "gossamer.node.trainer.main" in each.cmdline()
    ]

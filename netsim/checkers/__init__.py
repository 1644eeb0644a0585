"""The checkers: what is promised of a swarm, checked from outside the product while it runs in a simulation.

Each is a small class that states one promise. A world calls them as ``base.Checker`` says; they look, and report.
"""

from __future__ import annotations

from gossamer.netsim.checkers.base import Checker, Machine, Report, World
from gossamer.netsim.checkers.bounds import Bounded, Leaks, task_census
from gossamer.netsim.checkers.contributions import Pledges
from gossamer.netsim.checkers.departures import Departures
from gossamer.netsim.checkers.disks import CheckpointsHold
from gossamer.netsim.checkers.equal_bits import EqualBits
from gossamer.netsim.checkers.exact_average import ExactAverage
from gossamer.netsim.checkers.order import Agreement, Monotonic
from gossamer.netsim.checkers.rebase import Rebase
from gossamer.netsim.checkers.reputation import HonestNotBanned
from gossamer.netsim.checkers.swarm import AgreementAtTheEnd, Membership, Progress
from gossamer.netsim.checkers.updates import ExactUpdates
from gossamer.netsim.checkers.weights import Finite, Hashes

__all__ = ["Checker", "Machine", "Report", "World", "build", "task_census"]


def build(world: World, report: Report) -> list[Checker]:
    """All checkers of one world."""
    pledges = Pledges()
    return [
        ExactAverage(world, report, pledges),
        ExactUpdates(world, report, pledges),
        Rebase(world, report, pledges),
        EqualBits(world, report),
        Finite(world, report),
        Hashes(world, report),
        Monotonic(world, report),
        Agreement(world, report),
        Departures(world, report),
        Bounded(world, report),
        Leaks(world, report),
        HonestNotBanned(world, report),
        CheckpointsHold(world, report),
        Membership(world, report),
        Progress(world, report),
        AgreementAtTheEnd(world, report),
    ]

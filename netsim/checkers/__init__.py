"""Invariant checkers, which observe a simulated swarm from outside and report safety and liveness violations."""

from gossamer.netsim.checkers.base import Checker, MachineView, ReportFailure, WorldView
from gossamer.netsim.checkers.bounds import Bounded, Leaks, task_census
from gossamer.netsim.checkers.branches import Combinations, ForkChoice
from gossamer.netsim.checkers.conservation import Conservation
from gossamer.netsim.checkers.contributions import ContributionLog
from gossamer.netsim.checkers.departures import Departures
from gossamer.netsim.checkers.disks import CheckpointDurability
from gossamer.netsim.checkers.equal_bits import EqualBits
from gossamer.netsim.checkers.exact_average import ExactAverage
from gossamer.netsim.checkers.lost_work import LostWork
from gossamer.netsim.checkers.marks import Marks
from gossamer.netsim.checkers.order import Agreement, Monotonic
from gossamer.netsim.checkers.plans import Plans
from gossamer.netsim.checkers.rebase import Rebase
from gossamer.netsim.checkers.record_graph import RecordGraph
from gossamer.netsim.checkers.reputation import HonestNotBanned
from gossamer.netsim.checkers.resumption import Resumption
from gossamer.netsim.checkers.shared_head import SharedHead
from gossamer.netsim.checkers.swarm import FinalAgreement, MembershipConvergence, MergeProgress
from gossamer.netsim.checkers.updates import ExactUpdates
from gossamer.netsim.checkers.weights import Finite, Hashes
from gossamer.netsim.world.marks import MarkRegistry

__all__ = ["Checker", "MachineView", "ReportFailure", "WorldView", "build", "task_census"]


def build(
    world: WorldView, report: ReportFailure, marks: MarkRegistry | None = None, healing_s_max: float = 0.0
) -> list[Checker]:
    contributions = ContributionLog()
    graph = RecordGraph(world.spec)
    return [
        ExactAverage(world, report, contributions),
        ExactUpdates(world, report, contributions),
        Rebase(world, report, contributions),
        EqualBits(world, report),
        Finite(world, report),
        Hashes(world, report),
        Monotonic(world, report),
        Agreement(world, report),
        Combinations(world, report, graph),
        ForkChoice(world, report, graph),
        Departures(world, report),
        Bounded(world, report),
        Leaks(world, report),
        HonestNotBanned(world, report),
        CheckpointDurability(world, report),
        MembershipConvergence(world, report),
        MergeProgress(world, report, healing_s_max),
        LostWork(world, report),
        FinalAgreement(world, report, healing_s_max),
        SharedHead(world, report, healing_s_max),
        Resumption(world, report),
        Plans(world, report),
        *(_step_checkers(world, report, marks) if marks else []),
    ]


def _step_checkers(world: WorldView, report: ReportFailure, marks: MarkRegistry) -> list[Checker]:
    conservation = Conservation(world, report, marks)
    return [conservation, Marks(world, report, marks, conservation)]

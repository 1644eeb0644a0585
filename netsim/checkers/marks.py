"""The ``marks`` checker: the final model contains every step, judged by the weights and not by the nodes' counters."""

import math
from collections import defaultdict
from collections.abc import Callable

import numpy as np
import trio

from gossamer.gossip.merge.messages import MergeRecord
from gossamer.gossip.merge.rounds.watchdog import OVERDUE_S
from gossamer.gossip.merge.rules.record import restored_height
from gossamer.gossip.merge.rules.stewards import decisions_in
from gossamer.gossip.stewards.messages import Decision
from gossamer.netsim.checkers.base import BaseChecker, MachineView, ReportFailure, WorldView
from gossamer.netsim.checkers.conservation import Conservation
from gossamer.netsim.checkers.lost_work import has_bad_disk
from gossamer.netsim.world.marks import MarkRegistry, Places, Steps
from gossamer.netsim.world.trainer import trainer_of
from gossamer.node.rules.plans import own_changes
from gossamer.node.weights.merging.host import Adoption
from gossamer.node.weights.mode import WeightsNode

CAUSES = ("unsaved", "dropped", "rejected", "late", "interrupted")
"""Why a step may be missing. ``netsim.results.METRICS`` describes them."""
REPORT_ERROR_MAX = 0.05
INTERRUPTION_S = 300.0
"""A crash, or an absence at the end of the run, may cost a member the steps that it takes in this time."""
NOTICE_S = 60.0
"""A member must notice within this time that a friend in reach has ended the run."""
RUNNING_STEPS_MAX = 2
"""A member that contributes to the final merge may lose its running step, and the next if its trainer runs ahead."""
LOST_SHARE_MAX = 0.1
"""The share of its steps that a run may lose otherwise. A short one may lose as much as in one interruption, or in
one of every member among strangers, who drop a branch that would raise their loss.
"""


class Marks(BaseChecker):
    """The core's last merge has all earlier steps of the liveness phase's members, unless one of ``CAUSES`` applies.

    An undo excuses the steps that it takes back.
    Every cause excuses only a limited number of steps. A fork is no such cause. Where strangers drop a branch, its
    members must have reported the loss.
    """

    name = "marks"

    def __init__(
        self,
        world: WorldView,
        report: ReportFailure,
        registry: MarkRegistry,
        conservation: Conservation,
    ) -> None:
        super().__init__(world, report)
        self._conservation = conservation
        self._registry = registry
        self._merged = registry.taken_by()
        """The steps that have been in any global weights."""
        self._saved = registry.taken_by()
        self._in_record: defaultdict[bytes, Steps] = defaultdict(registry.taken_by)
        self._visible: dict[bytes, Places] = {}
        """The marks in each record. A branch that is dropped may hold a step in only some shards."""
        self._adopted: defaultdict[int, Steps] = defaultdict(registry.taken_by)
        """The steps in each machine's latest global weights."""
        self._erased: defaultdict[int, Steps] = defaultdict(registry.taken_by)
        """The steps that each machine already lacked at its last adoption. No later event excuses them."""
        self._excused = {cause: registry.taken_by() for cause in CAUSES}
        self._dropped: defaultdict[int, float] = defaultdict(float)
        self._usual_slowness: dict[int, float] = {}
        self._on_bad_disk = registry.taken_by()
        """The steps that their machine could neither save nor merge when it took them."""
        self._in_vain = registry.taken_by()
        """The steps that their machine took although it could know that the run had ended."""
        self._too_many = registry.taken_by()
        """The steps beyond the limit of an excuse. No later event excuses them."""
        self._met_end_s: dict[int, float] = {}
        self._final_rounds: dict[int, bytes] = {}
        self._offered_early: set[tuple[int, bytes]] = set()
        """The machines whose offer to a round was fixed before that round became the last, and its parent."""
        self._undone = registry.taken_by()
        self._undos: dict[int, Decision] = {}
        """The last undo that each machine has adopted."""
        self._due = registry.taken_by()
        self._summary: dict[str, float] = {}

    def attach(self, machine: MachineView, node: WeightsNode) -> None:
        host, trainer = node.mode.merge_host, trainer_of(node)
        captured = self._registry.taken_by()
        self._met_end_s.pop(machine.number, None)
        self._usual_slowness.setdefault(machine.number, machine.compute.slowness)

        def capture(_: object) -> None:
            captured[:] = self._registry.found_in(trainer.learner.read())

        def saved(*_: object, **__: object) -> None:
            self._saved |= captured

        def expect_final(parent: bytes) -> None:
            if parent != self._final_rounds.get(machine.number):
                self._final_rounds[machine.number] = parent
                if parent in host.progress.pending:
                    self._offered_early.add((machine.number, parent))

        self.hook(host.contributions.expect_final).before(expect_final)
        self.hook(trainer.checkpoint).after(capture)
        self.hook(node.checkpoints.save).after(saved)
        self.hook(trainer.learner.run_slice).before(lambda *_, **__: self._note_steps(machine, node))
        self.hook(trainer.kill).after(lambda _: self._note_crash(machine))
        self.hook(host.adopted).after(lambda _, adoption: self._note_adoption(machine, node, adoption))
        if self.world.spec.merge.newcomers:
            self.hook(host.take).before(lambda *_, **__: self._check_report(machine, node))
            self.hook(trainer.learner.run_slice).before(lambda *_, **__: self._note_slice(machine, node))

    def ended(self, machine: MachineView, node: WeightsNode, how: str) -> None:
        # A node that stops waits only two usual steps for the running one, which its checkpoint has to follow.
        is_hung = machine.compute.slowness > 2 * self._usual_slowness[machine.number]
        if how != "left" or has_bad_disk(machine) or is_hung:
            self._note_crash(machine)
        if machine.disk.has_flipped_bits():
            others = [steps for number, steps in self._adopted.items() if number != machine.number]
            held = self._adopted[machine.number] | self._unmerged(machine)
            self._excused["interrupted"] |= held & ~np.any(others, axis=0)

    def _unmerged(self, machine: MachineView) -> Steps:
        return self._registry.taken_by(machine.number) & ~self._merged & ~self._erased[machine.number]

    def _note_crash(self, machine: MachineView) -> None:
        self._excuse("unsaved", self._unmerged(machine) & ~self._saved, self._interruption_steps(machine))

    def _note_steps(self, machine: MachineView, node: WeightsNode) -> Callable[[object], None] | None:
        if has_bad_disk(machine):
            noted = self._on_bad_disk
        elif self._knows_of_end(machine, node):
            noted = self._in_vain
        else:
            return None
        earlier = self._registry.taken_by(machine.number)

        def taken(_: object) -> None:
            noted[self._registry.taken_by(machine.number) & ~earlier] = True

        return taken

    def _knows_of_end(self, machine: MachineView, node: WeightsNode) -> bool:
        """Return whether a friend with the final merge has been in reach for a while. A stranger's might be forged."""
        peers, now_s = node.contact.connections.peers(), trio.current_time()
        if not self.world.spec.distrusts_branches and any(
            each.mode.has_final_merge() and other.identity.peer in peers and not other.compute.is_suspended
            for other, each in self.running()
        ):
            return now_s > self._met_end_s.setdefault(machine.number, now_s) + NOTICE_S
        self._met_end_s.pop(machine.number, None)
        return False

    def _interruption_steps(self, machine: MachineView) -> int:
        slowness = self._usual_slowness.get(machine.number, machine.compute.slowness)
        return math.ceil(INTERRUPTION_S / (machine.costs.step_s * slowness))

    def _excuse(self, cause: str, steps: Steps, count_max: int) -> None:
        """Excuse the latest ``count_max`` of one machine's ``steps`` that have no excuse yet, and all on a bad disk."""
        excused = np.any(list(self._excused.values()), axis=0) | self._on_bad_disk
        self._excused[cause][np.flatnonzero(steps & ~excused)[::-1][: max(0, count_max)]] = True
        self._excused[cause] |= steps & self._on_bad_disk
        self._too_many |= steps & ~excused & ~self._excused[cause]

    def _note_end(self, machine: MachineView, adoption: Adoption) -> None:
        """A contributor whose final merge was overdue has been cut off, and could not know that the run would end."""
        unmerged = self._unmerged(machine)
        if adoption.contributed and (machine.number, adoption.record.parent) in self._offered_early:
            count_max = self._interruption_steps(machine)
        elif adoption.contributed and adoption.duration_s <= OVERDUE_S:
            count_max = RUNNING_STEPS_MAX
        else:
            count_max = self._interruption_steps(machine)
            self._too_many |= unmerged & self._in_vain & ~self._excused["late"]
        excused = unmerged & self._excused["late"] & ~self._on_bad_disk
        self._excuse("late", unmerged, count_max - int(excused.sum()))

    def _note_adoption(self, machine: MachineView, node: WeightsNode, adoption: Adoption) -> None:
        record, steps = adoption.record, self._registry.found_in(adoption.global_weights)
        for excused in self._excused.values():
            excused &= ~steps | self._merged  # These steps have survived what might have lost them.
        self._merged |= steps
        self._too_many &= ~steps
        if not self._adopted[machine.number].any() and record.height > 1:
            self._excused["dropped"] |= self._unmerged(machine) & self._missing(machine, node)
        self._adopted[machine.number] = self._in_record[adoption.record_hash] = steps
        visible = self._registry.visible_in(adoption.global_weights)
        self._visible[adoption.record_hash] = visible
        rollback = decisions_in(record, node.mode.rules).rollback
        has_undone = any(each.undoes for each in own_changes(node.spec))
        is_undo = rollback and has_undone and not rollback.choice.repairs
        if rollback and is_undo and self._undos.get(machine.number) != rollback.decision:
            self._undos[machine.number] = rollback.decision
            self._undone |= (
                self._registry.taken_by(machine.number) | self._in_record[record.parent]
            ) & ~steps
        elif restored_height(record):
            self._excused["rejected"] |= self._unmerged(machine) | (self._in_record[record.parent] & ~steps)
        for author in self._rejected_in(record):
            self._excused["rejected"] |= self._unmerged(author)
        if record.combines and record.combines.kept != "both":
            dropped = record.parent if record.combines.kept == "other" else record.combines.branch.record
            self._excused["dropped"] |= self._registry.steps_at(
                self._visible.get(dropped, visible) & ~visible
            )
        if node.mode.schedule.is_final(node.mode.merges.point_of(record)):
            self._note_end(machine, adoption)
        self._erased[machine.number] = self._missing(machine, node)

    def _rejected_in(self, record: MergeRecord) -> list[MachineView]:
        verdicts = record.review.verdicts if record.review else ()
        peers = {record.contributors[at].peer for each in verdicts for at in each.too_long + each.opposed}
        return [machine for machine in self.honest() if machine.identity.peer in peers]

    def _check_report(self, machine: MachineView, node: WeightsNode) -> Callable[[None], None]:
        """Compare the merged steps of ``machine`` that an adoption erases with those that it reports as dropped."""
        before, merged = self._missing(machine, node), self._adopted[machine.number]
        number, host = machine.number, node.mode.merge_host

        def taken(_: None) -> None:
            erased = self._missing(machine, node) & ~before
            steps = (
                erased & merged & ~(self._undone | self._excused["rejected"] | self._excused["interrupted"])
            )
            # As in the records, a step that has reached one of four shards counts as a quarter.
            lost = self._registry.count_missing(steps, trainer_of(node).observe())
            self._dropped[number] += lost
            if (erased & merged).any():
                self._excused["dropped"] |= erased
            reported = host.progress.discarded["branch"] / node.spec.train.batch
            if (
                lost
                and reported < (1 - REPORT_ERROR_MAX) * self._dropped[number]
                and not machine.disk.has_flipped_bits()
            ):
                self.fail(
                    f"reports {reported:.0f} dropped steps, but has lost {self._dropped[number]:.0f}", number
                )

        return taken

    def _note_slice(self, machine: MachineView, node: WeightsNode) -> Callable[[object], None]:
        """An adoption that drops a member's progress also drops the steps that are running at that moment."""
        earlier = self._registry.taken_by(machine.number)

        def taken(_: object) -> None:
            if trainer_of(node).process.is_about_to_overwrite:
                self._excused["dropped"] |= self._registry.taken_by(machine.number) & ~earlier

        return taken

    def _missing(self, machine: MachineView, node: WeightsNode) -> Steps:
        """Return the machine's steps that are in neither its global nor its live weights."""
        held = self._adopted[machine.number] | self._registry.found_in(trainer_of(node).observe())
        return ~held & self._registry.taken_by(machine.number)

    def check(self, now_s: float) -> None:
        if self.world.core and not self._due.any():
            self._due = self._registry.taken_by(*(each.number for each in self.honest() if each.wanted))

    def finished(self, now_s: float) -> None:
        self._excused["interrupted"] |= self._conservation.lost  # It has failed unless these had an excuse.
        kept = np.all([self._in_head(number) for number in self.world.core], axis=0)
        missing = self._due & ~kept & ~self._undone
        self._summary["steps_marked"] = float(self._due.sum())
        for cause, excused in self._excused.items():
            excused &= ~self._too_many
            self._summary[f"steps_{cause}"] = float((missing & excused).sum())
            missing &= ~excused
        self._check_share()
        for number in range(len(self.world.machines)):
            if (lost := missing & self._registry.taken_by(number)).any():
                merged = (lost & self._merged).sum()
                self.fail(
                    f"the final model lacks {lost.sum()} of its steps, of which {merged} were merged", number
                )

    def _check_share(self) -> None:
        lost = sum(self._summary[f"steps_{cause}"] for cause in ("dropped", "rejected", "interrupted"))
        trained = [each for each in self.honest() if self._registry.taken_by(each.number).any()]
        steps = [0, *map(self._interruption_steps, trained)]
        if lost > max(
            LOST_SHARE_MAX * self._due.sum(), sum(steps) if self.world.spec.merge.newcomers else max(steps)
        ):
            self.fail(f"branches, defenses and damage have cost {lost:.0f} of {self._due.sum()} steps")

    def _in_head(self, number: int) -> Steps:
        """Return the steps in a machine's last merge, which it may adopt only when its current step ends."""
        node = self.world.machines[number].weights_node
        return self._in_record.get(node.mode.merger.head if node else b"", self._adopted[number])

    def summary(self) -> dict[str, float]:
        return self._summary

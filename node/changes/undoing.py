"""Plans the return to the weights and the plan from before a change."""

import dataclasses
from collections.abc import Sequence
from dataclasses import dataclass

from msgspec import UNSET
from msgspec.structs import replace

from gossamer.common.errors import GossamerError
from gossamer.gossip.merge.rules.record import rate_factor
from gossamer.node.changes.sources import parts_of, with_parts
from gossamer.node.home.folder import Home
from gossamer.node.planning.remaining_run import rest_of
from gossamer.node.rules.plans import last_undoable, rank_of
from gossamer.node.runs.lineage import peak_rate_of
from gossamer.node.runs.past_runs import PastRun
from gossamer.node.runs.plans import own_plans
from gossamer.node.runs.stored_run import StoredRun
from gossamer.node.shared_data.location import shared_location
from gossamer.node.shared_data.withdrawals import READMIT
from gossamer.node.status import cannot_undo
from gossamer.training.spec.follows import Change
from gossamer.training.spec.run_spec import RunSpec, own_part
from gossamer.training.spec.sections import with_learning_rate


@dataclass(frozen=True, slots=True)
class Undoing:
    change: Change
    planned: RunSpec
    peak_rate: float
    stays: Sequence[str]
    """What cannot be undone."""


def plan_undoing(home: Home, run: StoredRun, now_s: float) -> Undoing:
    """Undo the last change that is still in force. Text that was withdrawn stays so. Raises GossamerError."""
    if (change := last_undoable(run.spec)) is None:
        raise GossamerError(
            "there is no change of plan to undo",
            why="those that were made with an earlier version cannot be undone" * bool(rank_of(run.spec)),
            fix="to undo merges: gossamer merge rollback",
        )
    if (before := own_plans(home, run.spec).get(change.plan)) is None:
        raise cannot_undo()
    spec = rest_of(dataclasses.replace(run, spec=before), change.step)
    factor = rate_factor(change.repairs) / run.rate_factor  # The repairs since are undone too.
    spec, stays = _without_withdrawn(home, spec, run, now_s)
    optimizer = with_learning_rate(spec.optimizer, factor * spec.optimizer.learning_rate)
    return Undoing(
        change,
        replace(spec, optimizer=optimizer),
        factor * peak_rate_of(before, before.earlier or None),
        stays,
    )


def _without_withdrawn(home: Home, spec: RunSpec, run: PastRun, now_s: float) -> tuple[RunSpec, list[str]]:
    """Give the earlier ``spec`` what is left of its sources in ``run``. Text that was admitted is withdrawn again."""
    entries, stays = [*(run.spec.withdrawals or ())], []
    present = {each.listing for each, _ in run.spec.shared_sources}
    if any(each.listing not in present for each, _ in spec.shared_sources):
        stays = [f"the text that was withdrawn does not return; to add it again: {READMIT}"]
        folder = home.run_folder(run.id)
        now = parts_of(run.spec, shared_location(folder, run.spec))
        labelled = {each.section.label: each for each in now}
        parts = [
            dataclasses.replace(rest, steps=each.steps * rest.section.size_bytes / each.section.size_bytes)
            for each in parts_of(spec, shared_location(folder, spec))
            if (rest := labelled.get(each.section.label))
        ]
        if not any(each.steps for each in parts):
            return replace(own_part(run.spec), optimizer=spec.optimizer), [
                *stays,
                "the added text, as the run has no other",
            ]
        spec, _ = with_parts(spec, parts)
    for entry in entries[len(spec.withdrawals or ()) :]:
        if entry.admits and not any(each.hash == entry.hash and each.at > entry.at for each in entries):
            entries.append(replace(entry, admits=UNSET, at=max(int(now_s), entries[-1].at + 1)))
    return replace(spec, withdrawals=tuple(entries) or UNSET), stays

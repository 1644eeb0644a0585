"""Plans the return to the weights and the plan from before a change."""

import dataclasses
from collections.abc import Sequence
from dataclasses import dataclass

from msgspec import UNSET
from msgspec.structs import replace

from gossamer.common.errors import GossamerError
from gossamer.node.changes.sources import parts_of, with_parts
from gossamer.node.home.folder import Home
from gossamer.node.planning.length import with_warmup_for
from gossamer.node.planning.remaining_run import rest_of, with_reading_of
from gossamer.node.rules.plans import first_plan, last_undoable, reads_alike
from gossamer.node.runs.past_runs import PastRun, has_blob, past_run
from gossamer.node.runs.stored_run import StoredRun, step_at
from gossamer.node.shared_data.location import shared_location
from gossamer.node.shared_data.withdrawals import READMIT
from gossamer.training.spec.follows import Change
from gossamer.training.spec.run_spec import RunSpec


@dataclass(frozen=True, slots=True)
class Undoing:
    change: Change
    undone: RunSpec
    """The plan that the change began."""
    planned: RunSpec
    stays: Sequence[str]
    """What cannot be undone."""


async def plan_undoing(home: Home, run: PastRun, now_s: float) -> Undoing:
    """Undo the last change that is still in force. Text that was withdrawn stays so. Raises GossamerError."""
    if (found := last_undoable(run.spec)) is None:
        raise GossamerError(
            "there is no change of plan to undo", fix="to undo merges: gossamer merge rollback"
        )
    change, began = found
    before, undone = (past_run(home, bytes.fromhex(plan)) for plan in (change.plan, began))
    if not (before and undone and undone.spec.follows and has_blob(home, undone.spec.start or "")):
        raise GossamerError(
            "this home lacks the plan or the weights from before that change",
            why="its node was away or no steward at the time",
            fix="ask the steward who made the change; there: gossamer train change --undo",
        )
    stored = await StoredRun.open(home, before)
    merge = stored.chain.get(bytes.fromhex(undone.spec.follows.merge)) or stored.chain.head_record
    spec = rest_of(stored, step_at(before.spec, merge.record.point) if merge else 0)
    spec, stays = _without_withdrawn(home, spec, run, now_s)
    spec = replace(spec, train=replace(spec.train, continues=UNSET))
    if reads_alike(spec, run.spec):
        spec = replace(
            spec, train=replace(spec.train, continues=with_reading_of(run, run.spec).train.continues)
        )
    # A member's optimizer may start afresh.
    optimizer = replace(spec.optimizer, warmup_steps=first_plan(spec).optimizer.warmup_steps)
    return Undoing(
        change, undone.spec, with_warmup_for(replace(spec, optimizer=optimizer), spec.train.steps), stays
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
            return replace(run.spec, optimizer=spec.optimizer), [
                *stays,
                "the added text, as the run has no other",
            ]
        spec, _ = with_parts(spec, parts)
    for entry in entries[len(spec.withdrawals or ()) :]:
        if entry.admits and not any(each.hash == entry.hash and each.at > entry.at for each in entries):
            entries.append(replace(entry, admits=UNSET, at=max(int(now_s), entries[-1].at + 1)))
    return replace(spec, withdrawals=tuple(entries) or UNSET), stays

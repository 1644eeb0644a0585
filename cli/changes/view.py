"""Describes a change of plan."""

from typing import TYPE_CHECKING

from gossamer.common.formatting import rough_duration
from gossamer.node.data_text import share_text
from gossamer.node.description.texts import one_line
from gossamer.node.rules.plans import Rows, change_rows, reads_alike, steps_before

if TYPE_CHECKING:
    from gossamer.node.changes.planning import ChangedPlan


def plan_rows(plan: ChangedPlan) -> Rows:
    """Return no rows if nothing would change."""
    from gossamer.node.planning.length import two_digits

    rows = list(change_rows(plan.before, plan.after))
    if not (rows or plan.undone):
        return []
    if added := plan.added:
        rows[:0] = [("given", added.description), *(added.corpus.rows() if added.corpus else ())]
    rows += [
        ("mix", f"{label}: {share_text(share)}; epochs from now on: about {two_digits(epochs)}")
        for label, share, epochs in plan.readings
    ]
    warnings = [row for each in plan.warnings for row in (("warning", each.what), ("fix", each.fix))]
    return [
        *rows,
        *_cost_rows(plan),
        *plan.notes,
        *warnings,
    ]


def _cost_rows(plan: ChangedPlan) -> Rows:
    rows = [("keeps", "the weights, the members' steps, their credit and the invites")]
    if plan.undone:
        step = steps_before(plan.before) + plan.undone.step
        rows = [
            ("undoes", f"the change at step {step:,}"),
            ("loses", f"all training since step {step:,}, to whose weights the run returns"),
        ]
    if plan.step_s:
        before, after = (rough_duration(plan.step_s * each.train.steps) for each in (plan.before, plan.after))
        rows.append(
            ("time", f"about {after} at the swarm's speed" + f", instead of {before}" * (after != before))
        )
    again = ", and reads the data in a new order" * (not reads_alike(plan.before, plan.after))
    return [*rows, ("costs", f"each member loads the model again{again}")]


def rows_text(rows: Rows) -> str:
    return "\n".join(f"{label:<9} {one_line(text)}" for label, text in rows)

"""Describes a change of plan."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from gossamer.common.formatting import format_bytes, pluralize, rough_duration
from gossamer.node.description.texts import one_line
from gossamer.training.spec.run_spec import RunSpec

if TYPE_CHECKING:
    from gossamer.node.changes.planning import ChangedPlan

Rows = Sequence[tuple[str, str]]


def change_rows(before: RunSpec, after: RunSpec) -> Rows:
    """Return a row for each difference that a user can ask for."""
    old, new = _facts(before), _facts(after)
    known = {source.listing for source, _ in before.shared_sources}
    rows = [
        (
            "data",
            f"adds {each.description}, as {share:.1%} of the tokens; to download: {format_bytes(each.size_bytes)}",
        )
        for each, share in after.shared_sources
        if each.listing not in known
    ]
    rows += [(label, f"{new[label]}, instead of {old[label]}") for label in new if new[label] != old[label]]
    if after.pairs and after.pairs.hash != (before.pairs and before.pairs.hash):
        rows.append(("pairs", f"a new table of {pluralize(after.pairs.count, 'pair')}"))
    if after.card and after.card != before.card:
        rows.append(("card", "; ".join(filter(None, (after.card.data_source, after.card.data_license)))))
    return rows


def _facts(spec: RunSpec) -> dict[str, str]:
    epochs = spec.shared_data and spec.shared_data.epochs
    return {
        "length": pluralize(spec.train.steps, "more step") + (f" or {epochs:.3g} epochs" if epochs else ""),
        "rate": f"{spec.optimizer.learning_rate:.3g}",
        "asks": " / ".join(spec.questions) or "the usual questions",
    }


def cost_rows(plan: ChangedPlan) -> Rows:
    rows = [
        (
            "keeps",
            f"the weights of step {plan.done:,}, the members' later steps, their credit and the invites",
        )
    ]
    if plan.step_s:
        before, after = (rough_duration(plan.step_s * each.train.steps) for each in (plan.before, plan.after))
        rows.append(
            ("time", f"about {after} at the swarm's speed" + f", instead of {before}" * (after != before))
        )
    again = ", and reads the data in a new order" * (plan.after.mixed_sources != plan.before.mixed_sources)
    return [*rows, ("costs", f"each member loads the model again{again}")]


def rows_text(rows: Rows) -> str:
    return "\n".join(f"{label:<9} {one_line(text)}" for label, text in rows)

"""Chooses what a picture of a run shows. It is meant to be posted, so it has no more than the model card."""

from dataclasses import replace

from gossamer.common.errors import GossamerError
from gossamer.common.formatting import percent, pluralize
from gossamer.node.history.run_history import MEMBERS_LISTED_MAX, RunHistory
from gossamer.node.history.training_record import members_in, training_record
from gossamer.node.home.folder import Home
from gossamer.node.rules.plans import first_plan
from gossamer.node.runs.lineage import training_before
from gossamer.node.runs.past_runs import PastRun
from gossamer.node.runs.stored_run import StoredRun
from gossamer.training.publish.loss_chart import draw_losses
from gossamer.training.publish.model_card import MemberRow


async def draw_picture(home: Home, past: PastRun) -> bytes:
    """Return a PNG file. Raises GossamerError."""
    run, spec = await StoredRun.open(home, past), past.spec
    curve = run.history.plans.whole_held_out(run.curve.summary())
    earlier = await training_before(home, first_plan(spec))
    record = training_record(run.history, curve, None, earlier)
    if spec.one_byte:
        record = replace(record, members=_members_by_tokens(run.history))
    if not record.members:
        raise GossamerError(
            f"{spec.name} has no shared training to show", fix="see how far it is: gossamer status"
        )
    state = "finished" if run.is_finished else f"{percent(*run.whole_progress)}% done"
    facts = [state] * (not spec.is_custom) + [
        pluralize(len(record.members) + record.members_left_out, "member")
    ]
    if (result := run.result) and result.loss_before and result.loss_after and not spec.privacy:
        facts.append(f"held-out loss from {result.loss_before:.4f} to {result.loss_after:.4f}")
    shown = record.without_measurements() if spec.privacy else record
    return draw_losses(shown, f"{spec.name}: {', '.join(facts)}")


def _members_by_tokens(history: RunHistory) -> list[MemberRow]:
    """One-byte mode has no merges from which to take the shares."""
    members = sorted(
        (each for each in members_in(history, None) if each.tokens), key=lambda each: -each.tokens
    )
    total = sum(each.tokens for each in members)
    return [
        MemberRow(label=history.label(e.peer), tokens=e.tokens, merges=0, share=e.tokens / total)
        for e in members[:MEMBERS_LISTED_MAX]
    ]

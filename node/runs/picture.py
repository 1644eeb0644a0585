"""Chooses what a picture of a run shows. It is meant to be posted, so it has no more than the model card."""

from gossamer.common.errors import GossamerError
from gossamer.common.formatting import pluralize
from gossamer.node.history.training_record import training_record
from gossamer.node.home.folder import Home
from gossamer.node.runs.lineage import training_before
from gossamer.node.runs.past_runs import PastRun
from gossamer.node.runs.stored_run import StoredRun
from gossamer.training.publish.loss_chart import draw_losses


async def draw_picture(home: Home, past: PastRun) -> bytes:
    """Return a PNG file. Raises GossamerError."""
    run, spec = await StoredRun.open(home, past), past.spec
    record = training_record(run.history, run.curve.summary(), None, await training_before(home, spec))
    if not record.members:
        raise GossamerError(f"{spec.name} has no merge to show", fix="see how far it is: gossamer status")
    left = spec.share_left * (1 - run.step / spec.train.steps)
    state = "finished" if run.is_finished else f"{1 - left:.0%} done"
    facts = [state] * (not spec.is_custom) + [
        pluralize(len(record.members) + record.members_left_out, "member")
    ]
    shown = record.without_measurements() if spec.privacy else record
    return draw_losses(shown, f"{spec.name}: {', '.join(facts)}")

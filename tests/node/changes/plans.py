"""Specs that follow each other, without a node."""

from msgspec import UNSET
from msgspec.structs import replace

from gossamer.node.changes.deciding import Proposal, next_plan
from gossamer.node.rules.following import first_round
from gossamer.node.rules.plans import RANKS_PER_CHANGE, changes_of, first_plan, rank_of
from gossamer.node.runs.lineage import NO_TRAINING
from gossamer.training.spec.defaults import default_run
from gossamer.training.spec.earlier import EarlierMember
from gossamer.training.spec.follows import Change, FollowsSpec
from gossamer.training.spec.run_spec import canonical_bytes, own_part, run_id

FIRST = default_run("tales")
ANA, BO = "12D3KooW" + "A" * 44, "12D3KooW" + "B" * 44


def following(spec, at_s=0.0):
    """Return the section with which versions 0.8 and 0.9 named the run that a new one replaced."""
    rank = (rank_of(spec) // RANKS_PER_CHANGE + 2) * RANKS_PER_CHANGE - 1 - int(at_s)
    return FollowsSpec(
        first=canonical_bytes(first_plan(spec)), rank=rank, merge="0" * 64, share_left=1.0, seats=()
    )


def after(spec, undoes=None, **credit):
    change = Change(
        plan=run_id(spec).hex(),
        at=0,
        what="",
        step=100,
        merges=5,
        undoes=run_id(undoes).hex() if undoes else UNSET,
    )
    follows = replace(following(spec), changes=(*changes_of(spec), change))
    return replace(spec, follows=follows, earlier=training(**credit))


def changed(spec, undoes=None, **changes):
    """Return the next plan of the same run."""
    proposal = Proposal(replace(own_part(spec), **changes), None, undoes=undoes)
    return next_plan(spec, proposal, first_round(spec), ANA, 0, 1e-3)


def training(ana=0, bo=0):
    return replace(NO_TRAINING, members=(EarlierMember(ANA, "Ana", ana, 1), EarlierMember(BO, "Bo", bo, 1)))

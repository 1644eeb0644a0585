"""Specs that follow each other, without a node."""

from msgspec import UNSET
from msgspec.structs import replace

from gossamer.node.rules.following import first_round, following
from gossamer.node.rules.plans import changes_of
from gossamer.node.runs.lineage import NO_TRAINING
from gossamer.training.spec.defaults import default_run
from gossamer.training.spec.earlier import EarlierMember
from gossamer.training.spec.follows import Change
from gossamer.training.spec.run_spec import run_id

FIRST = default_run("tales")
ANA, BO = "12D3KooW" + "A" * 44, "12D3KooW" + "B" * 44


def after(spec, undoes=None, **credit):
    change = Change(
        plan=run_id(spec).hex(),
        at=0,
        what="",
        step=100,
        merges=5,
        undoes=run_id(undoes).hex() if undoes else UNSET,
    )
    follows = replace(following(spec, first_round(spec), 0), changes=(*changes_of(spec), change))
    return replace(spec, follows=follows, earlier=training(**credit))


def training(ana=0, bo=0):
    return replace(NO_TRAINING, members=(EarlierMember(ANA, "Ana", ana, 1), EarlierMember(BO, "Bo", bo, 1)))

"""Campaign seeds that once failed still pass.

A whole world is expensive. A seed is ``slow`` only if a small test, named beside it, stages the same situation.
"""

import pytest

from gossamer.netsim.plan.registry import load_scenario, with_changes
from gossamer.netsim.run.runner import run_seed

CHANGING = load_scenario("users-swarm-test")
CAMPAIGN = with_changes(CHANGING, {"members.changes_plan": 0})
WITH_FOUNDER = with_changes(CAMPAIGN, {"members.founder_leaves": 0, "members.all_off": 0})


def case(seed, situation, *, staged_in=None, scenario=WITH_FOUNDER, until_s=None):
    marks = pytest.mark.slow if staged_in else ()
    return pytest.param(scenario, seed, until_s, id=situation.replace(" ", "-"), marks=marks)


@pytest.mark.parametrize(
    ("scenario", "seed", "until_s"),
    [
        case(64183, "proposers compete during long evaluations", staged_in="test_checkers"),
        case(65005, "a large model restarts from an old checkpoint"),
        case(65046, "a slow proposer refuses the next turn", staged_in="test_checkers"),
        case(65069, "a member trains on while an earlier offer is merged"),
        case(66022, "volunteers lag behind a voter with a full disk", staged_in="test_checkers"),
        case(66023, "a keeper has a full disk", staged_in="test_stalls"),
        case(140011, "only another branch has merged an offer", staged_in="test_stray_offers"),
        case(140038, "an earlier offer weighs as much as a final one", staged_in="test_progress"),
        case(150022, "a flipped bit destroys a lone member's merge"),
        case(150045, "a member restarts while a merge has no quorum", staged_in="test_unmerged_steps"),
        case(150082, "an owner's residual holds rounding errors"),
        case(159049, "an offer is repeated after a fork", staged_in="test_stray_offers"),
        case(170055, "one shard has kept dropped steps", staged_in="test_rare_situations"),
        case(170057, "a member's only merge is damaged", staged_in="test_rare_situations"),
        case(190028, "a member gives up its head", scenario=CAMPAIGN),
        case(200027, "a branch passes an absent share's part", staged_in="test_shares", scenario=CAMPAIGN),
        case(202084, "the power fails during encoding", staged_in="test_rare_situations", scenario=CAMPAIGN),
        case(202085, "two voters' devices hang", staged_in="test_rare_situations", scenario=CAMPAIGN),
        case(
            410014,
            "the founder is off after a change alone",
            scenario=CHANGING,
            staged_in="test_plan_changes",
        ),
        case(410024, "eight members follow two changes", staged_in="test_plan_changes", scenario=CHANGING),
        case(420065, "a joiner meets a change of plan", scenario=CHANGING, staged_in="test_plan_changes"),
        case(
            420078,
            "an honest round has more than four proposals",
            staged_in="test_backstop",
            scenario=CHANGING,
        ),
        case(430009, "a member with long steps offers too late", scenario=CHANGING, until_s=700),
        case(430019, "the power fails while a checkpoint waits for a merge", scenario=CHANGING),
        case(430094, "a change of plan meets a merge that has stalled", scenario=CHANGING, until_s=1150),
        case(460085, "a round becomes the last after an offer", scenario=CHANGING),
        case(461002, "strangers have a branch at a change", staged_in="test_plan_changes", scenario=CHANGING),
        case(
            461025,
            "a change precedes the adoption of a combination",
            scenario=CHANGING,
            staged_in="test_plan_changes",
        ),
        case(461061, "a compressed branch meets a change", scenario=CHANGING, staged_in="test_plan_changes"),
        case(462020, "a device hangs during a change of plan", scenario=CHANGING),
        case(462027, "strangers reject a branch that another still holds", scenario=CHANGING),
        case(
            462032, "a branch is compressed after a change", scenario=CHANGING, staged_in="test_plan_changes"
        ),
        case(462072, "steps follow an offer that is merged after the checkpoint", scenario=CHANGING),
        case(
            462075,
            "a last merge comes after a change",
            scenario=CHANGING,
            staged_in="test_plan_changes",
        ),
        case(462088, "a member sleeps while it follows", scenario=CHANGING, staged_in="test_plan_changes"),
        case(463088, "late merges are compressed", scenario=CHANGING, staged_in="test_plan_changes"),
        case(463127, "a member returns to genesis and catches up", staged_in="test_rules", scenario=CHANGING),
        case(
            880017,
            "a change of plan meets a separate branch",
            scenario=CHANGING,
            staged_in="test_plan_changes",
        ),
        case(884403, "members with unmerged steps follow a change", scenario=CHANGING),
        case(884406, "a change of plan meets members that are away", scenario=CHANGING),
    ],
)
def test_seed_passes(scenario, seed, until_s):
    assert run_seed(scenario, seed, until_s=until_s, emit=lambda line: None).failures == []


@pytest.mark.slow
@pytest.mark.xfail(raises=AssertionError, reason="see the known faults in docs/STATUS.md")
@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(463159, id="a-member-sleeps-until-the-final-merge"),
        pytest.param(992012, id="a-trainer-dies-just-after-a-restart"),
        pytest.param(992017, id="a-separate-branch-is-combined-after-an-undo"),
    ],
)
def test_seed_with_a_known_loss_passes(seed):
    assert run_seed(CHANGING, seed, emit=lambda line: None).failures == []

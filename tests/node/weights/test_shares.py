"""The run waits for every data set's share, but never without a bound."""

import random

import pytest
from msgspec.structs import replace

from gossamer.gossip.membership.messages import DataClaim
from gossamer.node.progress.readings import Reading
from gossamer.node.weights.pacing.schedule import MemberProgress
from gossamer.node.weights.pacing.shares import CAUTION, KnownShares, SharePace, shares_of
from gossamer.training.spec.defaults import for_strangers
from gossamer.training.spec.run_spec import SpecError, parse_run_spec

STEPS = 200
SPEC = parse_run_spec(f'name = "shares"\ntrain = {{ steps = {STEPS}, batch = 1 }}')


def reading(data, read, speed, sequences=STEPS):
    return Reading(
        data, DataClaim(digest=data.encode(), sequences=sequences, read=int(read), positions=[]), speed
    )


def run(other, spec=SPEC):
    """Return the seconds and the steps of a member that can take one step a second, beside ``other(now_s)``."""
    pace, step, merged = SharePace(spec), 0.0, 0.0
    for now_s in range(20_000):
        readings = [reading("own", step, 1.0), other(now_s)]
        median = MemberProgress(step, STEPS, 1.0)
        pace.advance(median, readings=readings, merged_step=merged, own_step=step, now_s=now_s)
        merged = pace.limit(median).step
        if merged >= STEPS:
            return now_s, step
        step += 1 / (pace.step_period_s(1.0) or 1.0)
    raise AssertionError("the run did not end")


def slower(factor, data="other"):
    return lambda now_s: reading(data, now_s / factor, 1 / factor)


@pytest.mark.parametrize("factor", [1, 2, 5, 9])
def test_fast_member_spreads_its_steps_over_the_slow_ones_time(factor):
    assert run(slower(factor)) == pytest.approx((factor * STEPS, STEPS), rel=0.02)


def test_share_is_finished_although_merges_take_half_of_the_members_time():
    assert run(lambda now_s: reading("other", now_s / 10, 1 / 5))[0] >= 0.99 * 10 * STEPS


@pytest.mark.parametrize(
    ("other", "spec"),
    [
        (slower(5, "own"), SPEC),
        (slower(200), SPEC),
        (slower(5), for_strangers(SPEC)),
        (slower(5), replace(SPEC, train=replace(SPEC.train, slowdown_max=1))),
        (lambda now_s: reading("other", 0, float(now_s > 0.95 * STEPS)), SPEC),
    ],
    ids=["same data", "too slow", "strangers", "turned off", "too late"],
)
def test_run_is_not_slowed(other, spec):
    assert run(other, spec)[0] <= STEPS + 1


def test_member_that_hangs_is_given_up():
    assert run(lambda _: reading("other", 3, 0.2))[0] <= STEPS + SPEC.merge.wait_s_max + 20


@pytest.mark.parametrize("seed", range(10))
def test_no_stream_of_claims_holds_a_public_run(seed):
    rng = random.Random(seed)

    def stranger(now_s):
        return reading(
            str(now_s), rng.uniform(0, min(STEPS, now_s * seed / 20)), 10 ** rng.uniform(-0.6, 0.3)
        )

    seconds, steps = run(stranger, for_strangers(SPEC))
    assert STEPS < seconds <= CAUTION * 4 * STEPS
    assert steps <= 3.5 * STEPS


def test_merges_go_on_after_a_branch_has_passed_the_part_that_is_left_to_an_absent_share():
    pace = SharePace(SPEC, KnownShares(lambda: 0.0))

    def progress_at(step, merged_step, *others):
        median, readings = MemberProgress(step, STEPS, 1.0), [reading("own", step, 1.0), *others]
        pace.advance(median, readings=readings, merged_step=merged_step, own_step=step, now_s=step)
        return pace.limit(median).step

    progress_at(10, 0, reading("other", 5, 0.5))
    assert progress_at(50, 0) < 30
    assert progress_at(60, 60) == 60
    assert progress_at(70, 60) == 65


def test_share_of_a_small_data_set_is_one_epoch():
    readings = [reading("large", 0, 1.0, sequences=10_000), reading("small", 0, 1.0, sequences=20)]
    assert [share.steps_left for share in shares_of(readings, steps=STEPS, batch=1)] == [STEPS, 20]


def test_key_is_refused_where_it_would_do_nothing():
    with pytest.raises(SpecError, match="slowdown_max"):
        parse_run_spec('name = "fixed"\nschedule.preset = "constant"\ntrain.slowdown_max = 3')


@pytest.mark.parametrize(("factor", "is_awaited"), [(12, True), (20, False)])
def test_a_member_that_returns_may_be_somewhat_slower(factor, is_awaited):
    pace = SharePace(SPEC, KnownShares(lambda: 0.0))
    for now_s, others in enumerate([[reading("other", 0, 1 / 8)], [], [reading("other", 1, 1 / factor)]]):
        readings = [reading("own", now_s, 1.0), *others]
        pace.advance(
            MemberProgress(now_s, STEPS, 1.0), readings=readings, merged_step=0, own_step=now_s, now_s=now_s
        )
    assert (pace.slowest == "other") is is_awaited

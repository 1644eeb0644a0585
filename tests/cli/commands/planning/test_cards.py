"""``--cards``: the plan's time for a crowd."""

import math

import pytest

from benchmarks.memory.models import MODELS, continued_pretraining_spec, workload_for
from benchmarks.throughput.table import TEACHING
from gossamer.cli.exit_codes import ExitCode
from gossamer.common.errors import UsageError
from gossamer.node.estimates.cards import crowd_of, parse_cards
from tests.cli.commands.planning.new_models import INPUTS, planned
from tests.cli.commands.planning.new_models import starts as starts


def test_a_crowd_divides_the_epochs_by_speed_and_leaves_the_spec_alone(gossamer):
    job = "--from-scratch", "--share-data", "--epochs", "100"
    spec, crowd = planned(gossamer, *job, "--cards", "2x4090, 10 x RTX 3060")
    same, alone = planned(gossamer, *job, "--cards", "4090")
    fast, slow = crowd["cards"]
    assert (spec, crowd["sized_for"], fast["count"], slow["count"]) == (same, "gpu", 2, 10)
    machines = 2 + 10 * fast["step_s"] / slow["step_s"]
    assert alone["cards_duration_s"] == pytest.approx(spec.train.steps * fast["step_s"], rel=0.01)
    assert alone["cards_duration_s"] / crowd["cards_duration_s"] == pytest.approx(machines, rel=0.05)


def test_fixed_steps_last_until_half_of_the_cards_are_done(gossamer):
    _, facts = planned(gossamer, "--from-scratch", "--steps", "5000", "--cards", "5090,2x3060")
    assert facts["cards_duration_s"] == pytest.approx(5000 * facts["cards"][1]["step_s"], rel=0.02)


def test_the_plan_calls_it_an_estimate(gossamer):
    said = gossamer("train", "new", "run.toml", *INPUTS, "--from-scratch", "--cards", "3x4070").out
    assert "with 3 x RTX 4070; an estimate" in " ".join(said.split())
    for options in (("--epsilon", "8"), ("--one-byte",)):
        refused = gossamer("train", "new", "other.toml", *INPUTS, "--cards", "4090", *options)
        assert (refused.code, "leave out --cards" in refused.err) == (ExitCode.USAGE, True)


def test_a_card_has_the_speed_that_the_manual_states_or_none_if_the_run_does_not_fit():
    job = TEACHING.job
    (card,) = crowd_of(parse_cards("4090", 32), job.spec, job.work)
    assert math.isclose(card.step_s * job.tokens / job.spec.step_tokens, TEACHING.duration_s)
    spec = continued_pretraining_spec(config := MODELS["Llama-3.1-70B"])
    assert crowd_of(parse_cards("4060", 32), spec, workload_for(config, spec))[0].step_s is None


@pytest.mark.parametrize(
    "text", ["4090,", "0x4090", "x4090", "2x1080", "-1x3060", "30x3060,3x4090", "9" * 9000]
)
def test_other_crowds_are_refused(text):
    with pytest.raises(UsageError, match="--cards"):
        parse_cards(text, 32)

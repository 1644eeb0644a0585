"""The step sizes and the rates of pretraining, for models of real sizes."""

import pytest

from gossamer.training.spec.defaults import for_new_run
from gossamer.training.spec.pretraining import Pretraining, is_pretraining
from gossamer.training.spec.run_spec import RECIPE, SpecError, parse_run_spec, spec_as_toml

FULL = f'name = "a"\nrecipe = {RECIPE}\nmodel.kind = "huggingface"\nmodel.context = 2048\n'
SCRATCH = FULL + "model.from_scratch = true\n"
SMOL_360M = Pretraining(parameters=362_000_000, width=960, for_gpus=True)


def test_the_values_in_the_guide():
    sized = Pretraining(parameters=357_870_080, width=1280, for_gpus=True)
    spec = sized.applied_to(parse_run_spec(SCRATCH))
    assert (spec.train.batch, spec.train.accumulate, spec.data.held_out_bytes) == (8, 8, 1 << 20)
    muon = spec.optimizer
    assert (muon.learning_rate, muon.adamw_learning_rate, muon.warmup_steps) == (0.0093, 0.0029, 320)
    assert SMOL_360M.applied_to(parse_run_spec(FULL)).optimizer.learning_rate == 1e-4


@pytest.mark.parametrize("text", [FULL, SCRATCH])
@pytest.mark.parametrize("tokens", [1, 1e6, 1e13])
def test_any_length_gives_a_valid_spec_that_can_be_continued(text, tokens):
    spec = SMOL_360M.sized(SMOL_360M.applied_to(parse_run_spec(text)), tokens)
    assert parse_run_spec(spec_as_toml(spec)) == spec == for_new_run(spec)
    assert is_pretraining(spec)


@pytest.mark.parametrize(
    "text",
    [SCRATCH + "[model.lora]", SCRATCH + "[one_byte]"],
)
def test_random_weights_need_merges_of_all_weights(text):
    with pytest.raises(SpecError, match="from_scratch"):
        parse_run_spec(text)


@pytest.mark.parametrize("text", [FULL, SCRATCH])
@pytest.mark.parametrize(("millions", "for_gpus", "shards"), [(360, True, 4), (360, False, 1), (10, True, 1)])
def test_shards_are_chosen_where_sending_takes_most_of_a_merge(text, millions, for_gpus, shards):
    rules = Pretraining(parameters=millions * 10**6, width=960, for_gpus=for_gpus)
    spec = rules.applied_to(parse_run_spec(text))
    assert spec.model_shards == shards
    assert spec.sends_signs == (shards > 1)
    assert spec.stores_momentum == (shards == 1)

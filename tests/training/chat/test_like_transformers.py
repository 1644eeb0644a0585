"""With any generation config, the generator writes what ``generate`` does."""

import math
import random
from dataclasses import replace

import numpy as np
import pytest
import torch
import transformers

from gossamer.common.errors import GossamerError
from gossamer.training.chat.decoding import Decoder
from gossamer.training.chat.sampler import Sampler, drawn
from gossamer.training.chat.sampling import Sampling
from tests.training.chat.generating import answers
from tests.training.families import FAMILIES
from tests.training.tiny_models import tokenizer

PROMPTS = [[11, 12, 13], [40, 41, 42, 43, 44, 45, 46], [70, 71, 70, 71, 72]]
TOKENIZER = tokenizer()
VOCABULARY = TOKENIZER.get_vocab_size()


@pytest.fixture(scope="module", params=["Llama 3", "Qwen3", "Qwen3.5", "Gemma 4"])
def model(request, tmp_path_factory):
    family, folder = FAMILIES[request.param], tmp_path_factory.mktemp("model")
    family.save(folder)
    model = family.load(folder)
    model.generation_config = transformers.GenerationConfig()
    return model


def generated(model, prompt, settings, **options):
    inputs = torch.tensor([prompt])
    return model.generate(inputs, attention_mask=torch.ones_like(inputs), **settings, **options)


def check_answers(model, settings, **options):
    """Return the answers, which must be those of transformers, alone and in a batch."""
    sampling = Sampling.of(settings, VOCABULARY)
    whole = (generated(model, each, settings, **options)[0, len(each) :].tolist() for each in PROMPTS)
    expected = [[token for token in each if token not in sampling.ends] for each in whole]
    assert answers(Decoder(model), PROMPTS, sampling, TOKENIZER) == expected
    assert answers(Decoder(model), PROMPTS[:1], sampling, TOKENIZER) == expected[:1]
    return expected


def test_greedy_answers_are_equal(model):
    plain = check_answers(model, {"max_new_tokens": 8, "temperature": 0.6})
    settings = {"max_length": 14, "repetition_penalty": 1.5, "suppress_tokens": [plain[0][0]]}
    changed = check_answers(
        model, settings | {"eos_token_id": [plain[1][0], plain[2][3]], "min_new_tokens": 2}
    )
    assert plain[0][0] not in changed[0]
    assert len(changed[1]) >= 2


@pytest.mark.parametrize("model", ["Llama 3"], indirect=True)
def test_a_stop_string_ends_an_answer(model):
    settings = {
        "max_new_tokens": 8,
        "suppress_tokens": [*range(64), *range(90, 512)],
        "repetition_penalty": 3.0,
    }
    stop = TOKENIZER.decode(check_answers(model, settings)[0][2:4])
    wrapped = transformers.PreTrainedTokenizerFast(tokenizer_object=TOKENIZER)
    assert len(check_answers(model, settings | {"stop_strings": stop}, tokenizer=wrapped)[0]) <= 4


def random_settings(rng):
    def tokens(count):
        return rng.sample(range(11, VOCABULARY), count)

    choices = {
        "temperature": rng.uniform(0.3, 1.5),
        "top_k": rng.choice([0, 5, 64]),
        **{key: rng.uniform(0.5, 0.99) for key in ("top_p", "typical_p", "top_h")},
        **{key: rng.uniform(0.001, 0.01) for key in ("min_p", "epsilon_cutoff", "eta_cutoff")},
        **{key: rng.uniform(0.8, 1.5) for key in ("repetition_penalty", "encoder_repetition_penalty")},
        **{key: rng.randint(1, 2) for key in ("no_repeat_ngram_size", "encoder_no_repeat_ngram_size")},
        **{key: tokens(90) for key in ("suppress_tokens", "begin_suppress_tokens")},
        "min_length": rng.randint(4, 7),
        "min_new_tokens": rng.randint(1, 4),
        "bad_words_ids": [tokens(1), [13, *tokens(1)]],
        "sequence_bias": [[tokens(1), 3.0], [[72, *tokens(1)], 2.0]],
        "exponential_decay_length_penalty": [1, 1.2],
        "forced_eos_token_id": 9,
    }
    chosen = {key: value for key, value in choices.items() if rng.random() < 0.4}
    return chosen | {"do_sample": rng.random() < 0.8, "eos_token_id": [9, 10], "max_new_tokens": 4}


def test_processed_logits_are_equal_for_random_settings(model):
    torch.manual_seed(0)
    rng = random.Random(type(model).__name__)
    for settings in (random_settings(rng) for _ in range(8)):
        sampler = Sampler(Decoder(model), Sampling.of(settings, VOCABULARY), seed=0)
        options = {"output_scores": True, "output_logits": True, "return_dict_in_generate": True}
        prompt = rng.choice(PROMPTS)
        theirs = generated(model, prompt, settings, **options)
        for length, (logits, expected) in enumerate(
            zip(theirs.logits, theirs.scores, strict=True), len(prompt)
        ):
            rows = theirs.sequences[:, :length].numpy().repeat(2, 0)
            scores, tokens = sampler.scores(logits.repeat(2, 1), rows, [1, len(prompt)])
            if tokens is not None:
                scores = torch.full((2, logits.shape[1]), -math.inf).scatter(1, tokens, scores)
            torch.testing.assert_close(scores[1:], expected, msg=str(settings))


@pytest.mark.parametrize("model", ["Llama 3"], indirect=True)
def test_tokens_follow_the_settings_and_draws_the_plain_distribution(model):
    plain, rows = torch.tensor([0.1, 0.2, 0.3, 0.4]), 20_000
    sampling = Sampling(temperature=0.5, top_k=2, rules={"suppress_tokens": [3]})
    sampler = Sampler(Decoder(model), sampling, seed=0, targets=drawn)
    chosen = sampler.choose(plain.log().repeat(rows, 1), np.zeros((rows, 1), np.int64), [1] * rows)
    assert set(chosen[:, 0]) == {1, 2}
    assert (chosen[:, 0] == 2).mean() == pytest.approx(9 / 13, abs=0.03)
    assert np.bincount(chosen[:, 1]) / rows == pytest.approx(plain.numpy(), abs=0.01)


@pytest.mark.parametrize("model", ["Llama 3"], indirect=True)
def test_settings_that_transformers_cannot_follow_are_reported(model):
    rules = {"exponential_decay_length_penalty": (0, 10.0)}
    sampler = Sampler(Decoder(model), Sampling(rules=rules, ends=frozenset({1})), seed=0)
    with pytest.raises(GossamerError, match="generation config"):
        sampler.choose(torch.zeros(1, 4), np.zeros((1, 400), np.int64), [1])


def test_invalid_settings_are_replaced_by_the_defaults_of_transformers():
    invalid = {
        "top_k": "many",
        "top_p": 0,
        "repetition_penalty": math.nan,
        "bad_words_ids": [[9]],
        "stop_strings": 1,
    }
    default = Sampling(temperature=1, top_k=50)
    assert Sampling.of(invalid | {"do_sample": True}, vocabulary=9) == default
    assert Sampling.of({"temperature": 0.6}, vocabulary=9) == replace(default, temperature=0)

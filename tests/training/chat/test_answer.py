"""Sampling, streaming and the end of an answer."""

import math
import random

import pytest
import tokenizers
import torch
from tokenizers import decoders, models, normalizers

from gossamer.common.errors import GossamerError
from gossamer.training.chat.answer import HELD_TOKENS_MAX, Answer, TextStream
from gossamer.training.chat.prompts import Prompt
from gossamer.training.chat.sampling import Sampling
from tests.training.tiny_models import VOCABULARY, tokenizer

BYTE_LEVEL = tokenizer()
STOP = VOCABULARY - 1


def byte_fallback():
    """Return a tokenizer like Llama 2's, which marks spaces and spells unknown characters in bytes."""
    pieces = [*(f"<0x{byte:02X}>" for byte in range(256)), "▁", *"abcdefghijklmnopqrstuvwxyz"]
    vocabulary = {piece: number for number, piece in enumerate(pieces)}
    result = tokenizers.Tokenizer(models.BPE(vocabulary, [], byte_fallback=True))
    result.normalizer = normalizers.Sequence([normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")])
    steps = [decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse(), decoders.Strip(" ", 1, 0)]
    result.decoder = decoders.Sequence(steps)
    return result


@pytest.mark.parametrize("coder", [BYTE_LEVEL, byte_fallback()], ids=["byte-level", "byte fallback"])
def test_stream_never_splits_a_character(coder):
    rng = random.Random(0)
    for _ in range(100):
        text = "".join(rng.choices(["file", " line", " ", "\n", "é", "日本", "👩‍🔬", "a"], k=12))
        stream = TextStream(coder)
        assert "".join(map(stream.add, coder.encode(text).ids)) + stream.flush() == text


def test_invalid_bytes_are_not_held_back_forever():
    stream, broken = TextStream(BYTE_LEVEL), BYTE_LEVEL.encode("é").ids[1]
    assert "".join(stream.add(broken) for _ in range(HELD_TOKENS_MAX)) == "\ufffd" * HELD_TOKENS_MAX


class ScriptedDecoder:
    def __init__(self, tokens):
        self._tokens = iter(tokens)

    def next_logits(self, _):
        return torch.eye(VOCABULARY)[next(self._tokens)] * 100


@pytest.mark.parametrize(
    ("max_tokens", "context", "text", "reason"),
    [
        (None, 99, "Aé B", "stop"),
        (2, 99, "A", "length"),
        (3, 99, "A\ufffd", "length"),
        (9, 6, "Aé", "context"),
    ],
)
def test_answer_ends_at_a_stop_token_or_a_limit(max_tokens, context, text, reason):
    decoder = ScriptedDecoder([*BYTE_LEVEL.encode(" Aé B").ids, STOP, 1])
    prompt = Prompt([1, 2], frozenset({STOP}), context, dropped=0)
    answer, pieces = Answer(decoder, BYTE_LEVEL, prompt, Sampling(), max_tokens=max_tokens, seed=0), []
    while answer.finish_reason is None:
        pieces.append(answer.step())
    assert ("".join(pieces), answer.text, answer.finish_reason) == (text, text, reason)


@pytest.mark.parametrize(
    ("sampling", "possible"),
    [
        (Sampling(temperature=1, top_k=0, top_p=1), {0, 1, 2, 3}),
        (Sampling(temperature=1, top_k=3, top_p=1), {1, 2, 3}),
        (Sampling(temperature=1, top_p=0.6), {2, 3}),
        (Sampling(temperature=1e-300), {3}),
        (Sampling(temperature=0), {3}),
        (Sampling(temperature=0, repetition_penalty=2), {2}),
    ],
)
def test_sampling_parameters_restrict_the_choice(sampling, possible):
    logits, generator = torch.tensor([0.1, 0.2, 0.3, 0.4]).log(), torch.Generator().manual_seed(0)
    assert {sampling.choose(logits, [3, 3], generator) for _ in range(200)} == possible


def test_invalid_recommendations_are_replaced_by_defaults():
    config = {"temperature": 0.6, "top_k": "many", "top_p": 0, "repetition_penalty": math.nan}
    assert Sampling.recommended(config) == Sampling(temperature=0.6)


def test_diverged_model_is_reported():
    with pytest.raises(GossamerError, match="not a number"):
        Sampling().choose(torch.tensor([0.0, math.nan]), [0], torch.Generator())

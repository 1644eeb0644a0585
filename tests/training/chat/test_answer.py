"""Sampling, streaming and the end of an answer."""

import math
import random
from unittest.mock import Mock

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


def scripted(logits):
    return Mock(device=torch.device("cpu"), next_logits=Mock(side_effect=logits))


@pytest.mark.parametrize(
    ("max_tokens", "context", "text", "reason"),
    [
        (0, 99, "Aé B", "stop"),
        (2, 99, "A", "length"),
        (3, 99, "A\ufffd", "length"),
        (9, 6, "Aé", "context"),
    ],
)
def test_answer_ends_at_a_stop_token_or_a_limit(max_tokens, context, text, reason):
    decoder = scripted(torch.eye(VOCABULARY)[[*BYTE_LEVEL.encode(" Aé B").ids, STOP, 1], None])
    prompt = Prompt([1, 2], frozenset({STOP}), context, dropped=0)
    answer, pieces = Answer(decoder, BYTE_LEVEL, prompt, Sampling(max_new_tokens=max_tokens), seed=0), []
    while answer.finish_reason is None:
        pieces.append(answer.step())
    assert ("".join(pieces), answer.text, answer.finish_reason) == (text, text, reason)


@pytest.mark.parametrize("temperature", [0, 1])
def test_diverged_model_is_reported(temperature):
    decoder, prompt = scripted([torch.tensor([[0.0, math.nan]])]), Prompt([1], frozenset(), 9, dropped=0)
    with pytest.raises(GossamerError, match="not a number"):
        Answer(decoder, BYTE_LEVEL, prompt, Sampling(temperature=temperature), seed=0).step()

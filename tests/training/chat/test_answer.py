"""Sampling, streaming and the end of an answer."""

import math
from unittest.mock import Mock

import pytest
import tokenizers
import torch
from tokenizers import decoders, models, normalizers

from gossamer.common.errors import GossamerError
from gossamer.training.chat.answer import Answer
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


def scripted(logits):
    return Mock(device=torch.device("cpu"), next_logits=Mock(side_effect=logits))


def written(coder, tokens, max_tokens=0, context=999):
    """Return the answer of a model that writes ``tokens`` and stops, and its pieces."""
    decoder = scripted(torch.nn.functional.one_hot(torch.tensor([*tokens, STOP]))[:, None].float())
    prompt = Prompt([1, 2], frozenset({STOP}), context, dropped=0)
    answer, pieces = Answer(decoder, coder, prompt, Sampling(max_new_tokens=max_tokens), seed=0), []
    while answer.finish_reason is None:
        pieces.append(answer.step())
    return answer, pieces


@pytest.mark.parametrize("coder", [BYTE_LEVEL, byte_fallback()], ids=["byte-level", "byte fallback"])
def test_no_piece_splits_a_character(coder):
    text = "file é日本 👩‍🔬日本a\n  line👩‍🔬 é"
    assert "".join(written(coder, coder.encode(text).ids)[1]) == text


def test_an_invalid_byte_is_shown_with_the_next_character():
    tokens = [BYTE_LEVEL.encode("é").ids[1], *BYTE_LEVEL.encode("A").ids]
    assert written(BYTE_LEVEL, tokens)[1] == ["", "\ufffdA", ""]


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
    answer, pieces = written(BYTE_LEVEL, BYTE_LEVEL.encode(" Aé B").ids, max_tokens, context)
    assert ("".join(pieces), answer.text, answer.finish_reason) == (text, text, reason)


@pytest.mark.parametrize("temperature", [0, 1])
def test_diverged_model_is_reported(temperature):
    decoder, prompt = scripted([torch.tensor([[0.0, math.nan]])]), Prompt([1], frozenset(), 9, dropped=0)
    with pytest.raises(GossamerError, match="not a number"):
        Answer(decoder, BYTE_LEVEL, prompt, Sampling(temperature=temperature), seed=0).step()

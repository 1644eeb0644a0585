"""Lets a model answer a few held-out questions, at a bounded cost.

The prompts are taken from the tokenized data, so the model sees them exactly as it would in training.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from gossamer.training.chat.answer import Answer
from gossamer.training.chat.decoding import Decoder
from gossamer.training.chat.prompts import ChatFormat
from gossamer.training.chat.sampling import Sampling
from gossamer.training.data.documents import ChatMessage
from gossamer.training.data.windows import IGNORE_INDEX
from gossamer.training.tokens.dataset import PackedSequences

QUESTIONS = 3
SEQUENCES_SEARCHED = 64
PROMPT_TOKENS_MAX = 1024
ANSWER_TOKENS_MAX = 48
ANSWER_S_MAX = 5.0
"""An answer is cut off after this long, and no further question is asked once all of their time is used up."""
CUT_OFF = " ..."
_PLACEHOLDER = "PLACEHOLDER"
_MARKUP_CHARS_MIN = 5


class Answered(NamedTuple):
    question: str
    expected: str
    answer: str


def answer_held_out(
    chat_format: ChatFormat,
    decoder: Decoder,
    sequences: Iterable[PackedSequences],
    clock: Callable[[], float],
) -> Iterator[Answered]:
    """Yield greedy answers to the first questions in ``sequences``. Plain text has none. Raises GossamerError."""
    end_s, context = clock() + QUESTIONS * ANSWER_S_MAX, chat_format.context(None)
    decode = chat_format.tokenizer.decode
    for tokens, expected in itertools.islice(
        _questions(sequences, min(context - 1, PROMPT_TOKENS_MAX)), QUESTIONS
    ):
        if clock() >= end_s:
            return
        template = chat_format.prompt([ChatMessage("user", _PLACEHOLDER)], context=context, max_tokens=None)
        answer = Answer(
            decoder,
            chat_format.tokenizer,
            replace(template, tokens=tokens),
            Sampling(temperature=0),
            max_tokens=ANSWER_TOKENS_MAX,
            seed=0,
        )
        cut_off_s = clock() + ANSWER_S_MAX
        while answer.finish_reason is None and clock() < cut_off_s:
            answer.step()
        yield Answered(
            _question_in(*(decode(each, skip_special_tokens=False) for each in (tokens, template.tokens))),
            decode(expected[:ANSWER_TOKENS_MAX]).strip() + CUT_OFF * (len(expected) > ANSWER_TOKENS_MAX),
            answer.text.strip() + CUT_OFF * (answer.finish_reason != "stop"),
        )


def _questions(
    sequences: Iterable[PackedSequences], length_max: int
) -> Iterator[tuple[list[int], list[int]]]:
    """Yield the tokens of each document's first prompt, and those of the answer to it."""
    for packed in itertools.islice(sequences, SEQUENCES_SEARCHED):
        tokens, positions, targets = (array.ravel() for array in packed)
        for start, end in itertools.pairwise([*np.flatnonzero(positions == 0), len(tokens)]):
            first = start + (targets[start:end] != IGNORE_INDEX).argmax()
            if 0 < first - start < length_max:
                answer = itertools.takewhile(lambda token: token != IGNORE_INDEX, targets[first:end].tolist())
                yield tokens[start : first + 1].tolist(), list(answer)


def _question_in(prompt: str, template: str) -> str:
    """Strip as much as ``prompt`` has of the markup that surrounds the placeholder in ``template``."""
    opening, _, closing = template.partition(_PLACEHOLDER)
    endings = (opening[start:] for start in range(len(opening) - _MARKUP_CHARS_MIN + 1))
    if found := next((each for each in endings if each in prompt), None):
        prompt = prompt.partition(found)[2]
    beginnings = (closing[:end] for end in range(len(closing), _MARKUP_CHARS_MIN - 1, -1))
    if found := next((each for each in beginnings if each in prompt), None):
        prompt = prompt.rpartition(found)[0]
    return prompt.strip()

"""Lets a model answer a few held-out questions, or continue held-out texts, at a bounded cost.

The prompts are taken from the tokenized data, and end where those of a chat do.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import numpy as np

from gossamer.training.chat.answer import Answer
from gossamer.training.chat.decoding import Decoder
from gossamer.training.chat.prompts import ChatFormat, Prompt
from gossamer.training.chat.sampling import Sampling
from gossamer.training.data.batches.windows import IGNORE_INDEX
from gossamer.training.data.documents import ChatMessage
from gossamer.training.tokens.dataset import PackedSequences

QUESTIONS = 3
SEQUENCES_SEARCHED = 64
PROMPT_TOKENS_MAX = 1024
BEGINNING_TOKENS = 16
ANSWER_TOKENS_MAX = 48
ANSWER_S_MAX = 5.0
"""An answer is cut off after this long, and no further question is asked once all of their time is used up."""
CUT_OFF = " ..."
_PLACEHOLDER = "PLACEHOLDER"
_MARKUP_CHARS_MIN = 5
_OPENING_TOKENS_MAX = 16
_Pair = tuple[list[int], list[int]]


class Answered(NamedTuple):
    question: str
    expected: str
    answer: str
    is_continuation: bool


def answer_held_out(
    chat_format: ChatFormat,
    decoder: Decoder,
    sequences: Iterable[PackedSequences],
    clock: Callable[[], float],
) -> Iterator[Answered]:
    """Yield greedy answers to the first questions in ``sequences``, or else continuations. Raises GossamerError.

    Continuations are sampled with a fixed seed, because greedy ones repeat themselves.
    """
    end_s, context = clock() + QUESTIONS * ANSWER_S_MAX, chat_format.context(None)
    decode, documents = chat_format.tokenizer.decode, list(_documents(sequences))
    questions = list(_questions(documents, min(context - 1, PROMPT_TOKENS_MAX)))
    for tokens, expected in itertools.islice(questions or _beginnings(documents), QUESTIONS):
        if clock() >= end_s:
            return
        if questions:
            shown, prompt = _question_prompt(chat_format, tokens, expected, context)
            expected = expected[len(prompt.tokens) - len(tokens) :]
        else:
            shown, prompt = decode(tokens).strip(), Prompt(tokens, chat_format.text_ends, context, dropped=0)
        answer = Answer(
            decoder,
            chat_format.tokenizer,
            prompt,
            Sampling(temperature=0) if questions else Sampling(),
            max_tokens=ANSWER_TOKENS_MAX,
            seed=0,
        )
        cut_off_s = clock() + ANSWER_S_MAX
        while answer.finish_reason is None and clock() < cut_off_s:
            answer.step()
        yield Answered(
            shown,
            decode(expected[:ANSWER_TOKENS_MAX]).strip() + CUT_OFF * (len(expected) > ANSWER_TOKENS_MAX),
            answer.text.strip() + CUT_OFF * (answer.finish_reason != "stop"),
            is_continuation=not questions,
        )


def _documents(sequences: Iterable[PackedSequences]) -> Iterator[_Pair]:
    """Yield the tokens and the targets of each document."""
    for packed in itertools.islice(sequences, SEQUENCES_SEARCHED):
        tokens, positions, targets = (array.ravel() for array in packed)
        for start, end in itertools.pairwise([*np.flatnonzero(positions == 0), len(tokens)]):
            yield tokens[start:end].tolist(), targets[start:end].tolist()


def _questions(documents: Iterable[_Pair], length_max: int) -> Iterator[_Pair]:
    """Yield the tokens of each document's first prompt, and those of the answer to it."""
    for tokens, targets in documents:
        first = next((at for at, target in enumerate(targets) if target != IGNORE_INDEX), 0)
        if 0 < first < length_max:
            yield tokens[: first + 1], _trained(targets[first:])


def _beginnings(documents: Iterable[_Pair]) -> Iterator[_Pair]:
    """Yield the first tokens of each plain text, and those that follow."""
    for tokens, targets in documents:
        if len(trained := _trained(targets)) > BEGINNING_TOKENS:
            yield tokens[:BEGINNING_TOKENS], trained[BEGINNING_TOKENS - 1 :]


def _trained(targets: list[int]) -> list[int]:
    return list(itertools.takewhile(lambda token: token != IGNORE_INDEX, targets))


def _question_prompt(
    chat_format: ChatFormat, tokens: list[int], answer: list[int], context: int
) -> tuple[str, Prompt]:
    """A chat's prompt may include the first trained tokens, such as the end of an empty thinking block."""
    template = chat_format.prompt([ChatMessage("user", _PLACEHOLDER)], context=context, max_tokens=None)
    decode = partial(chat_format.tokenizer.decode, skip_special_tokens=False)
    markup = decode(template.tokens)
    longer = (tokens + answer[:count] for count in range(min(_OPENING_TOKENS_MAX, context - len(tokens))))
    asked = next(
        (each for each in longer if decode(each).endswith(markup.partition(_PLACEHOLDER)[2])), tokens
    )
    return _question_in(decode(asked), markup), replace(template, tokens=asked)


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

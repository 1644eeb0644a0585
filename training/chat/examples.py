"""Lets a model answer a few held-out questions, or continue held-out texts, at a bounded cost.

The prompts are taken from the tokenized data, and end where those of a chat do.
"""

import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import numpy as np

from gossamer.training.chat.answer import Answer
from gossamer.training.chat.decoding import Decoder
from gossamer.training.chat.many_answers import prompt_of
from gossamer.training.chat.prompts import ChatError, ChatFormat, Prompt
from gossamer.training.chat.taught_questions import questions_in
from gossamer.training.data.batches.windows import IGNORE_INDEX
from gossamer.training.data.documents import ChatMessage
from gossamer.training.tokens.dataset import PackedSequences

QUESTIONS = 3
SEQUENCES_SEARCHED = 64
PROMPT_TOKENS_MAX = 1024
BEGINNING_TOKENS = 16
ANSWER_TOKENS_MAX = 160
ANSWER_S_MAX = 30.0
"""An answer is cut off after this long, and no further question is asked once all of their time is used up."""
CUT_OFF = " ..."
_PLACEHOLDER = "PLACEHOLDER"
_MARKUP_CHARS_MIN = 5
_OPENING_TOKENS_MAX = 16
_BROKEN = "\N{REPLACEMENT CHARACTER}"
"""What a part of a character is decoded as."""
_Pair = tuple[list[int], list[int]]
_Decode = Callable[[list[int]], str]


class Answered(NamedTuple):
    question: str
    expected: str
    answer: str
    is_continuation: bool


class _Example(NamedTuple):
    shown: str
    prompt: Prompt
    expected: list[int]
    is_continuation: bool


def answer_held_out(
    chat_format: ChatFormat,
    decoder: Decoder,
    sequences: Iterable[PackedSequences],
    clock: Callable[[], float],
    asked: Sequence[str] = (),
) -> Iterator[Answered]:
    """Yield answers to the ``asked`` questions and to the first in ``sequences``. Raises GossamerError.

    Plain texts are continued. Only answers that the data has too are greedy. Other texts have a fixed seed.
    """
    examples = list(_examples(chat_format, list(_documents(sequences)), asked))
    end_s, decode = clock() + len(examples) * ANSWER_S_MAX, chat_format.tokenizer.decode
    for shown, prompt, expected, is_continuation in examples:
        if clock() >= end_s:
            return
        sampling = replace(chat_format.sampling, max_new_tokens=ANSWER_TOKENS_MAX)
        if is_continuation:
            sampling = sampling.varied()
        elif expected:
            sampling = replace(sampling, temperature=0)
        answer = Answer(decoder, chat_format.tokenizer, prompt, sampling, seed=0)
        cut_off_s = clock() + ANSWER_S_MAX
        while answer.finish_reason is None and clock() < cut_off_s:
            answer.step()
        yield Answered(
            shown,
            _trimmed(decode(expected[:ANSWER_TOKENS_MAX])) + CUT_OFF * (len(expected) > ANSWER_TOKENS_MAX),
            _trimmed(answer.text) + CUT_OFF * (answer.finish_reason != "stop"),
            is_continuation,
        )


def _examples(chat_format: ChatFormat, documents: list[_Pair], asked: Sequence[str]) -> Iterator[_Example]:
    """Unless questions are ``asked``, a chat model that learns plain text is asked some that the text contains."""
    context, decode = chat_format.context(None), chat_format.tokenizer.decode
    questions = list(itertools.islice(_questions(documents, min(context - 1, PROMPT_TOKENS_MAX)), QUESTIONS))
    if chat_format.knows_conversations and not (asked or questions):
        found = (each for tokens, _ in documents for each in questions_in(decode(tokens)))
        asked = list(itertools.islice(found, QUESTIONS))
    for text in asked:
        with suppress(ChatError):  # It is too long for the model.
            yield _Example(text, prompt_of(chat_format, text), [], not chat_format.knows_conversations)
    for tokens, expected in questions:
        shown, prompt = _question_prompt(chat_format, tokens, expected, context)
        yield _Example(shown, prompt, expected[len(prompt.tokens) - len(tokens) :], False)
    for tokens, expected in itertools.islice(() if questions else _beginnings(documents, decode), QUESTIONS):
        prompt = Prompt(tokens, chat_format.text_ends, context, 0)
        yield _Example(_trimmed(decode(tokens)), prompt, expected, True)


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


def _beginnings(documents: Iterable[_Pair], decode: _Decode) -> Iterator[_Pair]:
    """Yield the first tokens of each plain text, and those that follow."""
    for tokens, targets in documents:
        if len(trained := _trained(targets)) > BEGINNING_TOKENS:
            cut = _end_of_beginning(tokens[: min(len(trained), 2 * BEGINNING_TOKENS)], decode)
            yield tokens[:cut], trained[cut - 1 :]


def _end_of_beginning(tokens: list[int], decode: _Decode) -> int:
    """Cut after a word. In a script without spaces, cut at least between characters, which may take several tokens."""
    texts = {cut: decode(tokens[:cut]) for cut in range(BEGINNING_TOKENS, len(tokens))}
    whole, cuts = decode(tokens), [cut for cut, text in texts.items() if not text.endswith(_BROKEN)]
    after_words = [cut for cut in cuts if whole[len(texts[cut]) :][:1].isspace()]
    return min(after_words or cuts, default=BEGINNING_TOKENS)


def _trimmed(excerpt: str) -> str:
    return excerpt.strip(_BROKEN).strip()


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

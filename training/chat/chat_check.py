"""Measures whether a model still chats: its loss on the untrained model's answers, and how many of its own end."""

from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor

from gossamer.training.chat.decoding import with_weights, without_adapters
from gossamer.training.chat.lockstep import Lockstep, until
from gossamer.training.chat.prompts import ChatFormat
from gossamer.training.data.batches.windows import IGNORE_INDEX
from gossamer.training.data.documents import ChatMessage
from gossamer.training.models.adapters import lora
from gossamer.training.tokens.dataset import PackedSequences

ANSWER_TOKENS_MAX = 256
AT_ONCE = 25

QUESTIONS = (
    "Name a fruit that grows in cold countries.",
    "Define the word 'harbor' in one sentence.",
    "Fill in the blank: a week has ___ days.",
    "Positive or negative? 'The soup was cold and the waiter was rude.'",
    "Put these in order of size: whale, mouse, horse.",
    "Suggest a name for a small bakery.",
    "Spell the word 'river' backward.",
    "Thank you for your help today!",
    "Yes or no: can penguins fly?",
    "Complete the analogy: a glove is to a hand as a sock is to a",
    "Find the odd one out: red, green, Tuesday, blue.",
    "Turn this into a question: The train leaves at noon.",
    "Say good night to a child.",
    "Two words that rhyme with 'light', please.",
    "Extract the city from this sentence: Mara moved to Lisbon in spring.",
    "Convert three kilometers to meters.",
    "Pick a title for an essay on bees.",
    "Apologize for being ten minutes late.",
    "Guess the animal: it has a trunk and large ears.",
    "Use the word 'fragile' in a sentence.",
    "State the opposite of 'generous'.",
    "Tea or coffee? Choose one, and give a reason.",
    "Finish the proverb: better late than",
    "Expand the abbreviation 'GPS'.",
)
"""Model-written, and of kinds that no replayed question begins with."""


class _Answer(NamedTuple):
    tokens: list[int]
    """Those of the prompt and of the answer, including its end."""
    prompt_length: int
    has_ended: bool


class ChatCheck:
    """``model`` has adapters. Answers are sampled as in a chat, without thinking. The methods raise GossamerError."""

    def __init__(self, chat_format: ChatFormat, model: Any, questions: Sequence[str] = QUESTIONS) -> None:
        think, context = False if chat_format.can_switch_thinking else None, chat_format.context(None)
        self._prompts = [
            chat_format.prompt([ChatMessage("user", each)], context=context, max_tokens=None, think=think)
            for each in questions
        ]
        self._sampling = chat_format.sampling
        self._model = model

    def former_answers(self) -> Iterator[PackedSequences]:
        return map(_as_sequence, self._former)

    def endings(self, weights: Mapping[str, Tensor]) -> list[bool]:
        """Let the model with these trained ``weights`` answer, and return whether each answer ends."""
        is_untrained = lora.change_nothing(weights)
        answers = self._former if is_untrained else self._answers(with_weights(self._model, weights))
        return [each.has_ended for each in answers]

    @cached_property
    def _former(self) -> list[_Answer]:
        return self._answers(without_adapters(self._model))

    def _answers(self, model: Any) -> list[_Answer]:
        answers = []
        for first in range(0, len(self._prompts), AT_ONCE):
            prompts = self._prompts[first : first + AT_ONCE]
            scripts = [until([*each.tokens], each.stop_tokens, ANSWER_TOKENS_MAX) for each in prompts]
            texts = Lockstep(model, scripts, self._sampling, seed=first)
            for _ in texts.passes(prompts[0].context - 1):
                pass
            for prompt, writing in zip(prompts, texts.writings, strict=True):
                end = [] if writing.result is None else [writing.result]
                answers.append(_Answer(writing.tokens + end, len(prompt.tokens), bool(end)))
        return answers


def _as_sequence(answer: _Answer) -> PackedSequences:
    tokens_1T = np.array([answer.tokens], np.int32)
    targets_1T = tokens_1T[:, 1:].astype(np.int64)
    targets_1T[:, : answer.prompt_length - 1] = IGNORE_INDEX
    return PackedSequences(
        tokens_1T[:, :-1], np.arange(targets_1T.shape[1], dtype=np.int32)[None], targets_1T
    )

"""Measures whether a model still chats: its loss on the untrained model's answers, and how its own turn out."""

import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any

import numpy as np
from torch import Tensor

from gossamer.training.chat.decoding import Decoder, with_weights, without_adapters
from gossamer.training.chat.lockstep import Writing
from gossamer.training.chat.many_answers import Outcome, Writer, prompt_of
from gossamer.training.chat.prompts import ChatError, ChatFormat, Prompt
from gossamer.training.chat.sampler import drawn
from gossamer.training.data.batches.windows import IGNORE_INDEX
from gossamer.training.models.adapters import lora
from gossamer.training.tokens.dataset import PackedSequences

ANSWER_TOKENS_MAX, THINKING_TOKENS_MAX = 256, 1000
TAUGHT_QUESTIONS = 16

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


class ChatCheck:
    """``model`` has adapters. Answers are written as in a chat, with the least thinking that the model allows.

    ``is_original`` tells which weights answer without the rounding of the base. The methods raise GossamerError.
    """

    def __init__(
        self,
        chat_format: ChatFormat,
        model: Any,
        questions: Sequence[str] = QUESTIONS,
        taught: Iterable[str] = (),
        is_original: Callable[[Mapping[str, Tensor]], bool] = lambda _: False,
    ) -> None:
        self.questions, self.taught = questions, _distinct_prompts(chat_format, taught)
        """Those in the taught language come last. Their answers are meant to change, so they are not scored."""
        self._prompts = [*(prompt_of(chat_format, each) for each in questions), *self.taught.values()]
        self._model, self._is_original = model, is_original
        sampling = chat_format.sampling.ending_at(self._prompts[0].stop_tokens)
        tokens_max = THINKING_TOKENS_MAX if chat_format.always_thinks else ANSWER_TOKENS_MAX
        self._writer = Writer(chat_format.tokenizer, sampling, tokens_max, drawn)
        self.progress: Callable[[str], None] = lambda _: None

    def former_answers(self) -> Iterator[PackedSequences]:
        """Yield the untrained model's answers. Their targets are drawn from its plain distribution.

        The expected rise of the loss is thus the KL divergence, which sharper logits cannot lower.
        """
        return map(_as_sequence, self._former[: len(self.questions)])

    def answers(self, weights: Mapping[str, Tensor]) -> list[tuple[Outcome, str]]:
        """Let the model with these trained ``weights`` answer, and return how each answer turns out, and its text."""
        if lora.change_nothing(weights):
            answers = self._former
        else:
            answers = self._write(with_weights(self._model, weights, self._is_original(weights)))
        return [(self._writer.outcome(each), self._writer.text(each)) for each in answers]

    def outcomes(self, weights: Mapping[str, Tensor]) -> list[Outcome]:
        return [outcome for outcome, _ in self.answers(weights)]

    @cached_property
    def _former(self) -> list[Writing]:
        return self._write(without_adapters(self._model, self._is_original({})))

    def _write(self, model: Any) -> list[Writing]:
        return self._writer.answers(Decoder(model), self._prompts, self.progress)


def _distinct_prompts(chat_format: ChatFormat, questions: Iterable[str]) -> dict[str, Prompt]:
    prompts: dict[str, Prompt] = {}
    for question in itertools.takewhile(lambda _: len(prompts) < TAUGHT_QUESTIONS, questions):
        with suppress(ChatError):  # It is too long for the model.
            prompts[question] = prompt_of(chat_format, question)
    return prompts


def _as_sequence(answer: Writing) -> PackedSequences:
    tokens_1T = np.array([answer.tokens[: answer.read]], np.int32)
    targets_1T = np.full(tokens_1T.shape, IGNORE_INDEX)
    if count := max(0, answer.read - answer.start + 1):
        targets_1T[0, -count:] = np.ravel(answer.targets[-count:])
    return PackedSequences(tokens_1T, np.arange(answer.read, dtype=np.int32)[None], targets_1T)

"""What the untrained model is made to write: whole chats if it can chat, and otherwise plain texts."""

import random
from dataclasses import replace
from functools import cached_property, partial

from gossamer.training.chat.lockstep import Script, until
from gossamer.training.chat.prompts import ChatFormat, Markup
from gossamer.training.replay.topics import QUESTION_OPENINGS, TEXT_OPENINGS

QUESTION_TOKENS_MAX = 40
TEXT_TOKENS_MAX = 256
TURNS_MAX = 3
THINKING_SHARE = 1 / 3


class Texts:
    def __init__(self, chat_format: ChatFormat) -> None:
        own = chat_format.sampling.ending_at(chat_format.text_ends)
        self.sampling = replace(own, temperature=1.0, top_k=256, filters={"top_p": 0.95})
        self._beginnings = [chat_format.beginning(opening) for opening in TEXT_OPENINGS]
        self._tokenizer = chat_format.tokenizer

    def sample(self, count: int, rng: random.Random) -> list[Script]:
        beginnings = _varied(self._beginnings, count, rng)
        return [until(each, self.sampling, self._tokenizer, TEXT_TOKENS_MAX) for each in beginnings]


class Chats:
    def __init__(self, chat_format: ChatFormat) -> None:
        self._tokenizer = chat_format.tokenizer
        self._plain = chat_format.markup(chat_format.least_thinking)
        self._thinking = chat_format.markup(think=True) if chat_format.can_switch_thinking else None
        self._turns_max = 1 if chat_format.always_thinks else TURNS_MAX
        self.sampling = chat_format.sampling.varied().ending_at(self._plain.ends)

    def sample(self, count: int, rng: random.Random) -> list[Script]:
        """A chat with thinking has one turn, because templates remove the reasoning of earlier ones."""
        thinking = round(THINKING_SHARE * count) if self._thinking else 0
        return [
            self._chat(self._thinking, opening, 1)
            if self._thinking and number < thinking
            else self._chat(self._plain, opening, rng.randint(1, self._turns_max))
            for number, opening in enumerate(_varied(list(QUESTION_OPENINGS), count, rng))
        ]

    def _chat(self, markup: Markup, opening: str, turns: int) -> Script:
        """A model that has learned only answers may never end a question, so a question mark ends it too."""
        given, marks = self._tokens(markup.before_question + opening), self._question_marks
        write = partial(until, sampling=self.sampling, tokenizer=self._tokenizer)
        for _ in range(turns):
            end = yield from write(
                given, tokens_max=QUESTION_TOKENS_MAX, is_complete=lambda each: each[-1] in marks
            )
            end = yield from write(end.rest + self._tokens(markup.before_answer))
            if end.reason == "length":
                break
            given = end.rest + self._tokens(markup.after_answer)
        return end

    @cached_property
    def _question_marks(self) -> frozenset[int]:
        vocabulary = self._tokenizer.get_vocab()
        return frozenset(number for token, number in vocabulary.items() if "?" in token)

    def _tokens(self, text: str) -> list[int]:
        return list(self._tokenizer.encode(text, add_special_tokens=False).ids)


def _varied[T](choices: list[T], count: int, rng: random.Random) -> list[T]:
    """Repeat none before all have been chosen."""
    shuffled = rng.sample(choices, len(choices))
    return [shuffled[number % len(shuffled)] for number in range(count)]

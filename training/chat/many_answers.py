"""Writes whole answers to many questions, in batches."""

import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from gossamer.training.chat.decoding import Decoder
from gossamer.training.chat.lockstep import Lockstep, Script, Writing, until
from gossamer.training.chat.loops import is_looping
from gossamer.training.chat.prompts import ChatFormat, Prompt
from gossamer.training.chat.sampler import Targets
from gossamer.training.chat.sampling import Sampling
from gossamer.training.data.documents import ChatMessage
from gossamer.training.models.templates.traced_text import THINK_END

LOOP_CHECK_TOKENS = 16
"""An answer is checked for a loop after every so many tokens, and is not written on if it has one."""

type Outcome = Literal["ends", "loops", "goes on"]


def prompt_of(chat_format: ChatFormat, question: str) -> Prompt:
    """It asks for the least thinking. A model that knows no conversations continues it. Raises ChatError."""
    messages, context = [ChatMessage("user", question)], chat_format.context(None)
    think, raw = chat_format.least_thinking, not chat_format.knows_conversations
    return chat_format.prompt(messages, context=context, max_tokens=None, think=think, raw=raw)


@dataclass(frozen=True, slots=True)
class Writer:
    tokenizer: Any
    sampling: Sampling
    tokens_max: int
    targets: Targets | None = None

    def answers(
        self, decoder: Decoder, prompts: Sequence[Prompt], progress: Callable[[str], None]
    ) -> list[Writing]:
        """The same prompts always get the same random numbers. Raises GossamerError."""
        answers = list[Writing]()
        length = min(prompts[0].context - 1, max(len(each.tokens) for each in prompts) + self.tokens_max)
        for batch in itertools.batched(prompts, decoder.rows_in_memory(length), strict=False):
            scripts = [self._script(each.tokens) for each in batch]
            texts = Lockstep(decoder, scripts, self.sampling, seed=len(answers), targets=self.targets)
            answers += texts.writings
            for done, _ in enumerate(texts.passes(length), texts.shared):
                ended = len(answers) - sum(not each.end for each in texts.writings)
                progress(f"answered {ended} of {len(prompts)} questions, token {done} of at most {length}")
        return answers

    def outcome(self, answer: Writing) -> Outcome:
        if self._loops(answer.whole[answer.start :]):
            return "loops"
        return "ends" if answer.end and answer.end.reason == "stop" else "goes on"

    def text(self, answer: Writing) -> str:
        """Leave out the reasoning and the special tokens, as a chat program does."""
        tokens, end = answer.whole[answer.start :], self.tokenizer.token_to_id(THINK_END)
        text = self.tokenizer.decode(tokens[tokens.index(end) + 1 :] if end in tokens else tokens)
        return str(text.rpartition(THINK_END)[2].strip())

    def _script(self, given: list[int]) -> Script:
        def loops(tokens: list[int]) -> bool:
            return not (len(tokens) - len(given)) % LOOP_CHECK_TOKENS and self._loops(tokens[len(given) :])

        return until(given, self.sampling, self.tokenizer, self.tokens_max, loops)

    def _loops(self, tokens: list[int]) -> bool:
        return is_looping(self.tokenizer.decode(tokens, skip_special_tokens=False))

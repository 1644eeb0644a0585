"""Generates one answer, a token at a time."""

from typing import Any, Literal

from gossamer.training.chat.decoding import Decoder
from gossamer.training.chat.lockstep import Lockstep, until
from gossamer.training.chat.prompts import Prompt
from gossamer.training.chat.sampling import Sampling


class Answer:
    """An answer in progress, which is a batch of one. Call ``step`` until ``finish_reason`` is set."""

    def __init__(
        self, decoder: Decoder, tokenizer: Any, prompt: Prompt, sampling: Sampling, *, seed: int
    ) -> None:
        self.prompt = prompt
        self.text = ""
        self.token_count = 0
        self.finish_reason: Literal["stop", "length", "context"] | None = None
        """Whether the model ended its turn, reached its limit of tokens or filled the context."""
        self._tokenizer = tokenizer
        sampling = sampling.ending_at(prompt.stop_tokens)
        texts = Lockstep(decoder, [until(prompt.tokens, sampling, tokenizer)], sampling, seed=seed)
        self._writing, self._passes = texts.writings[0], texts.passes(prompt.context - 1)

    def step(self) -> str:
        """Generate a token and return the text that it adds, which may be empty."""
        next(self._passes, None)
        end, tokens = self._writing.end, self._writing.whole[len(self.prompt.tokens) :]
        self.token_count = len(tokens)
        # Some templates leave the space after the role's name to the model.
        text: str = self._tokenizer.decode(tokens, skip_special_tokens=False).lstrip()
        if end or len(self._writing.tokens) == self.prompt.context:
            self.finish_reason = end.reason if end else "context"
            self._passes.close()
        else:
            text = text.rstrip("\N{REPLACEMENT CHARACTER}")  # The next token may complete a character.
        self.text += (added := text[len(self.text) :])
        return added

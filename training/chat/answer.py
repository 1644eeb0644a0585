"""Generates one answer, a token at a time."""

from typing import Any, Literal

import torch

from gossamer.training.chat.decoding import Decoder
from gossamer.training.chat.prompts import Prompt
from gossamer.training.chat.sampling import Sampling

HELD_TOKENS_MAX = 16
"""Text that ends in an incomplete character is held back for at most this many tokens."""


class TextStream:
    """Decodes tokens incrementally, without splitting a character that spans several of them."""

    def __init__(self, tokenizer: Any) -> None:
        self._tokenizer = tokenizer
        self._previous: list[int] = []
        """The tokens last emitted. Whether a token starts with a space can depend on what precedes it."""
        self._held: list[int] = []

    def add(self, token: int) -> str:
        """Return the text that ``token`` completes, which may be empty."""
        self._held.append(token)
        text = self._held_text()
        is_incomplete = not text or text.endswith("\N{REPLACEMENT CHARACTER}")
        return "" if is_incomplete and len(self._held) < HELD_TOKENS_MAX else self.flush()

    def flush(self) -> str:
        """Return the text that is still held back."""
        text = self._held_text()
        self._previous, self._held = self._held, []
        return text

    def _held_text(self) -> str:
        before = self._decode(self._previous)
        text = self._decode(self._previous + self._held)
        # With byte fallback, an incomplete character turns all adjacent byte tokens into replacement characters.
        return text[len(before) :] if text.startswith(before) else self._decode(self._held)

    def _decode(self, tokens: list[int]) -> str:
        text: str = self._tokenizer.decode(tokens, skip_special_tokens=False)
        return text


class Answer:
    """An answer in progress. Call ``step`` until ``finish_reason`` is set."""

    def __init__(
        self,
        decoder: Decoder,
        tokenizer: Any,
        prompt: Prompt,
        sampling: Sampling,
        *,
        max_tokens: int | None,
        seed: int,
    ) -> None:
        self.prompt = prompt
        self.text = ""
        self.token_count = 0
        self.finish_reason: Literal["stop", "length", "context"] | None = None
        """Whether the model ended its turn, reached ``max_tokens`` or filled the context."""
        self._decoder = decoder
        self._stream = TextStream(tokenizer)
        self._sampling = sampling
        self._max_tokens = max_tokens
        self._generator = torch.Generator().manual_seed(seed)
        self._tokens = list(prompt.tokens)

    def step(self) -> str:
        """Generate a token and return the text that it adds, which may be empty."""
        token = self._sampling.choose(self._decoder.next_logits(self._tokens), self._tokens, self._generator)
        text = ""
        if token in self.prompt.stop_tokens:
            self.finish_reason = "stop"
        else:
            self._tokens.append(token)
            self.token_count += 1
            text = self._stream.add(token)
            if self.token_count == self._max_tokens:
                self.finish_reason = "length"
            elif len(self._tokens) == self.prompt.context:
                self.finish_reason = "context"
        if self.finish_reason:
            text += self._stream.flush()
        if not self.text:
            text = text.lstrip()  # Some templates leave the space after the role's name to the model.
        self.text += text
        return text

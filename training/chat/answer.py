"""Generates one answer, a token at a time."""

from typing import Any, Literal

from gossamer.training.chat.decoding import Decoder
from gossamer.training.chat.lockstep import Lockstep, until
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
    """An answer in progress, which is a batch of one. Call ``step`` until ``finish_reason`` is set."""

    def __init__(
        self, decoder: Decoder, tokenizer: Any, prompt: Prompt, sampling: Sampling, *, seed: int
    ) -> None:
        self.prompt = prompt
        self.text = ""
        self.token_count = 0
        self.finish_reason: Literal["stop", "length", "context"] | None = None
        """Whether the model ended its turn, reached its limit of tokens or filled the context."""
        self._stream = TextStream(tokenizer)
        sampling = sampling.ending_at(prompt.stop_tokens)
        texts = Lockstep(decoder, [until(prompt.tokens, sampling, tokenizer)], sampling, seed=seed)
        self._writing, self._passes = texts.writings[0], texts.passes(prompt.context - 1)

    def step(self) -> str:
        """Generate a token and return the text that it adds, which may be empty."""
        next(self._passes, None)
        end, tokens = self._writing.end, self._writing.tokens
        added = end.rest if end else tokens[-1:]
        self.token_count += len(added)
        text = "".join(map(self._stream.add, added))
        if end or len(tokens) == self.prompt.context:
            self.finish_reason = end.reason if end else "context"
            self._passes.close()
            text += self._stream.flush()
        if not self.text:
            text = text.lstrip()  # Some templates leave the space after the role's name to the model.
        self.text += text
        return text

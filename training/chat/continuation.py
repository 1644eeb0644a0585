"""Lets a model continue a text, without a chat template or stop tokens."""

from dataclasses import dataclass, replace
from functools import partial

from gossamer.training.chat.decoding import Decoder
from gossamer.training.chat.lockstep import Lockstep, until
from gossamer.training.chat.prompts import ChatFormat
from gossamer.training.chat.sampling import Sampling


@dataclass(frozen=True, slots=True)
class Continuer:
    decoder: Decoder
    chat_format: ChatFormat | None
    """None for a byte-level model."""
    context: int
    seed: int

    def text_after(self, prompt: str, count: int, temperature: float) -> str:
        """Generate ``count`` bytes, or fewer if the tokens decode to nothing. Raises GossamerError."""
        prompt, chat = prompt or "\n", self.chat_format
        given = chat.beginning(prompt) if chat else [*prompt.encode()]
        own = replace(chat.sampling if chat else Sampling(), temperature=temperature)
        sampling = replace(own, ends=frozenset(), stop_strings=(), max_new_tokens=0, max_length=0)
        decode = partial(chat.tokenizer.decode, skip_special_tokens=False) if chat else None

        def as_bytes(tokens: list[int]) -> bytes:
            return decode(tokens).encode() if decode else bytes(tokens)

        start = len(as_bytes(given))
        script = until(given, sampling, None, count, lambda tokens: len(as_bytes(tokens)) >= start + count)
        texts = Lockstep(self.decoder, [script], sampling, seed=self.seed)
        for _ in texts.passes(len(given) + count, self.context):
            pass
        (text,) = texts.writings
        assert text.end is not None
        return as_bytes(text.tokens + text.end.rest)[start:][:count].decode(errors="replace")

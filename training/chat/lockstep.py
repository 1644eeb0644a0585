"""The one loop that generates text. It writes many texts at once, each by a script of its own.

Every pass feeds one token of each text, which the model has either chosen or been given. The texts thus always have
equal lengths, and need neither padding nor a mask, which some architectures would ignore.
"""

from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossamer.common.errors import GossamerError
from gossamer.training.chat.decoding import Decoder
from gossamer.training.chat.sampler import Sampler, Targets
from gossamer.training.chat.sampling import Sampling


class End(NamedTuple):
    reason: Literal["stop", "length"]
    rest: list[int]
    """The last token of the text, which the model has not read, unless it is an end token."""


type Script = Generator[list[int], int, End]
"""Yields tokens to append, and is sent the token that the model would write after them."""


def until(
    given: list[int],
    sampling: Sampling,
    tokenizer: Any,
    tokens_max: int | None = None,
    is_complete: Callable[[list[int]], bool] = lambda _: False,
) -> Script:
    """Let the model continue ``given``, until ``sampling`` ends the text or it ``is_complete``."""
    limits = {len(given) + each for each in (tokens_max, sampling.tokens_max(len(given))) if each}
    tokens, token = [*given], (yield given)
    while token not in sampling.ends:
        tokens.append(token)
        if is_complete(tokens) or any(_completes(each, tokens, tokenizer) for each in sampling.stop_strings):
            return End("stop", [token])
        if len(tokens) in limits:
            return End("length", [token])
        token = yield [token]
    return End("stop", [])


def _completes(text: str, tokens: list[int], tokenizer: Any) -> bool:
    tail = tokens[-1 - len(text.encode()) :]
    before, after = (tokenizer.decode(each, skip_special_tokens=False) for each in (tail[:-1], tail))
    return bool(after.count(text) > before.count(text))


@dataclass(slots=True, eq=False)
class Writing:
    script: Script
    tokens: list[int] = field(default_factory=list)
    start: int = 0
    """Where the tokens that were last given end."""
    read: int = 0
    """The number of tokens that the model has read."""
    targets: list[NDArray[Any]] = field(default_factory=list)
    """For each of those after the shared beginning, the ``Targets`` of the next one."""
    end: End | None = None

    def __post_init__(self) -> None:
        self.tokens += next(self.script)
        self.start = len(self.tokens)

    @property
    def whole(self) -> list[int]:
        return self.tokens + (self.end.rest if self.end else [])

    def offer(self, token: int) -> None:
        try:
            self.tokens += (added := self.script.send(token))
            self.start = self.start if added == [token] else len(self.tokens)
        except StopIteration as stop:
            self.end = stop.value


class Lockstep:
    def __init__(
        self,
        decoder: Decoder,
        scripts: Sequence[Script],
        sampling: Sampling,
        seed: int,
        targets: Targets | None = None,
    ) -> None:
        self.writings = [Writing(script) for script in scripts]
        self.shared = min(len(each.tokens) for each in self.writings) - 1
        """This many tokens of each text are given, and are read in one pass without any targets."""
        self._decoder = decoder
        self._sampler = Sampler(decoder, sampling, seed, targets)

    def passes(self, length_max: int, window: int | None = None) -> Generator[None]:
        """Take one pass per item, until all texts have ended or the model has read that much of them.

        It sees only the last ``window`` tokens. Raises GossamerError.
        """
        rows, decoder, window = self.writings, self._decoder, min(window or length_max, length_max)
        tokens_BT = np.zeros((len(rows), length_max), np.int64)
        tokens_BT[:, : self.shared] = [each.tokens[: self.shared] for each in rows]
        try:
            for length in range(self.shared + 1, length_max + 1):
                tokens_BT[:, length - 1] = [0 if each.end else each.tokens[length - 1] for each in rows]
                logits_BV = decoder.next_logits(tokens_BT[:, max(0, length - window) : length], window)
                chosen = self._sampler.choose(logits_BV, tokens_BT[:, :length], [each.start for each in rows])
                for each, choice in zip(rows, chosen, strict=True):
                    if not each.end:
                        _advance(each, length, int(choice[0]), choice[1:])
                if not (kept := [row for row, each in enumerate(rows) if not each.end]):
                    return
                if len(kept) < len(rows) and decoder.keep(kept):
                    rows, tokens_BT = [rows[row] for row in kept], tokens_BT[kept]
                yield
        finally:
            decoder.release()


def _advance(writing: Writing, length: int, token: int, targets: NDArray[Any]) -> None:
    if token < 0:
        raise GossamerError(
            "the model's output is not a number",
            why="its training has diverged, or its weights overflow on this device",
            fix=["try an earlier merge: gossamer chat --which best", "or train with a lower learning rate"],
        )
    writing.read = length
    writing.targets.append(targets)
    if len(writing.tokens) == length:
        writing.offer(token)

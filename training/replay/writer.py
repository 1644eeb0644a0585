"""Lets the untrained model write for the pool, between steps, when the memory of their activations is free."""

import random
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from functools import cached_property

import structlog
from torch import Tensor, nn

from gossamer.common.errors import GossamerError
from gossamer.common.out_of_memory import is_out_of_memory
from gossamer.training.chat.decoding import ROWS_MAX, Decoder, with_weights, without_adapters
from gossamer.training.chat.lockstep import Lockstep
from gossamer.training.chat.prompts import ChatFormat
from gossamer.training.models.tuning.tuned_model import TunedModel
from gossamer.training.replay.pool import Pool
from gossamer.training.replay.scripts import Chats, Texts
from gossamer.training.replay.targets import likeliest

TEXTS_ON_CPU, TOKENS_ON_CPU = 64, 1 << 14
"""A CPU writes this many texts at once, or fewer long ones."""
TEXT_TOKENS_MIN, LENGTH_MAX = 56, 1024
"""With the number of texts, the second bounds the key-value cache."""

type Start = Callable[[], Mapping[str, Tensor]]
"""Reads the adapters that are to be kept. Raises GossamerError or OSError."""

log = structlog.get_logger()


class Writer:
    def __init__(
        self,
        tuned: TunedModel,
        pool: Pool,
        per_step: int,
        seed: bytes,
        clock: Callable[[], float],
        start: Start | None = None,
    ) -> None:
        """Sequences have ``per_step`` tokens, so that every step replays one, unless a whole chat is longer."""
        self._start = start
        self._sequence_min = min(per_step, tuned.spec.context)
        self._tuned = tuned
        self._pool = pool
        self._seed = seed
        self._clock = clock
        self._texts = self._texts_max = ROWS_MAX

    def passes(self, seconds_max: float) -> Iterator[None]:
        """Add a batch of texts, one pass per item. If that fails for good, the run goes on with those that it has."""
        while self._texts_max:
            try:
                yield from self._write(seconds_max)
                return
            except (RuntimeError, MemoryError) as error:
                if not is_out_of_memory(error):
                    raise
                self._texts = self._texts_max = self._texts // 2
                log.warning("out of memory: writing fewer texts at once for the replay", texts=self._texts)
            except (GossamerError, OSError) as error:
                self._texts_max = 0
                log.warning("cannot write more texts for the replay", reason=str(error))

    @property
    def _chats(self) -> bool:
        return self._tuned.start_chats if self._start else self._tuned.base_chats

    def _model(self) -> nn.Module:
        model = self._tuned.model
        return with_weights(model, self._start()) if self._start else without_adapters(model)

    @cached_property
    def _scripts(self) -> Chats | Texts:
        tuned = self._tuned
        with closing(ChatFormat(tuned.described, may_continue=True, style=tuned.prompt_style)) as chat_format:
            return Chats(chat_format) if self._chats else Texts(chat_format)

    def _write(self, seconds_max: float) -> Iterator[None]:
        """Texts that are cut off are kept. Their targets are still the model's, and do not teach it to run on."""
        rng = random.Random(b"%b%d" % (self._seed, self._pool.batches))
        wanted = LENGTH_MAX if self._chats else max(TEXT_TOKENS_MIN, self._sequence_min)
        decoder, length = (
            Decoder(self._model()),
            min(wanted, LENGTH_MAX, self._tuned.spec.context),
        )
        on_cpu = min(TEXTS_ON_CPU, TOKENS_ON_CPU // length)
        fitting = on_cpu if decoder.device.type == "cpu" else decoder.rows_in_memory(length)
        self._texts = min(self._texts_max, fitting)
        scripts = self._scripts.sample(self._texts, rng)
        texts = Lockstep(decoder, scripts, self._scripts.sampling, rng.getrandbits(63), likeliest)
        if texts.shared >= length:
            raise GossamerError("the chat template alone fills the run's context")
        seconds, began_s = 0.0, self._clock()
        for _ in texts.passes(length):
            if seconds + 2 * (pass_s := self._clock() - began_s) > seconds_max:
                break
            seconds += pass_s
            yield
            began_s = self._clock()
        self._pool.add(texts.writings, self._sequence_min, seconds + self._clock() - began_s)
        log.info("wrote texts for the replay", tokens=self._pool.tokens, seconds=round(self._pool.seconds))

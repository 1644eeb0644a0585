"""The rank, the trained rows and the step size of runs that teach adapters a language or a field from plain text.

They depend on the model and the data, so they are written into the spec. docs/TEACHING.md gives the reasons.
"""

import math
from dataclasses import dataclass

from msgspec import UNSET
from msgspec.structs import replace

from gossamer.training.spec.defaults import TOKENS_PER_STEP, adapters_of_rank, fine_tuning_outer
from gossamer.training.spec.models import HuggingFaceSpec, LoraSpec
from gossamer.training.spec.pretraining import (
    SHARDED_VALUES_MIN,
    SHARDS,
    with_pretraining_held_out,
    with_step_size,
)
from gossamer.training.spec.recommended import ADAPTERS_RATE
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.token_rows import ROWS_MAX, pack_rows

USUAL_TOKENS = 10**9
"""The default length, unless four epochs are shorter. One RTX 4090 takes five days for it with an 8B model."""

RANKS = (16, 32, 64, 128)
"""From the rank of a fine-tune to that for USUAL_TOKENS. An eighth of the text halves the rank."""
WIDTH_PER_RANK = 16
VALUES_MAX = 1 << 29
"""More trained values would leave a card of 24 GB too little room for a model that has so many."""

ROWS_PER_RANK = 64
"""In an 8B model, the rows then have a fifth as many values as the adapters."""

STEP_TOKENS_MAX = 1 << 15

REPLAY_SHARE, SHORT_STEP_REPLAY_SHARE = 0.1, 0.2
SHORT_STEP_TOKENS = 1024
"""A tenth of so short a step is too little text to keep the model."""

SHARDED_RATE = 3e-4
"""A swarm that sends signs gains from a higher rate, and one machine does as well with it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AdapterPretraining:
    width: int
    values_per_rank: int
    values_per_row: int
    frequent_ids: tuple[int, ...]
    """The tokens whose rows may be trained, the most frequent first."""
    for_gpus: bool
    rank: int | None = None
    """The user's choice."""
    rank_max: int = RANKS[-1]
    """What the founder's memory allows."""
    adapters: LoraSpec | None = None
    """Those that the run starts from, which keep their rank and their rows."""

    @property
    def usual_tokens(self) -> int:
        return USUAL_TOKENS

    def applied_to(self, spec: RunSpec) -> RunSpec:
        """Turn a fine-tune into continued pretraining. Until it is ``sized``, its steps are short enough to time."""
        sized = self.sized(with_pretraining_held_out(spec, for_gpus=self.for_gpus), self.usual_tokens)
        return replace(sized, train=spec.train)

    def sized(self, spec: RunSpec, tokens: float) -> RunSpec:
        """Return ``spec`` with the adapters and the step size for a run of ``tokens``. Its steps stay as they are."""
        lora = self.adapters or self._adapters(self.rank or self._rank_for(tokens))
        outer, rate = fine_tuning_outer(), ADAPTERS_RATE
        if self.for_gpus and self._values(lora) >= SHARDED_VALUES_MIN:
            outer, rate = replace(outer, wire="sign", shards=SHARDS), SHARDED_RATE
        assert isinstance(spec.model, HuggingFaceSpec)
        step_tokens = self._step_tokens(tokens)
        share = SHORT_STEP_REPLAY_SHARE if step_tokens <= SHORT_STEP_TOKENS else REPLAY_SHARE
        spec = replace(
            spec,
            data=replace(spec.data, replay=share),
            model=replace(spec.model, lora=lora),
            optimizer=replace(spec.optimizer, learning_rate=rate),
            outer=outer,
        )
        return with_step_size(spec, step_tokens, tokens)

    def _adapters(self, rank: int) -> LoraSpec:
        rows = self.frequent_ids[: min(ROWS_PER_RANK * rank, ROWS_MAX)]
        return replace(adapters_of_rank(rank), train_rows=pack_rows(rows) if rows else UNSET)

    def _rank_for(self, tokens: float) -> int:
        for_text = _nearest_power_of_two(RANKS[-1] * math.cbrt(tokens / USUAL_TOKENS))
        most = min(for_text, self.width // WIDTH_PER_RANK, self.rank_max)
        allowed = (
            rank for rank in RANKS if rank <= most and self._values(self._adapters(rank)) <= VALUES_MAX
        )
        return max(allowed, default=RANKS[0])

    def _values(self, lora: LoraSpec) -> int:
        return lora.rank * self.values_per_rank + len(lora.row_ids) * self.values_per_row

    def _step_tokens(self, tokens: float) -> int:
        """A run has about as many steps as a step has tokens."""
        return min(_nearest_power_of_two(math.sqrt(tokens)), STEP_TOKENS_MAX)


def with_tuning_steps(spec: RunSpec) -> RunSpec:
    """Turn continued pretraining back into a fine-tune, with the same adapters and rows."""
    spec = with_step_size(spec, min(spec.step_tokens, TOKENS_PER_STEP), tokens=0)
    return replace(spec, data=replace(spec.data, measure_forgetting=UNSET, replay=UNSET))


def _nearest_power_of_two(value: float) -> int:
    return 1 << max(0, round(math.log2(value)))

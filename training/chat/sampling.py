"""A model's generation config, with the meaning that it has in transformers.

It may come from another member, so only the settings below are followed, and only if their values are valid.
"""

import json
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Annotated, Any, Self

import msgspec
from msgspec import Meta

from gossamer.training.models.pretrained import GENERATION_CONFIG, Pretrained

_Share = Annotated[float, Meta(gt=0, le=1)]
_Factor = Annotated[float, Meta(ge=0.1, le=10)]
_Count = Annotated[int, Meta(ge=0, le=1 << 30)]
_Few = Meta(min_length=1, max_length=1 << 12)

FILTERS = dict.fromkeys(("top_p", "min_p", "top_h", "typical_p", "epsilon_cutoff", "eta_cutoff"), _Share)
"""With ``top_k``, these leave out unlikely tokens when sampling."""
USUAL_SAMPLING = {"do_sample": True, "temperature": 0.8, "top_k": 40, "top_p": 0.95, "min_p": 0.05}
"""For a config that does not say whether to sample. Greedy texts often loop, and these are llama.cpp's defaults."""
_INHERITED_KEYS = ("bos_token_id", "eos_token_id", "pad_token_id")


def _rules(vocabulary: int) -> dict[str, Any]:
    token: Any = Annotated[int, Meta(ge=0, lt=vocabulary)]
    phrase: Any = Annotated[list[token], Meta(min_length=1, max_length=64)]
    return {
        "sequence_bias": Annotated[list[tuple[phrase, Annotated[float, Meta(le=1e9)]]], _Few],
        "bad_words_ids": Annotated[list[phrase], _Few],
        "forced_eos_token_id": token | phrase,
        "exponential_decay_length_penalty": tuple[_Count, Annotated[float, Meta(gt=0, le=10)]],
        **dict.fromkeys(("suppress_tokens", "begin_suppress_tokens"), Annotated[list[_Count], _Few]),
        **dict.fromkeys(("repetition_penalty", "encoder_repetition_penalty"), _Factor),
        **dict.fromkeys(("no_repeat_ngram_size", "encoder_no_repeat_ngram_size"), _Count),
        **dict.fromkeys(("min_length", "min_new_tokens"), _Count),
    }


@dataclass(frozen=True, slots=True, kw_only=True)
class Sampling:
    """The names are those of transformers. The defaults choose the likeliest token, and never end."""

    temperature: float = 0.0
    top_k: int = 0
    filters: Mapping[str, float] = field(default_factory=dict)
    rules: Mapping[str, Any] = field(default_factory=dict)
    """The settings that change the logits even without sampling."""
    ends: frozenset[int] = frozenset()
    stop_strings: tuple[str, ...] = ()
    max_new_tokens: int = 0
    max_length: int = 0

    @classmethod
    def of(cls, settings: Mapping[str, Any], vocabulary: int) -> Self:
        def valid(kinds: Mapping[str, Any]) -> dict[str, Any]:
            values = {}
            for key, kind in kinds.items():
                with suppress(msgspec.ValidationError):
                    values[key] = msgspec.convert(settings.get(key), kind)
            return values

        text: Any = Annotated[str, Meta(min_length=1, max_length=256)]
        others: dict[str, Any] = {"temperature": 1.0, "top_k": 50} | valid(
            dict.fromkeys(("top_k", "max_new_tokens", "max_length"), _Count)
            | {"temperature": Annotated[float, Meta(ge=0, le=10)]}
            | {"stop_strings": text | Annotated[tuple[text, ...], Meta(max_length=64)]}
        )
        if isinstance(stop := others.get("stop_strings"), str):
            others["stop_strings"] = (stop,)
        others["temperature"] *= settings.get("do_sample") is True
        ends = frozenset(as_ids(settings.get("eos_token_id")))
        return cls(filters=valid(FILTERS), rules=valid(_rules(vocabulary)), ends=ends, **others)

    def ending_at(self, tokens: Collection[int]) -> Self:
        return replace(self, ends=frozenset(tokens))

    def varied(self) -> Self:
        """Return usual settings in place of greedy ones, whose texts would all be alike."""
        if self.temperature:
            return self
        usual = self.of(USUAL_SAMPLING, vocabulary=1)
        return replace(self, temperature=usual.temperature, top_k=usual.top_k, filters=usual.filters)

    def tokens_max(self, prompt_length: int) -> int | None:
        return self.max_new_tokens or max(0, self.max_length - prompt_length) or None


def generation_settings(pretrained: Pretrained) -> dict[str, Any]:
    """Return the generation config of chats and exports: the base model's, which samples unless it says otherwise."""
    own = _base_settings(pretrained)
    if own.get("do_sample") is not None:
        return own
    return own | {key: usual for key, usual in USUAL_SAMPLING.items() if own.get(key) is None}


def _base_settings(pretrained: Pretrained) -> dict[str, Any]:
    """Without a generation config, transformers takes the token ids from config.json."""
    if GENERATION_CONFIG in pretrained.extra_files:
        return dict(json.loads(pretrained.extra_files[GENERATION_CONFIG]))
    config = json.loads(pretrained.config)
    sections = (config.get("text_config") or {}, config)
    return {key: part[key] for part in sections for key in _INHERITED_KEYS if part.get(key) is not None}


def as_ids(value: object) -> list[int]:
    return [
        item for item in (value if isinstance(value, list) else [value]) if type(item) is int and item >= 0
    ]

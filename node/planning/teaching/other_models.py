"""Estimates whether a current model would read a text in far fewer tokens, without downloading any. No I/O."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from gossamer.node.planning.teaching.scripts import MainScript

FACTOR_MIN = 1.5
"""Texts in one language differ by less than this."""
EXCERPTS = 256
ADDED_TOKENS_MAX = 1000
"""The vocabularies within a family differ by no more than this."""


@dataclass(frozen=True, slots=True)
class Family:
    vocabulary: int
    models: Mapping[float, str]
    """By their billions of parameters."""

    def nearest(self, parameters: int) -> str:
        return self.models[min(self.models, key=lambda size: abs(math.log(size * 1e9 / parameters)))]


FAMILIES = (
    Family(
        262_144,
        {0.27: "google/gemma-3-270m"} | {size: f"google/gemma-3-{size}b-pt" for size in (1, 4, 12, 27)},
    ),
    Family(248_044, {size: f"Qwen/Qwen3.5-{size}B-Base" for size in (0.8, 2, 4, 9)}),
)
LETTERS_PER_TOKEN = {
    "ARABIC": (2.0, 1.6),
    "ARMENIAN": (1.8, 1.4),
    "BENGALI": (4.0, 1.9),
    "CJK": (1.3, 1.4),
    "CYRILLIC": (1.8, 1.6),
    "DEVANAGARI": (2.9, 1.8),
    "ETHIOPIC": (1.1, 0.6),
    "GEORGIAN": (2.4, 1.6),
    "GREEK": (1.7, 1.4),
    "GUJARATI": (2.4, 1.3),
    "GURMUKHI": (1.6, 1.0),
    "HANGUL": (1.4, 1.5),
    "HEBREW": (1.5, 1.2),
    "HIRAGANA": (1.3, 1.2),
    "KANNADA": (2.4, 1.4),
    "KHMER": (2.1, 1.0),
    "LAO": (1.7, 0.9),
    "MALAYALAM": (2.9, 1.7),
    "MYANMAR": (1.2, 0.8),
    "SINHALA": (1.9, 1.1),
    "SYRIAC": (1.0, 0.4),
    "TAMIL": (3.9, 2.0),
    "TELUGU": (2.2, 1.5),
    "THAANA": (1.5, 1.1),
    "THAI": (3.0, 3.9),
    "TIBETAN": (0.7, 0.5),
    "TIFINAGH": (0.8, 0.3),
}
"""For each of FAMILIES, by ``benchmarks.quality.language.tokenizers``. Languages in Latin script differ too much."""


@dataclass(frozen=True, slots=True)
class OtherModel:
    name: str
    factor: float
    """How many times as many tokens the planned model needs."""


def better_models(excerpts: Sequence[str], tokenizer: Any, parameters: int) -> tuple[OtherModel, ...]:
    """Return the best first. They are assumed to need as many tokens as ``tokenizer`` outside the main script."""
    script = MainScript.of(text := "\n".join(excerpts))
    if script is None or script.name not in LETTERS_PER_TOKEN:
        return ()
    total, in_script = map(len, tokenizer.encode_batch_fast([text, script.words], add_special_tokens=False))
    others = [
        OtherModel(family.nearest(parameters), total / (max(0, total - in_script) + script.letters / letters))
        for family, letters in zip(FAMILIES, LETTERS_PER_TOKEN[script.name], strict=True)
        if abs(tokenizer.get_vocab_size() - family.vocabulary) > ADDED_TOKENS_MAX
    ]
    return tuple(
        sorted((each for each in others if each.factor >= FACTOR_MIN), key=lambda each: -each.factor)
    )

"""Compares a sample of the data with the tokenizer and the model, for mistakes that training would not reveal."""

import json
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from gossamer.node.planning.data_files import DataSummary
from gossamer.training.data.documents import DataError, Text
from gossamer.training.data.files.separators import END_MARKERS
from gossamer.training.models.definition.pretrained_config import CONFIG
from gossamer.training.models.pretrained import TOKENIZER_CONFIG, Pretrained
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.pretraining import is_pretraining
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.tokens.lost_text import characters_of, lost_characters

EXCERPTS = 128
"""So many excerpts are tokenized in a fraction of a second."""
LOST_SHARE_MIN = 0.001
"""Rarer characters are usually debris, such as control codes."""
LOST_SHARE_MAX = 0.2
"""A tokenizer that only drops capitals and line breaks loses less."""
CHARACTERS_SHOWN = 5
MARKED_EXCERPTS_MIN = 3
"""Fewer excerpts with an end marker may only mention it."""
SHORT_TEXT_SHARE = 1 / 16
"""Texts that fill less of the context on average are reported. Short stories fill a tenth of 2,048 tokens."""
SHORT_LINE_SHARE = 1 / 2
"""The same for texts without line breaks, which are likely to be the lines of longer ones."""
UNUSED_ROWS_FREE = 128
UNUSED_SHARE_MAX = 0.1
"""Published models round their vocabulary up by less than one of these two."""


@dataclass(frozen=True, slots=True)
class PlanWarning:
    what: str
    fix: str


def text_warnings(spec: RunSpec, pretrained: Pretrained, data: DataSummary | None) -> list[PlanWarning]:
    assert isinstance(spec.model, HuggingFaceSpec)
    tokenizer = pretrained.open_tokenizer()
    is_new = spec.is_from_scratch and not spec.model.parameters
    warnings = list(_vocabulary_warnings(json.loads(pretrained.config), tokenizer)) if is_new else []
    if data is None:
        return warnings
    excerpts = list(data.lengths.excerpts(EXCERPTS))
    ids = [each.ids for each in tokenizer.encode_batch(excerpts, add_special_tokens=False)]
    warnings += _lost_text(excerpts, lost_characters(tokenizer, excerpts, ids))
    if data.is_plain_text:
        warnings += [*_foreign_markers(excerpts, tokenizer), *_escaped_line_breaks(data)]
    if is_pretraining(spec):
        tokens_per_byte = sum(map(len, ids)) / max(1, len("".join(excerpts).encode()))
        warnings += _short_texts(data, tokens_per_byte, spec.model.context)
    return warnings


def _lost_text(excerpts: list[str], losses: list[Counter[str]]) -> Iterator[PlanWarning]:
    original, lost = characters_of("".join(excerpts)), sum(losses, Counter[str]())
    share = lost.total() / max(1, original.total())
    shown = ", ".join(repr(character) for character, _ in lost.most_common(CHARACTERS_SHOWN))
    what = f"the tokenizer loses {share:.1%} of the characters in a sample, such as {shown}"
    fix = "use a tokenizer for this text; a byte-level one needs initial_alphabet=ByteLevel.alphabet() and a decoder"
    if share > LOST_SHARE_MAX:
        raise DataError(
            what, why="the model could not learn this text, although its loss would fall", fix=fix
        )
    if share >= LOST_SHARE_MIN:
        yield PlanWarning(what, fix)


def _foreign_markers(excerpts: list[str], tokenizer: Any) -> Iterator[PlanWarning]:
    for marker in END_MARKERS:
        is_frequent = sum(marker in excerpt for excerpt in excerpts) >= MARKED_EXCERPTS_MIN
        if is_frequent and tokenizer.token_to_id(marker) is None:
            yield PlanWarning(
                f"{marker} is not a token of this tokenizer, so it is learned as text",
                "if it is a separator, put it on lines of its own in a text file, or remove it from records",
            )


def _escaped_line_breaks(data: DataSummary) -> Iterator[PlanWarning]:
    """As in MADLAD-400. Code and formulas have the same two characters, so they are never converted unasked."""
    texts = [
        (each.text.strip(), weight) for each, weight in data.lengths.weighted() if isinstance(each, Text)
    ]
    if 2 * sum(weight for text, weight in texts if "\\n" in text and "\n" not in text) > data.lengths.count:
        yield PlanWarning(
            "most texts have the characters \\n instead of line breaks, and the model would learn to write them",
            r"""convert the records: gzip -dcf FILE | jq -c '.text |= gsub("\\\\n"; "\n")' > fixed.jsonl""",
        )


def _short_texts(data: DataSummary, tokens_per_byte: float, context: int) -> Iterator[PlanWarning]:
    tokens = tokens_per_byte * data.lengths.bytes / data.lengths.count
    are_lines = not any(
        "\n" in each.text.strip() for each, _ in data.lengths.weighted() if isinstance(each, Text)
    )
    if tokens < context * (SHORT_LINE_SHARE if are_lines else SHORT_TEXT_SHARE):
        yield PlanWarning(
            f"the texts are {'single lines' if are_lines else 'short'}, with about {tokens:,.0f} tokens in a context"
            f" of {context:,}, and each is learned by itself",
            "if they belong together, join them in a .txt file or one record per document; otherwise lower --context",
        )


def _vocabulary_warnings(config: dict[str, Any], tokenizer: Any) -> Iterator[PlanWarning]:
    tokens = 1 + max(tokenizer.get_vocab().values())
    rows = config.get("vocab_size") or tokens
    if rows - tokens > max(UNUSED_ROWS_FREE, UNUSED_SHARE_MAX * rows):
        yield PlanWarning(
            f"vocab_size is {rows:,}, but the tokenizer has {tokens:,} tokens, so {1 - tokens / rows:.0%} of the"
            " embeddings are never used",
            f"set vocab_size to {tokens} in {CONFIG}",
        )
    if config.get("eos_token_id") is None:
        yield PlanWarning(
            "the tokenizer has no end token, so the model cannot learn to end a text or an answer",
            f"give it a special token, and name that as eos_token in {TOKENIZER_CONFIG}",
        )

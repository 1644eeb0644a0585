"""Translates a tokenizer.json into the vocabulary of a GGUF file.

llama.cpp does not interpret a tokenizer's pipeline. It has a byte-level BPE tokenizer, whose pre-tokenizer is
chosen by name, a SentencePiece tokenizer, and one for Gemma 4. A pipeline that matches none is rejected, because
the model would see other tokens than it was trained on.
"""

import json
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import gguf
from gguf import TokenType

from gossamer.training.publish.gguf.errors import unsupported

SPACE = "\u2581"
"""SentencePiece's replacement for a space."""

_CONTRACTION = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)"
_BEFORE_WORD = r"[^\r\n\p{L}\p{N}]?"
_UPPER, _LOWER = r"[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]", r"[\p{Ll}\p{Lm}\p{Lo}\p{M}]"
_CASED_WORDS = (f"{_BEFORE_WORD}{_UPPER}*{_LOWER}+", f"{_BEFORE_WORD}{_UPPER}+{_LOWER}*")
_SPACES = (r"\s*[\r\n]+", r"\s+(?!\S)", r"\s+")
_WORDS = (_CONTRACTION, _BEFORE_WORD + r"\p{L}+")
_SYMBOLS, _SYMBOLS_AND_SLASH = r" ?[^\s\p{L}\p{N}]+[\r\n]*", r" ?[^\s\p{L}\p{N}]+[\r\n/]*"
_DIGIT, _THREE_DIGITS = r"\p{N}", r"\p{N}{1,3}"

GPT2_SPLIT = r"'s|'t|'re|'ve|'m|'ll|'d| ?\p{L}+| ?\p{N}+| ?[^\s\p{L}\p{N}]+|\s+(?!\S)|\s+"
LLAMA3_SPLIT = "|".join([*_WORDS, _THREE_DIGITS, _SYMBOLS, *_SPACES])
QWEN2_SPLIT = "|".join([*_WORDS, _DIGIT, _SYMBOLS, *_SPACES])
QWEN35_SPLIT = "|".join(
    [_CONTRACTION, _BEFORE_WORD + r"[\p{L}\p{M}]+", _DIGIT, r" ?[^\s\p{L}\p{M}\p{N}]+[\r\n]*", *_SPACES]
)
TEKKEN_SPLIT = "|".join([*_CASED_WORDS, _DIGIT, _SYMBOLS_AND_SLASH, *_SPACES])
O200K_SPLIT = "|".join(
    [*(f"{word}{_CONTRACTION}?" for word in _CASED_WORDS), _THREE_DIGITS, _SYMBOLS_AND_SLASH, *_SPACES]
)

PRE_TOKENIZERS: Mapping[tuple[tuple[str, ...], bool], str] = {
    ((GPT2_SPLIT,), False): "gpt-2",
    ((_DIGIT, GPT2_SPLIT), False): "smollm",
    ((LLAMA3_SPLIT,), True): "llama-bpe",
    ((LLAMA3_SPLIT,), False): "dbrx",
    ((QWEN2_SPLIT,), False): "qwen2",
    ((QWEN35_SPLIT,), False): "qwen35",
    ((TEKKEN_SPLIT,), True): "tekken",
    ((O200K_SPLIT,), False): "gpt-4o",
}
"""llama.cpp's names, by the regular expressions that split the text and the BPE option ``ignore_merges``."""

_BYTE = re.compile(r"<0x[0-9A-F]{2}>")
_IMPOSSIBLE_MERGE = "<none> <none>"
_REPLACE_SPACE = {"type": "Replace", "pattern": {"String": " "}, "content": SPACE}
_PREPEND_SPACE = {"type": "Prepend", "prepend": SPACE}
_PHI3_UNSTRIPPED = {"<unk>", "<s>", "<|endoftext|>"}
_GEMMA4_MARKUP = re.compile(r'<\|?(channel|tool_call|tool_response|")\|?>')
"""llama.cpp parses these in a model's output, from which it removes control tokens."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Vocabulary:
    tokens: Sequence[str]
    types: Sequence[TokenType]
    kind: Literal["llama", "gpt2", "gemma4"] = "llama"
    """llama.cpp's names for SentencePiece, byte-level BPE, and BPE over characters with byte fallback."""
    pre_tokenizer: str | None = None
    merges: Sequence[str] = ()
    scores: Sequence[float] = ()
    adds_space: bool = False
    """True if a space is inserted at the start of the text and after every special token."""
    strips_spaces: bool = False
    """True if special tokens absorb the whitespace that follows them, as in Phi-3."""

    def describe(self, writer: gguf.GGUFWriter) -> None:
        writer.add_tokenizer_model(self.kind)
        writer.add_tokenizer_pre(self.pre_tokenizer or "default")
        writer.add_token_list(self.tokens)
        writer.add_token_types(self.types)
        writer.add_token_merges(self.merges)
        writer.add_token_scores(self.scores)
        writer.add_add_space_prefix(self.adds_space)


def vocabulary_of(tokenizer: Any, size: int, prompt: str, architecture: str = "") -> Vocabulary:
    """Translate a ``tokenizers.Tokenizer`` for a model with ``size`` embeddings. Raises GgufError.

    ``prompt`` is a typical output of the chat template, or empty if there is none.
    """
    fields = json.loads(tokenizer.to_str())
    model, added = fields["model"], fields["added_tokens"]
    if model["type"] != "BPE" or model["continuing_subword_prefix"] or model["end_of_word_suffix"]:
        raise unsupported("its tokenizer is neither byte-level BPE nor SentencePiece BPE")
    normalizers = _steps(fields["normalizer"], "normalizers")
    splitters = _steps(fields["pre_tokenizer"], "pretokenizers")
    is_byte_level = any(step["type"] == "ByteLevel" for step in splitters)
    tokens, types = _tokens(model, added, size, is_byte_level=is_byte_level)
    strips_spaces = _strips_spaces(added, prompt)
    if is_byte_level:
        return Vocabulary(
            tokens=tokens,
            types=types,
            kind="gpt2",
            pre_tokenizer=_pre_tokenizer(normalizers, splitters, ignore_merges=model["ignore_merges"]),
            merges=[" ".join(pair) for pair in model["merges"]] or [_IMPOSSIBLE_MERGE],  # Must not be empty.
            strips_spaces=strips_spaces,
        )
    starts_with_token = prompt.startswith(tuple(token["content"] for token in added))
    adds_space = _adds_space(normalizers, splitters, starts_with_token=starts_with_token)
    if architecture == "gemma4" and model["byte_fallback"] and not (adds_space or strips_spaces):
        types = [
            TokenType.USER_DEFINED if _GEMMA4_MARKUP.fullmatch(text) else kind
            for text, kind in zip(tokens, types, strict=True)
        ]
        return Vocabulary(
            tokens=tokens, types=types, kind="gemma4", merges=list(map(" ".join, model["merges"]))
        )
    return Vocabulary(
        tokens=tokens,
        types=types,
        adds_space=adds_space,
        scores=_scores(model, added, tokens),
        strips_spaces=strips_spaces,
    )


def _steps(stage: dict[str, Any] | None, key: str) -> list[dict[str, Any]]:
    if stage is None:
        return []
    return [step for part in stage[key] for step in _steps(part, key)] if key in stage else [stage]


def _tokens(
    model: dict[str, Any], added: Sequence[dict[str, Any]], size: int, *, is_byte_level: bool
) -> tuple[list[str], list[TokenType]]:
    """Return the text and type of every id. Models often have more embeddings than tokens."""
    tokens, types = [f"[PAD{number}]" for number in range(size)], [TokenType.UNUSED] * size
    for text, number in model["vocab"].items():
        is_byte = not is_byte_level and _BYTE.fullmatch(text)
        tokens[number], types[number] = text, TokenType.BYTE if is_byte else TokenType.NORMAL
    runs = set() if is_byte_level else _whitespace_runs(model["vocab"])
    for token in added:
        number, text = token["id"], token["content"]
        tokens[number] = text
        if token["special"]:
            types[number] = TokenType.UNKNOWN if text == model["unk_token"] else TokenType.CONTROL
        elif text not in runs:
            types[number] = TokenType.USER_DEFINED
    if len(set(tokens)) != size:
        raise unsupported("its tokenizer has two tokens with the same text")
    return tokens, types


def _whitespace_runs(pieces: Collection[str]) -> set[str]:
    """Return the runs of whitespace that merges produce just as well as added tokens do.

    Gemma has many of them. Ollama would split the longer ones if they were marked as added.
    """
    runs = {piece for piece in pieces if not piece.strip(SPACE)}  # As added tokens, they never match a space.
    for letter in "\n\t":
        containing = {piece for piece in pieces if letter in piece}
        if not any(piece.strip(letter) for piece in containing):
            runs |= containing
    return runs


def _pre_tokenizer(
    normalizers: Sequence[dict[str, Any]], splitters: Sequence[dict[str, Any]], *, ignore_merges: bool
) -> str:
    for step in normalizers:
        if step["type"] != "NFC":  # llama.cpp skips NFC too, but nearly all text is already in that form.
            raise unsupported(f"its tokenizer normalizes text with {step['type']}, which llama.cpp does not")
    name = PRE_TOKENIZERS.get((tuple(_split_patterns(splitters)), ignore_merges))
    if name is None:
        raise unsupported(
            "its tokenizer splits text by rules that gossamer does not know llama.cpp's name for"
        )
    return name


def _split_patterns(splitters: Sequence[dict[str, Any]]) -> Iterator[str]:
    """Yield the regular expression of each step, or the step's type if it does anything but split."""
    for step in splitters:
        match step:
            case {"type": "ByteLevel", "add_prefix_space": False}:
                yield from [GPT2_SPLIT] if step["use_regex"] else []
            case {"type": "Digits", "individual_digits": True}:
                yield _DIGIT
            case {"type": "Split", "behavior": "Isolated", "pattern": {"Regex": pattern}}:
                yield pattern
            case {"type": "Split", "behavior": "Removed", "invert": True, "pattern": {"Regex": pattern}}:
                yield pattern
            case _:
                yield step["type"]


def _adds_space(
    normalizers: list[dict[str, Any]], splitters: list[dict[str, Any]], *, starts_with_token: bool
) -> bool:
    """Return whether a SentencePiece pipeline inserts a leading space. Raises GgufError for other pipelines."""
    match splitters:
        case [] if normalizers == [_PREPEND_SPACE, _REPLACE_SPACE]:
            return True
        case [] | [{"type": "Split", "pattern": {"String": " "}}] if normalizers == [_REPLACE_SPACE]:
            return False
        case [{"type": "Metaspace", "split": False} as step] if (
            not normalizers and step["replacement"] == SPACE
        ):
            # "first" inserts a space only at the very start, and only if no special token stands there.
            scheme = step["prepend_scheme"]
            return bool(scheme == "always" or (scheme == "first" and not starts_with_token))
    raise unsupported("its tokenizer is neither byte-level BPE nor SentencePiece BPE")


def _scores(model: dict[str, Any], added: Sequence[dict[str, Any]], tokens: Sequence[str]) -> list[float]:
    """Return scores under which SentencePiece merges in the order of the BPE merges. Raises GgufError.

    SentencePiece joins any two pieces that form a token, so the merges must list every such pair.
    """
    merges = {(left, right) for left, right in model["merges"]}
    pieces = model["vocab"].keys() - {token["content"] for token in added}
    splits = (
        (piece[:cut], piece[cut:])
        for piece in pieces
        if not _BYTE.fullmatch(piece)
        for cut in range(1, len(piece))
        if piece[:cut] in pieces and piece[cut:] in pieces
    )
    if not model["byte_fallback"] or not merges.issuperset(splits):
        raise unsupported("its tokenizer is not a SentencePiece model with byte fallback")
    ranks: dict[str, int] = {}
    for left, right in model["merges"]:
        ranks.setdefault(left + right, len(ranks))
    return [-float(ranks.get(token, len(ranks))) for token in tokens]


def _strips_spaces(added: Sequence[dict[str, Any]], prompt: str) -> bool:
    """Return whether special tokens absorb whitespace in ``prompt``. Raises GgufError if llama.cpp cannot do that."""
    used = [token for token in added if token["content"] in prompt]
    before_space = [token for token in used if re.search(re.escape(token["content"]) + r"\s", prompt)]
    after_space = [token for token in used if re.search(r"\s" + re.escape(token["content"]), prompt)]
    strips = any(token["rstrip"] for token in before_space)
    is_like_phi3 = {"</s>", *_PHI3_UNSTRIPPED} <= {token["content"] for token in added} and all(
        token["rstrip"] != (token["content"] in _PHI3_UNSTRIPPED) for token in before_space
    )
    if any(token["lstrip"] for token in after_space) or (strips and not is_like_phi3):
        raise unsupported("its special tokens absorb the whitespace around them, which llama.cpp's do not")
    return strips

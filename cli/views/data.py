"""The text output of ``gossamer data show``.

Trained text is marked in the margin as well as by colour, so nothing in the data can imitate the mark.
"""

import unicodedata
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from rich.text import Text

from gossamer.common.formatting import format_bytes, pluralize, rough_duration

if TYPE_CHECKING:
    from gossamer.node.planning.teaching.comparison import Candidate
    from gossamer.training.tokens.preview import DataCounts, Example, ShownSequence

NEWLINE = "\N{DOWNWARDS ARROW WITH CORNER LEFTWARDS}"
LEGEND = f'The model is trained to write the lines marked "train". {NEWLINE} is a line break in the data.'
RECORDS_LISTED = 10

_INVISIBLE = ("Cc", "Cf", "Cs", "Zl", "Zp")
_JOINERS = "\u200c\u200d"


def example_lines(example: Example) -> Iterator[Text]:
    title = f"record {example.record:,}"
    if example.skipped:
        yield Text(f"{title} is skipped: {visible(example.skipped)}", "yellow")
    for number, sequence in enumerate(example.sequences, start=1):
        part = f", sequence {number}" if len(example.sequences) > 1 else ""
        yield from _sequence_lines(title + part, sequence)
    if example.lost_answers:
        yield Text(f"      too long for the context: {pluralize(example.lost_answers, 'answer')}", "yellow")
    if example.ignored:
        yield Text(f"      the chat template omits: {visible(', '.join(example.ignored))}", "yellow")
    yield Text()


def _sequence_lines(title: str, sequence: ShownSequence) -> Iterator[Text]:
    tokens = sum(len(piece.ids) for piece in sequence.pieces)
    trained = sum(len(piece.ids) for piece in sequence.pieces if piece.trained)
    yield Text(f"{title}: {pluralize(tokens, 'token')}, {trained:,} trained", "bold")
    if sequence.truncated_tokens:
        yield Text(
            f"      truncated: the first {pluralize(sequence.truncated_tokens, 'token')} did not fit",
            "yellow",
        )
    for piece in sequence.pieces:
        for line in piece.text.replace("\n", f"{NEWLINE}\n").removesuffix("\n").split("\n"):
            margin, style = ("train", "green") if piece.trained else ("", "dim")
            yield Text(f"{margin:5} | {visible(line)}", style)
    if sequence.more_tokens:
        yield Text(f"      and {pluralize(sequence.more_tokens, 'more token')}")


def count_lines(counts: DataCounts, context: int) -> Iterator[str]:
    if counts.files:
        yield f"records    {counts.records:,} in {pluralize(counts.files, 'file')}"
    yield from (f"{label:10} {text}" for label, text in (counts.corpus.rows() if counts.corpus else ()))
    yield f"tokens     {counts.tokens:,} for training, {counts.held_out_tokens:,} held out"
    if numbers := counts.held_out_records:
        more = ", ... (--json lists all)" if len(numbers) > RECORDS_LISTED else ""
        listed = ", ".join(map(str, numbers[:RECORDS_LISTED]))
        yield f"held out   {pluralize(len(numbers), 'record')}: {listed}{more}"
    share = counts.trained_tokens / max(1, counts.tokens)
    yield f"trained    {pluralize(counts.trained_tokens, 'token')} ({share:.0%})"
    if counts.longest is not None:
        yield f"longest    {pluralize(counts.longest, 'token')}; the context is {context:,}"
        if counts.truncated:
            yield f"truncated  {counts.truncated:,}, by dropping the start of the prompt"
        yield f"split      {counts.split:,}, into several sequences"
    skipped = [f"{reason}: {count:,}" for reason, count in counts.skipped.items()]
    ignored = [f"{field}: {pluralize(count, 'record')}" for field, count in counts.ignored.items()]
    for label, lines in (
        ("skipped", skipped or ["nothing"]),
        ("ignored", ignored or ["no fields"]),
        ("note", counts.notes),
    ):
        for number, line in enumerate(lines):
            yield f"{'' if number else label:10} {visible(line)}"


def comparison_lines(candidates: Sequence[Candidate]) -> Iterator[str]:
    fewest = min(each.tokens for each in candidates if each.tokens)
    header = ["model", "tokens", "", "epochs", "time here", "GPU memory", "RAM"]
    rows = [header, *(_comparison_row(each, fewest) for each in candidates if not each.error)]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        yield "  ".join(map(str.ljust, row, widths, strict=False)).rstrip()
    for each in candidates:
        if each.error:
            yield f"{visible(each.model)} cannot be trained: {visible(each.error)}"
    yield "The figures are estimates for the default plan, with one member."


def _comparison_row(candidate: Candidate, fewest: int) -> list[str]:
    needs = candidate.member_needs_bytes
    assert candidate.tokens
    assert needs
    return [
        visible(candidate.model),
        f"{float(f'{candidate.tokens:.3g}'):,.0f}",
        f"x {candidate.tokens / fewest:.1f}",
        f"{candidate.epochs:.2g}",
        "does not fit" if candidate.duration_s is None else rough_duration(candidate.duration_s),
        *(format_bytes(size) if size else "-" for size in (needs.gpu_memory, needs.ram)),
    ]


def visible(text: str) -> str:
    """Write control characters and other invisible ones as escape sequences."""
    return "".join(
        ascii(char)[1:-1] if unicodedata.category(char) in _INVISIBLE and char not in _JOINERS else char
        for char in text
    )

"""Renders the scores of several models as one table. These functions do no I/O."""

from collections.abc import Callable, Iterator, Sequence

from rich.table import Table
from rich.text import Text

from gossamer.cli.views.model_text import model_text
from gossamer.common.formatting import format_bytes, pluralize
from gossamer.node.result.comparison import DOCUMENTS_MIN
from gossamer.node.result.score_table import ORIGINAL, ScoreRow

_WORDS = {"improved": " better", "worse": " worse"}
_PRECISIONS = {ORIGINAL: "the original precision"}


def score_table(rows: Sequence[ScoreRow]) -> Table:
    first, has_several = rows[0], len(rows) > 1
    columns: list[tuple[str, Callable[[ScoreRow], str]]] = []
    if first.bytes:
        columns += [("bits per byte", _bits), *([("change", _bits_change)] if has_several else [])]
        columns += [("tokens", lambda row: f"{row.tokens:,}")]
    if first.pairs:
        columns += [("pairs right", _accuracy), *([("change", _accuracy_change)] if has_several else [])]
    table = Table(box=None, pad_edge=False, header_style="bold")
    for title in ("model", *(title for title, _ in columns)):
        table.add_column(title, justify="left" if title in ("model", "change") else "right", overflow="fold")
    for row in rows:
        table.add_row(Text(model_text(row.model)), *(cell(row) for _, cell in columns))
        if last := row.last_run:
            table.add_row("  in the last run", *(cell(last) * (title == "change") for title, cell in columns))
    return table


def score_notes(rows: Sequence[ScoreRow]) -> Iterator[str]:
    first = rows[0]
    amounts = [format_bytes(first.bytes)] * bool(first.bytes)
    amounts += [pluralize(first.pairs, "sentence pair")] * bool(first.pairs)
    settings = [
        f"{_PRECISIONS.get(row.precision, row.precision)} with a context of {row.context:,} tokens"
        for row in rows
    ]
    how = settings[0] if len(set(settings)) == 1 else f"{'; '.join(settings)}, in this order"
    yield f"scored   {' and '.join(amounts) or 'nothing'}, in {how}"
    if len(rows) > 1:
        yield "change   against the first row, +/- its 95% confidence interval; fewer bits per byte are better"
    if any(row.bits_per_byte_change is not None and row.bits_per_byte_margin is None for row in rows):
        yield f"note     an interval needs at least {DOCUMENTS_MIN} documents, or a few pages of text"
    if first.left_out:
        yield f"note     left out {pluralize(first.left_out, 'conversation')} that a chat template refuses"
    yield from (note for row in rows for note in _lost_notes(row))


def _lost_notes(row: ScoreRow) -> Iterator[str]:
    loses = f"note     the tokenizer of {model_text(row.model)} loses"
    if row.lost_bytes:
        yield f"{loses} {format_bytes(row.lost_bytes)} of the text, which counts with 8 bits per byte"
    if row.lost_pairs:
        yield f"{loses} letters in which {pluralize(row.lost_pairs, 'pair')} differ, and those count as wrong"


def _bits(row: ScoreRow) -> str:
    return "not finite" if row.bits_per_byte is None else f"{row.bits_per_byte:.4f}"


def _bits_change(row: ScoreRow) -> str:
    if row.bits_per_byte_change is None:
        return ""
    margin = "" if row.bits_per_byte_margin is None else f" +/- {row.bits_per_byte_margin:.4f}"
    return f"{row.bits_per_byte_change:+.4f}{margin}{_WORDS.get(row.verdict or '', '')}"


def _accuracy(row: ScoreRow) -> str:
    assert row.accuracy_interval is not None
    low, high = row.accuracy_interval
    return f"{row.accuracy:.1%} ({100 * low:.1f} to {100 * high:.1f})"


def _accuracy_change(row: ScoreRow) -> str:
    if row.accuracy_change is None or row.accuracy_margin is None:
        return ""
    word = _WORDS.get(row.accuracy_verdict or "", "")
    return f"{100 * row.accuracy_change:+.1f} +/- {100 * row.accuracy_margin:.1f}{word}"

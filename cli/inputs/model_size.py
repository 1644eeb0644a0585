"""The option that sets the size of a new model."""

from __future__ import annotations

from typing import Any

import typer

from gossamer.training.spec.models import SIZE_MAX, SIZE_MIN
from gossamer.training.spec.sizes import parse_size, size_text


def size_option(panel: str | None = None) -> Any:
    return typer.Option(
        "--size",
        metavar="NUMBER",
        parser=_checked_size,
        help="With --from-scratch, keep only the tokenizer of --model, and train a Qwen3 with about this many"
        " parameters, such as 360M or 1.7B.",
        rich_help_panel=panel,
    )


def _checked_size(text: str) -> int:
    size = parse_size(text)
    if size is None or not SIZE_MIN <= size <= SIZE_MAX:
        raise typer.BadParameter(
            f"{text!r} is not a number of parameters from {size_text(SIZE_MIN)} to {size_text(SIZE_MAX)}, such as 360M"
        )
    return size

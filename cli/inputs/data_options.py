"""The options that decide how a new run uses its data: the columns, sharing, the context and the held-out share."""

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import typer

from gossamer.cli.common import parse_path
from gossamer.node.planning.request import DataUsage, Mix
from gossamer.training.data.evaluation import pair_columns
from gossamer.training.data.evaluation.pair_columns import PairColumns
from gossamer.training.data.parsing.columns import COLUMNS_HELP, NO_COLUMNS, Columns
from gossamer.training.spec.sections import (
    HELD_OUT_SHARE_MAX,
)
from gossamer.training.spec.shared_data import SOURCES_MAX


def parse_columns(text: str | Columns) -> Columns:
    try:
        return text if isinstance(text, Columns) else Columns.parse(text.split(","))
    except ValueError as error:
        raise typer.BadParameter(str(error)) from error


ColumnsOption = Annotated[
    Columns | None,
    typer.Option("--columns", metavar="FIELD=COLUMN,...", help=COLUMNS_HELP, parser=parse_columns),
]


def _parse_pair_columns(text: str | PairColumns) -> PairColumns:
    try:
        return text if isinstance(text, PairColumns) else PairColumns.parse(text)
    except ValueError as error:
        raise typer.BadParameter(str(error)) from error


PairColumnsOption = Annotated[
    PairColumns | None,
    typer.Option(
        pair_columns.OPTION,
        metavar="right=COLUMN,wrong=COLUMN",
        help=pair_columns.HELP,
        parser=_parse_pair_columns,
    ),
]


def resolve_columns(given: Columns | None, environ: Mapping[str, str]) -> Columns:
    """Return the column mapping. As for a single node, ``given`` takes precedence over GOSSAMER_COLUMNS."""
    text = environ.get("GOSSAMER_COLUMNS")
    return given or (parse_columns(text) if text else NO_COLUMNS)


SHARE_DATA_HELP = (
    "Let every member download the data of --data, so that they need none of their own. Anyone who can join the run"
    " can then read it."
)


def single_data[T: (str, Path)](given: Sequence[T] | None) -> T | None:
    """Return the only ``--data``. Raises BadParameter if there are more."""
    if given and len(given) > 1:
        raise typer.BadParameter(
            f"--data is given {len(given)} times: name one folder that holds all of it, or start a new run with"
            " --share-data and a weight for each, such as --mix 80,20"
        )
    return given[0] if given else None


def parse_weights(mix: str) -> tuple[float, ...]:
    """Raises BadParameter."""
    try:
        weights = tuple(float(word.strip().removesuffix("%")) for word in re.split("[,:/]", mix))
    except ValueError:
        weights = (math.nan,)
    if not math.isfinite(sum(weights)) or min(weights) < 0:
        raise typer.BadParameter(f"--mix takes weights such as 80,20, not {mix!r}")
    return weights


def mixed_data[T: (str, Path)](given: Sequence[T] | None, mix: str | None) -> tuple[T | None, Mix]:
    """Return the first source and the others. Raises BadParameter."""
    if mix is None:
        return single_data(given), Mix()
    total = sum(weights := parse_weights(mix))
    if not given or len(given) != len(weights) or not 2 <= len(given) <= SOURCES_MAX:
        raise typer.BadParameter(
            f"--mix needs one weight for each of 2 to {SOURCES_MAX} sources: --data A --data B --mix 80,20"
        )
    if not weights[0]:
        raise typer.BadParameter("the first --data defines an epoch, so its weight in --mix cannot be 0")
    return given[0], Mix(
        tuple(map(parse_path, given[1:])), tuple(round(each / total, 9) for each in weights[1:])
    )


def parse_share(text: str) -> float:
    """Convert a share such as ``5%``, ``0.05`` or ``none``. Raises BadParameter."""
    plain = text.strip().lower()
    try:
        share = (
            0.0 if plain == "none" else float(plain.removesuffix("%")) / (100 if plain.endswith("%") else 1)
        )
    except ValueError:
        share = math.nan
    if not 0 <= share <= HELD_OUT_SHARE_MAX:
        raise typer.BadParameter(
            f"{text!r} is not a share of up to {HELD_OUT_SHARE_MAX:.0%}, such as 5%, 0.05 or none"
        )
    return share


@dataclass(frozen=True, slots=True, kw_only=True)
class DataOptions(DataUsage):
    context: Annotated[
        int | None,
        typer.Option(
            "--context",
            metavar="TOKENS",
            min=8,
            max=65536,
            help="Sequence length. For a fine-tune, the default suits the records, the model and the memory.",
        ),
    ] = None
    held_out: Annotated[
        float | None,
        typer.Option(
            "--held-out",
            metavar="SHARE",
            parser=parse_share,
            help="Share of the data to evaluate on instead of training on it, such as 5%, or none. The default is"
            " 10%, up to 32 KiB for a fine-tune. Validation files take its place.",
        ),
    ] = None

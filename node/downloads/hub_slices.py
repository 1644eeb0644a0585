"""Slices of a data set's split, written as in the datasets library: ``train[:10%]`` or ``train[1000:2000]``."""

import json
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

from gossamer.common.disk_space import require_space
from gossamer.common.errors import UsageError

_ROWS = re.compile(r"\[(-?\d{1,15})?:(-?\d{1,15})?\]")
_PERCENT = re.compile(r"\[(?:(-?\d{1,3}(?:\.\d{1,6})?)%|0)?:(?:(-?\d{1,3}(?:\.\d{1,6})?)%)?\]")
ROWS_ESTIMATED_FROM = 1000


class SplitSlice(NamedTuple):
    start: float
    stop: float | None
    is_percent: bool

    @classmethod
    def parse(cls, text: str) -> SplitSlice:
        """Parse the part in brackets. Raises UsageError."""
        match = _PERCENT.fullmatch(text) or _ROWS.fullmatch(text)
        if match is None or (
            match.re is _PERCENT and any(abs(float(end or 0)) > 100 for end in match.groups())
        ):
            raise UsageError(f"{text} is not a slice: write train[:10%], train[50%:60%] or train[:5000]")
        return cls(float(match[1] or 0), float(match[2]) if match[2] else None, match.re is _PERCENT)

    @property
    def needs_total(self) -> bool:
        return self.is_percent or self.stop is None or min(self.start, self.stop) < 0

    def of(self, total: int) -> range:
        """Return the part of ``total`` rows or bytes. Raises UsageError if it is empty."""
        unit = total / 100 if self.is_percent else 1
        if not (
            part := range(total)[
                round(self.start * unit) : None if self.stop is None else round(self.stop * unit)
            ]
        ):
            raise UsageError("this slice of the data set is empty: name a larger one, such as train[:10%]")
        return part


def _as_text(value: object) -> str:
    """Images and sounds are never trained on, so only their presence is kept."""
    return "bytes" if isinstance(value, bytes) else str(value)


def write_rows(rows: Iterable[Mapping[str, object]], count: int, path: Path) -> None:
    """Write up to ``count`` rows as JSON Lines. Raises DiskFull as soon as it is clear that they will not fit."""
    from gossamer.training.data.parsing.structured_files import without_nulls
    from gossamer.training.data.read_report import ReadProgress

    path.parent.mkdir(parents=True)
    progress = ReadProgress("downloading the slice")
    with path.open("wb") as file:
        for number, row in enumerate(rows, start=1):
            line = json.dumps(without_nulls(row), ensure_ascii=False, default=_as_text)
            progress.add(file.write(f"{line}\n".encode()))
            if number == ROWS_ESTIMATED_FROM:
                require_space(
                    path,
                    file.tell() * count // number,
                    "this slice of the data set",
                    why="its records are downloaded before training starts",
                    fix=["name a smaller slice", "or set HF_HOME to a folder on another disk"],
                )

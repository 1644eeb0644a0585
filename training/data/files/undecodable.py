"""The policy for files that do not decode, as for unusable records: a few are named and left out, and many refused."""

import os
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from gossamer.common.system import shell
from gossamer.common.user_text import UndecodableText
from gossamer.training.data.documents import DataError
from gossamer.training.data.files.encodings import is_compressed
from gossamer.training.data.read_report import ReadReport, SkipReason, printable_name

UNDECODABLE_SHARE = 10
"""Data is refused if more than one in this many bytes is in such files."""

_CONVERT_IF_NEEDED = (
    'iconv -f UTF-8 -t UTF-16 "$0" > /dev/null 2>&1'
    ' || { iconv -f WINDOWS-1252 -t UTF-8 "$0" > "$0.utf8" && mv "$0.utf8" "$0"; }'
)


class UndecodableData(DataError):
    """Too much of the data is in files that do not decode."""


@dataclass(slots=True)
class UndecodableFiles:
    sizes: dict[Path, int] = field(default_factory=dict)
    _first: tuple[Path, UndecodableText] | None = None

    def add(self, path: Path, name: str, size: int, error: UndecodableText, report: ReadReport) -> None:
        report.skip(SkipReason.UNDECODABLE, f"{name}: {error}")
        self.sizes[path] = size
        self._first = self._first or (path, error)

    def check(self, decoded_bytes: int) -> None:
        """Raise UndecodableData if these files are large next to those that did decode."""
        if self._first is None or (UNDECODABLE_SHARE - 1) * sum(self.sizes.values()) <= decoded_bytes:
            return
        path, error = self._first
        raise UndecodableData(
            f"cannot read {printable_name(path)}: {error}"
            + (f" (one of {len(self.sizes):,} such files)" if len(self.sizes) > 1 else ""),
            why="text must be UTF-8, or UTF-16 with a byte-order mark, because a guessed encoding can garble it",
            fix=list(self._advice(path, error)),
        )

    def _advice(self, path: Path, error: UndecodableText) -> Iterator[str]:
        if is_compressed(path):
            yield f"decompress it, and then {error.fix(path.with_suffix(''))}"
            return
        yield error.fix(path)
        if len(self.sizes) == 1:
            yield "if it is UTF-8 with a few damaged bytes, drop those with -c -f UTF-8 instead"
        elif path.suffix:
            folder = os.path.commonpath(list(self.sizes))
            files = f"find {shell.quote(folder)} -type f -name {shell.quote('*' + path.suffix)}"
            yield f"or all such files at once: {files} -exec sh -c '{_CONVERT_IF_NEEDED}' {{}} \\;"

"""Downloads a large file in a way that survives outages and restarts. Everything here blocks."""

import contextlib
import hashlib
from collections.abc import Callable, Generator
from dataclasses import dataclass
from pathlib import Path
from time import sleep

import structlog

from gossamer.common.errors import GossamerError

RETRY_PAUSES_S = (1, 2, 4, 8, 15, 30, 60, 60, 60, 60)
"""The pauses between attempts that receive nothing. They outlast the restart of a router."""

log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class ResumableFile:
    target: Path
    size: int
    sha256: str

    @property
    def partial(self) -> Path:
        return self.target.with_name(f"{self.target.name}.partial")

    def missing_bytes(self) -> int:
        for file in (self.target, self.partial):
            with contextlib.suppress(FileNotFoundError):
                return max(0, self.size - file.stat().st_size)
        return self.size

    def download(
        self, chunks_from: Callable[[int], Generator[bytes]], may_pass: Callable[[Exception], bool]
    ) -> None:
        """Complete the file with the bytes from an offset on. Errors that ``may_pass`` are retried for a while.

        The caller must keep other processes from downloading the same file.
        """
        pauses_s = iter(RETRY_PAUSES_S)
        while missing := self.missing_bytes():
            try:
                self._append(chunks_from(self.size - missing))
            except Exception as error:
                if self.missing_bytes() < missing:
                    pauses_s = iter(RETRY_PAUSES_S)
                if not may_pass(error) or (pause_s := next(pauses_s, None)) is None:
                    raise
                log.info("the download was interrupted, and will continue", reason=str(error)[:200])
                sleep(pause_s)
        if not self.target.exists():
            self._verify()
            self.partial.replace(self.target)

    def _append(self, chunks: Generator[bytes]) -> None:
        with contextlib.closing(chunks), self.partial.open("ab") as file:
            for chunk in chunks:
                file.write(chunk)
                file.flush()  # Progress is measured by the size of the file.

    def _verify(self) -> None:
        with self.partial.open("rb") as file:
            digest = hashlib.file_digest(file, "sha256").hexdigest()
        if digest != self.sha256:
            self.partial.unlink()
            raise GossamerError(
                f"a download to {self.target.parent} is damaged, and was deleted",
                why="its hash differs from the published one",
                fix="repeat the command",
            )

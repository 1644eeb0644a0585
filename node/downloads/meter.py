"""Counts downloads from the Hugging Face hub towards a home's traffic limits.

The command, the planner and the trainers all download, in processes of their own. Each leaves a *receipt* in the home:
an empty file whose name has the day and the size. The node adds the receipts to its count, and deletes them.
"""

import contextlib
import os
import re
import time
import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import msgspec

from gossamer.node.downloads.progress import folder_bytes
from gossamer.node.home.config import ConfigError
from gossamer.node.home.config_file import load_config
from gossamer.node.home.folder import DAY_TRAFFIC_FILE, EARLIER_TRAFFIC_FILE, Home
from gossamer.node.home.traffic_count import DAY_S, DayTraffic, TrafficCount, spent_problem

VARIABLE = "_GOSSAMER_HUB_METER"
"""Passes the meter to child processes. Without the underscore, it would be taken for a setting."""
FOLDER = "hub_receipts"
_RECEIPT = re.compile(r"(\d{1,9})-(\d{1,18})-\w+", re.ASCII)


@dataclass(frozen=True, slots=True)
class HubMeter:
    config_file: Path
    state_folder: Path

    @classmethod
    def of(cls, home: Home) -> HubMeter:
        return cls(home.config_file.absolute(), home.state_folder.absolute())

    @classmethod
    def current(cls) -> HubMeter | None:
        """Return None in a command that starts no node."""
        paths = os.environ.get(VARIABLE)
        return cls(*map(Path, paths.split("\n"))) if paths and paths.count("\n") == 1 else None

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        """Count the downloads of this process, and of those that it starts, during the block."""
        os.environ[VARIABLE] = f"{self.config_file}\n{self.state_folder}"
        try:
            yield
        finally:
            os.environ.pop(VARIABLE, None)

    def record(self, size: int) -> None:
        folder = self.state_folder / FOLDER
        with contextlib.suppress(OSError):  # The node reports a full disk.
            folder.mkdir(exist_ok=True)
            (folder / f"{int(_now_s() // DAY_S)}-{size}-{uuid.uuid4().hex}").touch()

    def collect(self) -> list[DayTraffic]:
        """Return the downloads that have not been counted, and delete their receipts."""
        collected = []
        for file, download in self._receipts():
            with contextlib.suppress(OSError):
                file.unlink()
                collected.append(download)
        return collected

    def problem(self) -> str:
        """Return why the limits allow no more downloads, or an empty string."""
        try:
            config = load_config(self.config_file, os.environ).config
        except ConfigError:  # The node reports it.
            return ""
        count = TrafficCount(
            self._read(DAY_TRAFFIC_FILE, DayTraffic), self._read(EARLIER_TRAFFIC_FILE, list[DayTraffic]) or ()
        )
        count.add(0, 0, _now_s())
        for _, download in self._receipts():
            count.add_dated(download)
        return spent_problem(
            each for each in count.allowances(config, _now_s()) if each.limit.counts_received
        )

    def _receipts(self) -> Iterator[tuple[Path, DayTraffic]]:
        with contextlib.suppress(OSError):
            for file in [*(self.state_folder / FOLDER).iterdir()]:
                if match := _RECEIPT.fullmatch(file.name):
                    yield file, DayTraffic(int(match[1]), bytes_received=int(match[2]))

    def _read[T](self, name: str, kind: type[T]) -> T | None:
        try:
            return msgspec.json.decode((self.state_folder / name).read_bytes(), type=kind)
        except OSError, ValueError, msgspec.MsgspecError:
            return None


def count_download(size: int) -> None:
    if size > 0 and (meter := HubMeter.current()):
        meter.record(size)


@contextlib.contextmanager
def counting_growth(folder: Path) -> Iterator[None]:
    """Count what a library downloads into ``folder`` during the block, even if it fails."""
    before = folder_bytes(folder)
    try:
        yield
    finally:
        count_download(folder_bytes(folder) - before)


def _now_s() -> float:
    return time.time()  # noqa: TID251 - limits follow the calendar, and a trainer has no runtime to ask

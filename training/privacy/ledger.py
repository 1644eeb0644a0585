"""The durable account of all private steps that a home has taken, in any run.

The ledger is apart from the runs' folders and checkpoints, and its counts only grow. Neither a crash, a rollback nor
the removal of a run refunds a step. A damaged file stops private training.

A data set is recognized by the hashes of its records. Earlier steps count against it if their data set has any record
in common with it, so that moving, renaming or extending the files does not renew the budget.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

import msgspec
import numpy as np
from blake3 import blake3
from msgspec import Meta
from numpy.typing import NDArray

from gossamer.common.errors import GossamerError
from gossamer.common.system import files
from gossamer.common.system.access import create_private_folder
from gossamer.training.privacy.spent import PrivacySpent

Keys = NDArray[np.uint64]
"""The hashes of a data set's training records, sorted."""


class LedgerError(GossamerError):
    """The ledger cannot be read or written, so no private step may be taken."""


class Charge(msgspec.Struct, frozen=True, kw_only=True):
    """Steps on one data set, with one noise and one sampling rate."""

    records: Annotated[str, Meta(pattern=r"^[0-9a-f]{32}\Z")]
    noise: Annotated[float, Meta(gt=0)]
    rate: Annotated[float, Meta(gt=0, le=1)]
    steps: Annotated[int, Meta(ge=0)]


class RunAccount(msgspec.Struct, frozen=True, kw_only=True):
    charges: tuple[Charge, ...]
    spent: PrivacySpent


class Ledger:
    """All methods raise LedgerError."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def account(self, run: bytes) -> RunAccount | None:
        file = self._file_of(run)
        return self._read(file) if file.exists() else None

    def spent(self, run: bytes) -> PrivacySpent | None:
        return account.spent if (account := self.account(run)) else None

    def accounts_with(self, keys: Keys) -> Iterator[tuple[bytes, RunAccount]]:
        """Yield the runs that have trained on any of these records, each with only the charges that concern them."""
        with _explained(self._folder):
            names = sorted(os.listdir(self._folder)) if self._folder.exists() else []
        for file in (self._folder / name for name in names if name.endswith(".json")):
            account = self._read(file)
            related = {
                name for name in {each.records for each in account.charges} if self._overlaps(name, keys)
            }
            if charges := tuple(each for each in account.charges if each.records in related):
                with _explained(file):
                    run = bytes.fromhex(file.stem.removeprefix("run-"))
                yield run, msgspec.structs.replace(account, charges=charges)

    def register(self, keys: Keys) -> str:
        """Store the hashes of a data set, and return its name for a ``Charge``."""
        data = keys.astype("<u8").tobytes()
        name = _name_of(data)
        if not (file := self._folder / f"{name}.records").exists():
            self._write(file, data)
        return name

    def store(self, run: bytes, account: RunAccount) -> None:
        """Return once ``account`` would survive a power cut."""
        self._write(self._file_of(run), msgspec.json.encode(account))

    def _file_of(self, run: bytes) -> Path:
        return self._folder / f"run-{run.hex()}.json"

    def _read(self, file: Path) -> RunAccount:
        with _explained(file):
            return msgspec.json.decode(file.read_bytes(), type=RunAccount)

    def _overlaps(self, name: str, keys: Keys) -> bool:
        with _explained(file := self._folder / f"{name}.records"):
            if _name_of(data := file.read_bytes()) != name:
                raise ValueError("its hash does not match")
        return bool(np.isin(keys, np.frombuffer(data, "<u8")).any())

    def _write(self, file: Path, data: bytes) -> None:
        unfinished = file.with_suffix(".unfinished")
        with _explained(file):
            create_private_folder(self._folder)
            with unfinished.open("wb") as out:
                out.write(data)
                out.flush()
                files.sync(out.fileno())
            files.replace(unfinished, file, durable=True)


def _name_of(data: bytes) -> str:
    return blake3(data).hexdigest(16)


@contextlib.contextmanager
def _explained(path: Path) -> Iterator[None]:
    try:
        yield
    except (OSError, ValueError, msgspec.MsgspecError) as error:
        raise LedgerError(
            f"cannot use {path}: {getattr(error, 'strerror', None) or error}",
            why="it records the privacy budget that this node's data has spent, and no step is taken without it",
            fix="check the disk's free space and the file's permissions, or restore the folder from a backup",
        ) from error

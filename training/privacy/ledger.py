"""The durable account of all private steps that a home has taken, in any run.

The ledger is apart from the runs' folders and checkpoints, and its counts only grow. Neither a crash, a rollback nor
the removal of a run refunds a step. A damaged file stops private training.

A data set is recognized by the hashes of its records. Earlier steps count against it if their data set has any record
in common with it, so that moving, renaming, extending or rereading the files does not renew the budget
(``data.record_keys``). A run's records also stay protected from runs without noise, until the user releases them.
"""

import contextlib
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Annotated

import msgspec
import numpy as np
from blake3 import blake3
from msgspec import Meta
from numpy.typing import NDArray

from gossamer.common.errors import GossamerError
from gossamer.common.private_file import write_atomically
from gossamer.common.system.access import create_private_folder
from gossamer.common.system.files import exists
from gossamer.training.privacy.spent import PrivacySpent

Keys = NDArray[np.uint64]
"""Hashes of records, sorted."""
CLEARED_MAX = 64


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
        with _explained(file := self._file_of(run)):
            return self._read(file) if exists(file) else None

    def spent(self, run: bytes) -> PrivacySpent | None:
        return account.spent if (account := self.account(run)) else None

    def accounts_with(self, search: Callable[[], Keys]) -> Iterator[tuple[bytes, RunAccount]]:
        """Yield the runs that have trained on any of these records, each with only the charges that concern them.

        ``search`` finds their keys, which an empty ledger does not need.
        """
        if not (files := self._account_files()):
            return
        keys = search()
        for file in files:
            account = self._read(file)
            related = {
                name
                for name in {each.records for each in account.charges}
                if np.isin(keys, self._keys(name)).any()
            }
            if charges := tuple(each for each in account.charges if each.records in related):
                with _explained(file):
                    run = bytes.fromhex(file.stem.removeprefix("run-"))
                yield run, msgspec.structs.replace(account, charges=charges)

    def protected(self) -> Keys:
        """Return the keys of the records that no run without differential privacy may use."""
        kept = (np.setdiff1d(self._keys_of_run(file), self._released(file)) for file in self._account_files())
        return np.unique(np.concatenate([np.zeros(0, np.uint64), *kept]))

    def release(self, keys: Keys) -> None:
        """End the protection that the runs so far have given these records. Their charges remain."""
        for file in self._account_files():
            if (own := np.intersect1d(keys, self._keys_of_run(file))).size:
                released = np.union1d(own, self._released(file))
                self._write(file.with_suffix(".released"), released.astype("<u8").tobytes())

    def has_cleared(self, search: str) -> bool:
        """Return whether the search with this digest has found no protected record."""
        return search.encode() in self._optional(self._folder / "cleared").split()

    def clear(self, search: str) -> None:
        searches = [*self._optional(file := self._folder / "cleared").split(), search.encode()]
        self._write(file, b"\n".join(searches[-CLEARED_MAX:]))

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

    def _account_files(self) -> list[Path]:
        with _explained(self._folder):
            names = sorted(os.listdir(self._folder)) if exists(self._folder) else []
        return [self._folder / name for name in names if name.endswith(".json")]

    def _keys_of_run(self, file: Path) -> Keys:
        names = {each.records for each in self._read(file).charges}
        return np.concatenate([np.zeros(0, np.uint64), *map(self._keys, names)])

    def _released(self, account_file: Path) -> Keys:
        with _explained(file := account_file.with_suffix(".released")):
            return np.frombuffer(self._optional(file), "<u8")

    def _optional(self, file: Path) -> bytes:
        with _explained(file):
            return file.read_bytes() if exists(file) else b""

    def _read(self, file: Path) -> RunAccount:
        with _explained(file):
            return msgspec.json.decode(file.read_bytes(), type=RunAccount)

    def _keys(self, name: str) -> Keys:
        with _explained(file := self._folder / f"{name}.records"):
            if _name_of(data := file.read_bytes()) != name:
                raise ValueError("its hash does not match")
        return np.frombuffer(data, "<u8")

    def _write(self, file: Path, data: bytes) -> None:
        with _explained(file):
            create_private_folder(self._folder)
            write_atomically(file, data)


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

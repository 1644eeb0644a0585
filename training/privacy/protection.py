"""Finds protected records in the data of a run without differential privacy."""

import os
from collections.abc import Iterator, Sequence
from itertools import islice

import msgspec
import numpy as np
from blake3 import blake3

from gossamer.training.data.files.text_files import DataFile
from gossamer.training.data.parsing.columns import Columns
from gossamer.training.data.read_report import ReadProgress
from gossamer.training.data.record_keys import keys_to_search
from gossamer.training.privacy.ledger import Keys, Ledger

KEYS_AT_ONCE = 1 << 16
SEARCHING = "checking the data for protected records"


def first_protected(ledger: Ledger, files: Sequence[DataFile], columns: Columns) -> DataFile | None:
    """Return a file with a protected record. Unchanged data is read only once. Raises LedgerError."""
    if not (protected := ledger.protected()).size:
        return None
    states = [(os.fsencode(file.path.absolute()), file.size, file.changed_ns) for file in files]
    search = blake3(protected.tobytes() + msgspec.msgpack.encode((states, columns.pairs))).hexdigest(16)
    if ledger.has_cleared(search):
        return None
    if found := next(_search(protected, files, columns), None):
        return found[0]
    ledger.clear(search)
    return None


def protected_keys(ledger: Ledger, files: Sequence[DataFile], columns: Columns) -> Keys:
    """Return the keys of all protected records in ``files``. Raises LedgerError."""
    protected = ledger.protected()
    found = _search(protected, files, columns) if protected.size else ()
    return np.unique(np.concatenate([protected[:0], *(keys for _, keys in found)]))


def _search(protected: Keys, files: Sequence[DataFile], columns: Columns) -> Iterator[tuple[DataFile, Keys]]:
    progress = ReadProgress(SEARCHING, sum(max(0, file.size) for file in files))
    for file in files:
        keys = keys_to_search(file, columns)
        while (batch := np.fromiter(islice(keys, KEYS_AT_ONCE), np.uint64)).size:
            progress.add(0)
            if (found := batch[protected[np.searchsorted(protected, batch) % len(protected)] == batch]).size:
                yield file, found
        progress.add(max(0, file.size))

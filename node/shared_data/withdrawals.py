"""What a home knows of withdrawn text: the withdrawals of all its runs, and their fingerprints."""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

import numpy as np
from msgspec import UNSET

from gossamer.common.errors import GossamerError
from gossamer.common.private_file import write_atomically
from gossamer.common.system.access import create_private_folder
from gossamer.gossip.blobs.manifests import Blob
from gossamer.gossip.messages import BlobRef
from gossamer.node.shared_data.provenance import FOLDER
from gossamer.training.data.files.notes import read_note, write_note
from gossamer.training.data.withdrawn import NO_HASHES, Hashes, WithdrawnText
from gossamer.training.spec.withdrawals import WithdrawalSpec

LEDGER = "withdrawals"
"""Beside the waiting records, it lists all runs' withdrawals. In a run's folder, it says that its data is gone."""
READMIT = "gossamer train change --data PATH --readmit"


def fingerprints_ref(entry: WithdrawalSpec) -> BlobRef:
    return BlobRef(root=bytes.fromhex(entry.hash), size=entry.size_bytes)


def new_entry(runs_folder: Path, hashes: Hashes, *, at: float, admits: bool = False) -> WithdrawalSpec:
    """Keep ``hashes``, and return an entry that names them. Raises OSError."""
    ref = Blob.of(data := np.unique(hashes).astype("<u8").tobytes()).ref
    entry = WithdrawalSpec(
        hash=ref.root.hex(), size_bytes=ref.size, text_bytes=0, at=max(0, int(at)), admits=admits or UNSET
    )
    keep_fingerprints(runs_folder, entry, data)
    return entry


def keep_fingerprints(runs_folder: Path, entry: WithdrawalSpec, data: bytes) -> None:
    """Raises OSError."""
    create_private_folder(runs_folder / FOLDER)
    write_atomically(_file(runs_folder, entry), data)


def kept_fingerprints(runs_folder: Path, entry: WithdrawalSpec) -> bytes | None:
    """Return None if the home has no intact copy."""
    with suppress(OSError), _file(runs_folder, entry).open("rb") as file:
        data = file.read(entry.size_bytes + 1)
        return data if Blob.of(data).ref == fingerprints_ref(entry) else None
    return None if entry.size_bytes else b""


def remembered(runs_folder: Path) -> tuple[WithdrawalSpec, ...]:
    return read_note(runs_folder / FOLDER / LEDGER, tuple[WithdrawalSpec, ...]) or ()


def remember(runs_folder: Path, entries: Iterable[WithdrawalSpec]) -> None:
    """Raises DataError."""
    if (known := remembered(runs_folder)) != (now := tuple(dict.fromkeys([*known, *entries]))):
        create_private_folder(runs_folder / FOLDER)
        write_note(runs_folder / FOLDER / LEDGER, now)


def withdrawn_text(runs_folder: Path, entries: Sequence[WithdrawalSpec]) -> WithdrawnText:
    """Return the text that is withdrawn after ``entries``. Raises GossamerError if the home lacks fingerprints."""
    hashes = NO_HASHES
    for entry in entries:
        if (data := kept_fingerprints(runs_folder, entry)) is None:
            raise GossamerError(
                "this home cannot recognize the text that was withdrawn from the run",
                why="its node has not received the fingerprints yet, so new data could bring that text back",
                fix="start it while another member is online, and then try again: gossamer run",
            )
        hashes = (np.setdiff1d if entry.admits else np.union1d)(hashes, np.frombuffer(data, "<u8"))
    return WithdrawnText(hashes)


def withdrawn_in_home(runs_folder: Path, entries: Sequence[WithdrawalSpec]) -> WithdrawnText:
    """Like ``withdrawn_text``, with what the home knows from its other runs."""
    known = [each for each in remembered(runs_folder) if kept_fingerprints(runs_folder, each) is not None]
    return withdrawn_text(runs_folder, list(dict.fromkeys([*known, *entries])))


def _file(runs_folder: Path, entry: WithdrawalSpec) -> Path:
    return runs_folder / FOLDER / f"{entry.hash[:32]}.fingerprints"

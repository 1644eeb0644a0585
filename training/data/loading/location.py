"""Where a member's data is, and by which rules it is read."""

from dataclasses import dataclass
from pathlib import Path
from typing import Literal, NamedTuple

from gossamer.training.data.files.remote import RemoteData
from gossamer.training.data.parsing.columns import NO_COLUMNS, Columns
from gossamer.training.data.splits.held_out import A_TENTH, HeldKeys, HeldOutSize


@dataclass(frozen=True, slots=True)
class DataLocation:
    path: Path | None
    cache: Path | None = None
    """Directory of the token cache. None uses a temporary directory."""
    exclude: Path | None = None
    """The node's home, which is never read as data."""
    columns: Columns = NO_COLUMNS
    encodings: tuple[tuple[str, str], ...] = ()
    """The ``DataFile.encoding`` of some files, by their names."""
    omitted: tuple[str, ...] = ()
    """The names of files that this run does not read."""
    plain_completions: bool = False
    """The member's setting of that name."""
    held_out: HeldOutSize = A_TENTH
    """``with_run_rules`` sets this and the context."""
    context: int | None = None
    """The tokens that records are fitted into. None for a byte-level model."""
    text_bytes_max: int | None = None
    """Limit on the text in files that a stranger may have compressed."""
    may_shard: bool = False
    """Whether large data is prepared as it is needed, and the cache recognizes data that has moved."""
    remote: RemoteData | None = None
    """The files that ``path`` lists, if they stay on a server."""
    notes: Path | None = None
    """The folder in which a run notes what it has read and held out, if its data may change."""
    pins: Path | None = None
    """The folder that pins the held-out records of a run without ``notes``, if it has one."""
    held_keys: HeldKeys | None = None
    held_texts: tuple[str, ...] = ()
    """The held-out passages of long texts, if an edit has moved the places where those would be cut."""
    mixed: tuple[MixedSource, ...] = ()
    """The further sources of a mixture."""
    privacy: PrivacyAccount | None = None
    """Training with differential privacy needs this."""
    earlier_text: tuple[str, ...] = ()
    """Passages that an earlier run held out."""
    pairs: Path | None = None
    """The home's copy of the run's sentence pairs, which are only scored."""


class PrivacyAccount(NamedTuple):
    ledger: Path
    """The folder that records what the data has spent."""
    epsilon_max: float | None = None
    """The member's own limit."""


class MixedSource(NamedTuple):
    label: str
    share: float
    source: Literal["text", "jsonl"]
    location: DataLocation

"""Lets a run of version 0.6.0 go on reading the files that it read as Windows-1252, or with damaged bytes.

That version left out other code pages. A file is therefore read in this way only if the run shows that it was: by
sharing the file, by the digest in its checkpoint, by the records in its ledger, or by its token cache.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import numpy as np

from gossamer.common.user_text import UndecodableText
from gossamer.node.migrate.held_out import began_earlier, with_stored_held_out
from gossamer.training.data.batches.corpus import Corpus, TextBatches
from gossamer.training.data.documents import DataError, document_bytes
from gossamer.training.data.files.encodings import READ_ERRORS, open_decompressed
from gossamer.training.data.files.fingerprints import total_size
from gossamer.training.data.files.text_files import DataFile, TextFile
from gossamer.training.data.held_out_pin import with_pinned_held_out
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.loading.user_data import UserData
from gossamer.training.data.parsing.structured_files import StructuredFiles
from gossamer.training.data.prepared.files import is_prepared
from gossamer.training.data.read_report import ReadReport
from gossamer.training.data.record_keys import key_of
from gossamer.training.data.shards.documents import READ_WHOLE_BYTES_MAX, Source, is_sharded
from gossamer.training.data.shards.sources import is_mostly_lost
from gossamer.training.data.sharing import ReadingState, SharedReader
from gossamer.training.privacy.ledger import Ledger
from gossamer.training.spec.models import GptSpec
from gossamer.training.spec.run_spec import RunSpec, run_id
from gossamer.training.spec.sections import JsonlDataSpec, TextDataSpec
from gossamer.training.tokens.dataset import has_cached_tokens


def with_stored_encodings(
    location: DataLocation,
    spec: RunSpec,
    run_folder: Path,
    part: tuple[int, int] | None,
    reading: Callable[[], ReadingState | None],
) -> DataLocation:
    """``reading`` returns the place in the run's last checkpoint. The caller's reader reports any errors."""
    if location.remote or not isinstance(spec.data, TextDataSpec | JsonlDataSpec):
        return location
    source: Source = "text" if isinstance(spec.data, TextDataSpec) else "jsonl"
    with suppress(DataError):
        if spec.shared_data:
            mixed = tuple(
                each._replace(location=_shared(each.source, each.location)) for each in location.mixed
            )
            return replace(_shared(source, location), mixed=mixed)
        if (
            spec.privacy
            and location.privacy
            and (ledger := Ledger(location.privacy.ledger)).account(run_id(spec))
        ):
            return _private(location, ledger)
        is_gpt = isinstance(spec.model, GptSpec)
        if not began_earlier(run_folder, spec) or is_sharded(source, location, is_tokenized=not is_gpt):
            return location
        if not (declared := _declared(location, _files(source, location))).encodings:
            return location
        if not is_gpt:
            return declared if has_cached_tokens(source, location) else location
        if state := reading():
            pinned = with_stored_held_out(declared, spec, run_folder)
            return declared if _digest(source, pinned, spec, part) == state.digest else location
    return location


def _shared(source: Source, location: DataLocation) -> DataLocation:
    """Up to this size, a founder listed only files that had given a document."""
    files = [] if location.remote else [each for each in _files(source, location) if not is_prepared(each)]
    return _declared(location, files) if total_size(files) <= READ_WHOLE_BYTES_MAX else location


def _private(location: DataLocation, ledger: Ledger) -> DataLocation:
    declared = _declared(location, _files("jsonl", location))
    readers = UserData("jsonl", declared, ReadReport()).readers()
    files = [file for split, reader in readers if split == "train" for file in reader.files if file.encoding]
    unknown = {file.name for file in files if not _was_trained(file, location, ledger)}
    if len(unknown) == len(files):
        return location
    return replace(location, encodings=tuple(pair for pair in declared.encodings if pair[0] not in unknown))


def _was_trained(file: DataFile, location: DataLocation, ledger: Ledger) -> bool:
    """Records that are plain ASCII say nothing about the encoding."""
    documents = StructuredFiles(file.path, [file], location.columns).documents(ReadReport(), required=False)
    keys = [key_of(text) for text in map(document_bytes, documents) if not text.isascii()]
    return any(ledger.accounts_with(lambda: np.unique(np.array(keys, np.uint64))))


def _digest(source: Source, location: DataLocation, spec: RunSpec, part: tuple[int, int] | None) -> bytes:
    text = Corpus.load(source, with_pinned_held_out(source, location)).part(part)
    batches = TextBatches(text, seed=b"", batch=1, context=1)
    return SharedReader(batches, run=spec.train.reading_key(run_id(spec)), peer="").digest


def _files(source: Source, location: DataLocation) -> list[DataFile]:
    return [file for _, reader in UserData(source, location, ReadReport()).readers() for file in reader.files]


def _declared(location: DataLocation, files: list[DataFile]) -> DataLocation:
    return replace(
        location, encodings=tuple((file.name, name) for file in files if (name := _encoding(file)))
    )


def _encoding(file: DataFile) -> str | None:
    """Return None unless ``file`` is text that does not decode."""
    try:
        TextFile.of(file).why_not_text()
    except UndecodableText:
        with suppress(*READ_ERRORS), open_decompressed(file.path, file.size) as stream:
            text = stream.read(READ_WHOLE_BYTES_MAX).decode(errors="replace")
            return "windows-1252" if is_mostly_lost(text) else "utf-8"
    except READ_ERRORS:
        pass
    return None

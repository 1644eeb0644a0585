"""Writes the records that a run without a tokenizer would share."""

from gossamer.node.shared_data.provenance import Originals
from gossamer.node.shared_data.records import RecordWriter, waiting_folder
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.parsing.columns import NO_COLUMNS
from gossamer.training.spec.run_spec import RunSpec


def write_records(home, source, path, columns=NO_COLUMNS):
    """Return the folder of the records."""
    originals = Originals.of(source, DataLocation(path, columns=columns))
    section = RecordWriter(home / "runs", RunSpec(name="a"), None, None, False).write(originals, is_own=True)
    return waiting_folder(home / "runs", section)

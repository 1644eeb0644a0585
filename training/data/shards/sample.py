"""A uniform sample of large data, from which plans and previews estimate the whole."""

import contextlib
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from gossamer.training.data.documents import Document, document_bytes
from gossamer.training.data.files.remote import COMMAND_RETRIES, with_retries
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.read_report import ReadReport
from gossamer.training.data.shards.documents import ShardedData, Source, samples_folder
from gossamer.training.data.shards.layout import SAMPLE_SHARDS


class DataSample(NamedTuple):
    documents: list[Document]
    scale: float
    """How many times as large the whole training data is."""
    validation_bytes: int
    """The size of the validation files."""

    @classmethod
    def of(cls, source: Source, location: DataLocation, report: ReadReport) -> DataSample:
        """Raises GossamerError."""
        with open_outside_run(source, location, report) as data:
            shards = range(min(SAMPLE_SHARDS, len(data.train)))
            documents = [each for shard in shards for each in data.train.documents(shard, report)]
            data.train.review.report(report)
            return cls(
                documents, data.train.size / sum(map(data.train.size_of, shards)), data.validation.size
            )

    @property
    def text_bytes(self) -> int:
        """The estimated size of all documents."""
        return round(self.scale * sum(len(document_bytes(each)) for each in self.documents))


@contextlib.contextmanager
def open_outside_run(source: Source, location: DataLocation, report: ReadReport) -> Iterator[ShardedData]:
    """Open the data without a node's cache."""
    with tempfile.TemporaryDirectory(prefix="gossamer-shards-", ignore_cleanup_errors=True) as scratch:
        folder = samples_folder(location) or Path(scratch)
        data = with_retries(lambda: ShardedData(source, location, folder, report), retries=COMMAND_RETRIES)
        yield data
        data.store.trim()

"""Sends data through the reader for whole files and the one for shards, which must agree."""

import tempfile
from collections import Counter
from functools import partial
from pathlib import Path

from gossamer.training.data.documents import DataError, Text
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.loading.user_data import UserData
from gossamer.training.data.read_report import ReadReport
from gossamer.training.data.shards.documents import ShardedData


def _whole(source, location, report):
    """Shards omit repeated training texts, which whole data loses only in its split."""
    documents = Counter(UserData(source, location, report).documents(report))
    readers = UserData(source, location, ReadReport()).plan.train
    train = Counter(each for reader in readers for each in reader.documents(ReadReport(), required=False))
    repeats = Counter({each: count - 1 for each, count in train.items() if isinstance(each, Text)})
    report.documents -= repeats.total()
    return documents - repeats


def _sharded(source, location, report):
    with tempfile.TemporaryDirectory() as folder:
        data, documents = ShardedData(source, location, Path(folder), report), Counter()
        for shards in (data.train, data.validation):
            documents.update(each for _, shard in shards.first_shards(report) for each in shard)
            shards.review.report(report)
        return documents


def _outcome(read, location):
    report = ReadReport()
    try:
        return read(location, report), report.files, report.documents, report.skipped_counts, report.ignored
    except DataError as error:
        return f"{error.what}; {error.why}; {error.fix}"


def read_both_ways(path, source="jsonl", **options):
    """Return the documents and the counts, or else the text of the refusal."""
    location = DataLocation(path, **options)
    whole, sharded = (
        _outcome(partial(_whole, source), location),
        _outcome(partial(_sharded, source), location),
    )
    assert sharded == whole, f"sharded: {str(sharded)[-400:]}\nwhole: {str(whole)[-400:]}"
    return whole

"""Inspect the data named on a command line, to choose a run spec that can train on it.

All documents are counted, unless the data is large enough to be sampled. The node checks later whether there is
enough data.
"""

import os
from collections.abc import Mapping
from dataclasses import dataclass, replace
from itertools import chain, islice
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from gossamer.common.errors import GossamerError
from gossamer.common.formatting import format_bytes
from gossamer.common.system.files import exists
from gossamer.node.downloads.hub_data import HubName
from gossamer.node.home.config import NodeConfig
from gossamer.training.data.parsing.columns import NO_COLUMNS, Columns
from gossamer.training.spec.models import MlpSpec
from gossamer.training.spec.sections import (
    DataSpec,
    JsonlDataSpec,
    StdlibDataSpec,
    TextDataSpec,
)

if TYPE_CHECKING:
    from gossamer.node.planning.length_sample import LengthSample
    from gossamer.training.data.corpus_check import CorpusFacts
    from gossamer.training.data.documents import Document
    from gossamer.training.data.loading.location import DataLocation
    from gossamer.training.data.loading.user_data import UserData
    from gossamer.training.spec.run_spec import RunSpec

SAMPLE_DOCUMENTS = 20
"""The size of the sample. A model must be able to encode at least one document in it."""


@dataclass(frozen=True, slots=True)
class DataSummary:
    source: Literal["text", "jsonl"]
    """The value for ``data.source`` in a run spec."""
    description: str
    sample: tuple[Document, ...]
    """The first documents."""
    lengths: LengthSample
    """Drawn from all documents that were counted."""
    plain_completions: bool
    amount: str = ""
    """The part of ``description`` that names no file, such as ``980 conversations``."""
    is_sampled: bool = False
    """True if the counted documents are a sample of large data."""
    text_bytes: int = 0
    """An estimate for large data."""
    corpus: CorpusFacts | None = None

    @property
    def is_plain_text(self) -> bool:
        """True if most documents are neither conversations nor prompts with completions."""
        from gossamer.training.data.documents import Text

        texts = sum(weight for document, weight in self.lengths.weighted() if isinstance(document, Text))
        return 2 * texts > self.lengths.count


def configured_data(config: NodeConfig) -> Path | None:
    """Return the setting ``data_path``, unless the data is gone."""
    path = config.data_path
    return path if path and (HubName.of(path) or os.path.exists(path)) else None


def locate_data(path: Path | None, config: NodeConfig, *, may_shard: bool = True) -> DataLocation:
    """Return where and how to read ``path``, which may name a data set on the hub. Raises GossamerError."""
    from gossamer.node.downloads.hub_streams import locate

    location = locate(path, may_shard=may_shard)
    return replace(
        location, columns=Columns.parse(config.columns), plain_completions=config.plain_completions
    )


def inspect_data(path: Path, columns: Columns | None = None) -> DataSummary:
    """Detect whether ``path`` holds text or records, and count them as a new run would. Raises GossamerError."""
    from gossamer.node.downloads.hub_streams import locate

    return inspect_location(replace(locate(path, may_shard=True), columns=columns or NO_COLUMNS), path)


def inspect_location(location: DataLocation, name: Path | None = None) -> DataSummary:
    """Like ``inspect_data``, for data that is on this machine. ``name`` is what the user called it."""
    from gossamer.training.data.corpus_check import check_corpus

    summary = _summarize(location, name)
    return replace(summary, corpus=check_corpus(summary.source, location))


def _summarize(location: DataLocation, name: Path | None) -> DataSummary:
    from gossamer.node.planning.length_sample import LengthSample
    from gossamer.training.data.documents import DataError
    from gossamer.training.data.loading.user_data import UserData
    from gossamer.training.data.read_report import ReadProgress, ReadReport, printable_name
    from gossamer.training.data.shards.documents import is_sharded

    path = name or location.path
    assert path is not None
    if is_labelled_file(path):
        raise DataError(
            f"{printable_name(path)} holds labelled examples, which a language model cannot train on",
            why="an .npz file is for an MLP",
            fix=["leave out --model", "or name text, JSON Lines, CSV or Parquet files"],
        )
    source = detect_source(location)
    if is_sharded(source, location):
        if source == "text" and location.remote is None:
            _check_names(UserData(source, location, ReadReport()))
        return _inspect_sample(source, location, path)
    report = ReadReport()
    _check_names(data := UserData(source, location, report))
    documents = data.documents(report)
    sample = tuple(islice(documents, SAMPLE_DOCUMENTS))
    lengths, progress = LengthSample(), ReadProgress("reading data")
    for document in chain(sample, documents):
        progress.add(lengths.add(document))
    count = lengths.count
    singular, plural = _singular_and_plural(sample[0])
    amount = f"{count:,} {singular if count == 1 else plural}"
    parts = [f"{amount} in {printable_name(path)}", *report.remarks()]
    return DataSummary(
        source,
        "; ".join(parts),
        sample,
        lengths,
        location.plain_completions,
        amount,
        text_bytes=lengths.bytes,
    )


def _check_names(data: UserData) -> None:
    """Raise DataError if conversations would be learned as plain text."""
    from gossamer.training.data.documents import DataError
    from gossamer.training.data.read_report import printable_name

    for name, suffix in data.misnamed.items():
        raise DataError(
            f"{printable_name(name)} holds conversations, but its name says that it is plain text",
            why="the model would learn its separators and all of its columns, and not how to answer",
            fix=f"rename it to end in {suffix}",
        )


def _inspect_sample(source: Literal["text", "jsonl"], location: DataLocation, name: Path) -> DataSummary:
    from gossamer.node.planning.length_sample import LengthSample
    from gossamer.training.data.read_report import ReadReport, printable_name
    from gossamer.training.data.shards.sample import DataSample

    report, lengths = ReadReport(), LengthSample()
    sample = DataSample.of(source, location, report)
    for document in sample.documents:
        lengths.add(document)
    amount = f"about {format_bytes(sample.text_bytes)} of text"
    if source == "jsonl":
        count = float(f"{lengths.count * sample.scale:.2g}")
        amount = f"about {count:,.0f} {_singular_and_plural(sample.documents[0])[1]}"
    description = f"{amount} in {printable_name(name)}" + (
        ", streamed from the hub" if location.remote else ""
    )
    if remarks := "; ".join(report.remarks()):
        description += f"; in a sample of {lengths.count:,}: {remarks}"
    first = tuple(sample.documents[:SAMPLE_DOCUMENTS])
    return DataSummary(
        source,
        description,
        first,
        lengths,
        location.plain_completions,
        amount,
        is_sampled=True,
        text_bytes=sample.text_bytes,
    )


def detect_source(location: DataLocation) -> Literal["text", "jsonl"]:
    """Return the ``data.source`` that suits the files at ``location`` under its rules. Raises DataError."""
    from gossamer.training.data.files.text_files import find_files
    from gossamer.training.data.loading.reading_plan import suitable_source
    from gossamer.training.data.parsing.structured_files import format_of
    from gossamer.training.data.prepared.files import prepared_files
    from gossamer.training.data.read_report import ReadReport

    if location.remote:
        return "jsonl" if format_of(location.remote.files[0].name) else "text"
    assert location.path is not None
    files = prepared_files(location.path) or find_files(location.path, None, ReadReport())
    return suitable_source(location.path, files, location.columns)


def is_labelled_file(path: Path) -> bool:
    return path.suffix.lower() == ".npz"


def labelled_run(name: str, path: Path) -> RunSpec:
    """Return a run spec that trains a classifier on the examples in ``path``. Raises DataError."""
    from gossamer.training.data.batches.npz_files import infer_model_sizes
    from gossamer.training.spec.defaults import classifier_run

    inputs, classes = infer_model_sizes(path)
    return classifier_run(name, MlpSpec(inputs=inputs, classes=classes))


def data_spec(summary: DataSummary) -> DataSpec:
    return JsonlDataSpec() if summary.source == "jsonl" else TextDataSpec()


def _singular_and_plural(document: Document) -> tuple[str, str]:
    from gossamer.training.data.documents import Completion, Conversation

    match document:
        case Conversation():
            return "conversation", "conversations"
        case Completion():
            return "prompt with completion", "prompts with completions"
        case _:
            return "text", "texts"


def resolve_data_path(spec: RunSpec, given: Path | None, environ: Mapping[str, str]) -> Path | None:
    """Return the path of the user's data, or None if the run uses built-in data. Raises GossamerError.

    As for a single node, ``given`` takes precedence over GOSSAMER_DATA_PATH.
    """
    if isinstance(spec.data, StdlibDataSpec):
        if given is None:
            return None
        raise GossamerError(
            f"the run {spec.name} cannot train on {given}",
            why="its spec uses the Python standard library as data",
            fix='set source = "text" or "jsonl" in its [data] section',
        )
    named = given or environ.get("GOSSAMER_DATA_PATH") or None
    if (shared := spec.shared_data) and shared.name:
        from gossamer.node.shared_data.from_hub import HubCopy
        from gossamer.node.shared_data.streamed import streamed_location

        return streamed_location(shared).path if shared.streamed else HubCopy.of(shared).folder
    if named is None:
        raise GossamerError(
            f"the run {spec.name} trains on your own data, but no path was given",
            why=f'its spec has source = "{spec.data.__struct_config__.tag}"',
            fix="name a file or a folder: gossamer testnet up --data PATH",
        )
    from gossamer.node.downloads.hub_streams import locate
    from gossamer.training.tokens.run_rules import may_shard

    path = locate(Path(named).expanduser(), may_shard=may_shard(spec)).path
    assert path is not None
    if not exists(path):
        raise GossamerError(
            f"{path} does not exist", why="it was given as the training data", fix="check the path"
        )
    return path.resolve()

"""``--pairs``: pins a table of sentence pairs in a run spec, and checks that the run does not train on it."""

from collections.abc import Iterator
from itertools import chain
from pathlib import Path

import structlog
from msgspec.structs import replace

from gossamer.common.formatting import format_bytes, pluralize
from gossamer.gossip.blobs.manifests import Blob
from gossamer.node.downloads.hub_data import local_data
from gossamer.node.home.folder import Home
from gossamer.node.runs.pair_files import intact_pairs_file, keep_pairs
from gossamer.node.shared_data.withdrawals import withdrawn_in_home
from gossamer.training.data.documents import DataError, Document, Text
from gossamer.training.data.evaluation.occurrences import occurring
from gossamer.training.data.evaluation.pair_columns import PairColumns
from gossamer.training.data.evaluation.pairs import pairs_to_bytes, read_pairs, stored_pairs
from gossamer.training.data.evaluation.sample import training_documents
from gossamer.training.data.evaluation.variants import Pair
from gossamer.training.data.folding import on_one_line
from gossamer.training.data.loading.location import DataLocation, MixedSource
from gossamer.training.data.read_report import printable_name
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import (
    RUN_PAIRS_BYTES_MAX,
    RUN_PAIRS_MAX,
    JsonlDataSpec,
    SentencePairsSpec,
)

log = structlog.get_logger()


def read_run_pairs(path: Path, columns: PairColumns | None) -> list[Pair]:
    """Raises GossamerError."""
    pairs, remarks = table = read_pairs(local_data(path), columns)
    if len(pairs) > RUN_PAIRS_MAX or len(pairs_to_bytes(pairs)) > RUN_PAIRS_BYTES_MAX:
        raise DataError(
            f"{printable_name(path)} is too large for a run",
            why=f"every member scores the pairs, so at most {RUN_PAIRS_MAX:,} of {format_bytes(RUN_PAIRS_BYTES_MAX)}"
            " in all are allowed",
            fix="keep a part of the table, and score all of it afterwards: gossamer eval --pairs FILE",
        )
    log.info(table.first_text, brief=True)
    for remark in remarks:
        log.warning("in the sentence pairs", note=remark)
    return pairs


def with_pairs(spec: RunSpec, pairs: list[Pair], data: DataLocation, home: Home | None) -> RunSpec:
    """Return ``spec`` with ``pairs``, which ``home`` keeps. It trains on ``data``. Raises GossamerError."""
    if home and (withdrawn := withdrawn_in_home(home.runs_folder, spec.withdrawals or ())):
        kept = [pair for pair in pairs if not any(withdrawn.spans_in(Text(each)) for each in pair)]
        if len(kept) < len(pairs):
            log.warning(f"left out {pluralize(len(pairs) - len(kept), 'sentence pair')} with withdrawn text")
        if not (pairs := kept):
            raise DataError(
                "all sentence pairs have withdrawn text", fix="take the sentences from other text"
            )
    shared = pairs_to_bytes(pairs)
    ref = Blob.of(shared).ref
    section = SentencePairsSpec(
        hash=ref.root.hex(), size_bytes=ref.size, count=len(pairs), seen=_seen(spec, pairs, data)
    )
    if home is not None:
        keep_pairs(home, section, shared)
    return replace(spec, data=replace(spec.data, pairs=section))


def with_pairs_checked_in(spec: RunSpec, data: DataLocation, home: Home) -> RunSpec:
    """Return the ``spec`` of a continued run, whose new ``data`` may hold more of its pairs. Raises GossamerError."""
    if not (spec.pairs and (pairs := stored_pairs(intact_pairs_file(home, spec)))):
        return spec
    seen = max(spec.pairs.seen, _seen(spec, pairs, data))
    return replace(spec, data=replace(spec.data, pairs=replace(spec.pairs, seen=seen)))


def trained_documents(spec: RunSpec, data: DataLocation) -> Iterator[Document]:
    """Yield those of all sources that are trained and within reach. Raises GossamerError."""
    first = MixedSource("", 1, "jsonl" if isinstance(spec.data, JsonlDataSpec) else "text", data)
    return chain.from_iterable(
        training_documents(source, location)
        for _, share, source, location in (first, *data.mixed)
        if share and (location.remote or (location.path and location.path.exists()))
    )


def _seen(spec: RunSpec, pairs: list[Pair], data: DataLocation) -> int:
    """Count the pairs whose right sentence is in ``data``. Raises DataError if the table itself is."""
    found = occurring(set(chain.from_iterable(pairs)), trained_documents(spec, data))
    distinct = [pair for pair in pairs if on_one_line(pair[0]) != on_one_line(pair[1])]
    if 2 * sum(found.issuperset(pair) for pair in distinct) > len(pairs):
        raise DataError(
            "the training data holds the table of sentence pairs",
            why="both sentences of most pairs are in it, and pairs that are trained measure nothing",
            fix="move the table and its copies out of --data",
        )
    if seen := sum(right in found for right, _ in pairs):
        log.warning(
            f"the right sentence of {pluralize(seen, 'pair')} is in the training data, so the model may memorize it",
            fix="for a fair test, take the sentences from other text",
        )
    return seen

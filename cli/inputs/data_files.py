"""Data that people name on a command line: what kind it is, and whether a run can learn from it.

Reads as much as tells the kind, and counts no further than people care to wait. Whether there is enough of it is for
the node to say.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from itertools import chain, islice
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from gossamer.common.errors import GossamerError

if TYPE_CHECKING:
    from gossamer.training.data.documents import Document
    from gossamer.training.spec.run_spec import RunSpec
    from gossamer.training.spec.sections import DataSpec

COUNTED_MAX = 100_000
"""Documents that are looked at."""
SOME = 20
"""Of them, those of which a model must be able to read one."""


@dataclass(frozen=True, slots=True)
class Look:
    """What a first look at data came to."""

    source: Literal["text", "jsonl"]
    """As a run spec names it."""
    said: str
    """The same for people, in a line."""
    some: tuple[Document, ...]
    """The first ones."""
    bytes: int
    """Of the documents that were counted, as text."""


def look_at(path: Path) -> Look:
    """Tell records from text, and count them. Raises DataError where ``path`` holds neither."""
    from gossamer.training.data.documents import DataError, plain
    from gossamer.training.data.read_report import Account, shown
    from gossamer.training.data.structured_files import Records, format_of
    from gossamer.training.data.text_files import Texts, find_files

    if holds_examples(path):
        raise DataError(
            f"{shown(path)} holds labelled examples, which a language model cannot learn from",
            why="an .npz file is for an MLP",
            fix="leave --model out    or name text or records",
        )
    account = Account()
    files = find_files(path, None, account)
    source: Literal["text", "jsonl"] = (
        "jsonl" if _mostly_records([(file.name, file.size) for file in files]) else "text"
    )
    reader = Records(path, files) if source == "jsonl" else Texts(path, files)
    documents = reader.documents(account)
    some = tuple(islice(documents, SOME))
    sizes = [len(plain(document)) for document in chain(some, islice(documents, COUNTED_MAX + 1 - len(some)))]
    count = len(sizes)
    one, several = _kind(some[0])
    number = f"more than {COUNTED_MAX:,}" if count > COUNTED_MAX else f"{count:,}"
    remarks = list(account.remarks())
    if source == "text" and (records := [file.name for file in files if format_of(file.name) == ".jsonl"]):
        remarks.append(f"read as plain text, for most is no records: {shown(records[0])}")
    said = f"{number} {one if count == 1 else several} in {shown(path)}"
    return Look(source, "; ".join([said, *remarks]), some, sum(sizes))


def holds_examples(path: Path) -> bool:
    """Whether that is a file of labelled examples."""
    return path.suffix.lower() == ".npz"


def labelled_run(name: str, path: Path) -> RunSpec:
    """A run that learns to tell the classes of the examples in ``path``. Raises DataError.

    What it does is what trains an MLP on handwritten digits in a minute (examples/digits.toml).
    """
    from gossamer.training.data.npz_files import sizes_in
    from gossamer.training.spec.defaults import MERGE
    from gossamer.training.spec.models import MlpSpec
    from gossamer.training.spec.run_spec import RunSpec
    from gossamer.training.spec.sections import ExchangeSpec, NpzDataSpec, SgdSpec, TrainSpec

    inputs, classes = sizes_in(path)
    return RunSpec(
        name=name,
        model=MlpSpec(inputs=inputs, classes=classes),
        data=NpzDataSpec(),
        optimizer=SgdSpec(learning_rate=0.05, momentum=0.9),
        train=TrainSpec(steps=3000, batch=32),
        exchange=ExchangeSpec(every_steps=10, rule="variance_corrected"),
        merge=MERGE,
    )


def data_spec(look: Look) -> DataSpec:
    """The section ``data`` of a run that learns from what was looked at."""
    from gossamer.training.spec.sections import JsonlDataSpec, TextDataSpec

    return JsonlDataSpec() if look.source == "jsonl" else TextDataSpec()


def _mostly_records(files: list[tuple[str, int]]) -> bool:
    """Whether most bytes are in files whose names say that they hold records."""
    from gossamer.training.data.structured_files import format_of

    return 2 * sum(size for name, size in files if format_of(name)) > sum(size for _, size in files)


def _kind(document: Document) -> tuple[str, str]:
    """What to call one such document, and several."""
    from gossamer.training.data.documents import Completion, Conversation

    match document:
        case Conversation():
            return "conversation", "conversations"
        case Completion():
            return "prompt with completion", "prompts with completions"
        case _:
            return "text", "texts"


def data_for(spec: RunSpec, given: Path | None, environ: Mapping[str, str]) -> Path | None:
    """Where the data of a run lie that learns from people's own; None for any other. Raises GossamerError.

    As for a node of its own, what is ``given`` stands above GOSSAMER_DATA_PATH.
    """
    from gossamer.training.spec.sections import StdlibDataSpec

    if isinstance(spec.data, StdlibDataSpec):
        if given is None:
            return None
        raise GossamerError(
            f"the run {spec.name} does not learn from {given}",
            why="its file names another source, the Python standard library",
            fix='set source = "text" in its section [data], or "jsonl"',
        )
    named = given or environ.get("GOSSAMER_DATA_PATH") or None
    if named is None:
        raise GossamerError(
            f"the run {spec.name} learns from data of your own, and none are named",
            why=f'its file says source = "{spec.data.__struct_config__.tag}"',
            fix="name a file or a folder: gossamer testnet up --data PATH",
        )
    path = Path(named).expanduser()
    if not path.exists():
        raise GossamerError(
            f"there is no {path}", why="the nodes were to learn from it", fix="check the path"
        )
    return path.resolve()

"""Finds the train, validation and test splits of a folder from the names of its files and subfolders."""

import json
import re
from collections.abc import Callable, Iterator
from functools import lru_cache
from pathlib import Path, PurePath
from typing import Literal, NamedTuple

from gossamer.training.data.documents import DataError
from gossamer.training.data.files.encodings import uncompressed_name
from gossamer.training.data.files.folder_walk import REMEMBERED_FILES
from gossamer.training.data.files.scaffolding import head_of
from gossamer.training.data.files.text_files import DataFile
from gossamer.training.data.read_report import printable_name
from gossamer.training.data.splits.copies import original_name

type SplitName = Literal["train", "validation", "test"]

WORDS: dict[str, SplitName] = {
    "train": "train",
    "training": "train",
    "validation": "validation",
    "valid": "validation",
    "val": "validation",
    "dev": "validation",
    "eval": "validation",
    "evaluation": "validation",
    "test": "test",
    "testing": "test",
}
SAVED_STATE = "state.json"
SAVED_METADATA = (SAVED_STATE, "dataset_info.json", "dataset_dict.json")
"""Files that ``save_to_disk`` of the datasets library writes next to the records."""
STATE_BYTES_MAX = 1 << 20

_SUFFIXES = re.compile(r"(\.(jsonl?|ndjson|csv|tsv|parquet|arrow|txt|text|raw|tokens|gz|zst))+$")
_SHARD = re.compile(r"-\d+-of-\d+.*$|[-_. ]?\d+$")
_HELD_OUT = re.compile(r"h[eo]ld[-_ ]?out", re.IGNORECASE)
_TEXT_SUFFIXES = (".txt", ".text", ".raw", ".tokens")
_LANGUAGE = re.compile(r"\.[a-z]{2,3}([-_][a-z]{2,4}){0,2}")
"""Such as .de, .cym, .pt_BR, .zho_Hans, .de-en and .src."""
_PROJECT_SUFFIXES = re.compile(
    r"\.(py[ix]?|[jt]sx|js|cc|cpp|hpp|go|rb|rs|lua|php|sh|bat|sql|mdx?|rst|tex|log|out|ini|cfg|yml|xml|htm|css"
    r"|bin|idx|np[yz]|pth|pkl|pdf|png|jpg|zip|tar|tgz)"
)
_CODE_SYMBOLS = re.compile(r"[{}=_$#\\]")
CODE_SHARE_MIN = 0.01


class Label(NamedTuple):
    split: SplitName
    others: tuple[str, ...]
    """The other words of the name, such as ``sft`` in ``train_sft``."""


class NamedSplits(NamedTuple):
    train: list[DataFile]
    validation: list[DataFile]
    test: list[DataFile]


def label_of(name: str) -> Label | None:
    """Return the split that the name of a file, a folder or a data set's split refers to, if any."""
    words = re.split(r"[-_. ]+", _SHARD.sub("", _SUFFIXES.sub("", name.lower())))
    for index, word in enumerate(words):
        if word in WORDS:
            return Label(WORDS[word], (*words[:index], *words[index + 1 :]))
    return None


def find_splits(files: list[DataFile], holds_records: Callable[[DataFile], bool]) -> NamedSplits:
    """Assign each file to a split. Raises DataError if there are only validation and test files.

    A name with other words, such as ``sft_test``, counts only next to a matching ``sft_train``, so that
    ``driving_test_questions`` is training data. Plain text is split only if a name says ``train``, and
    source code never is.
    """
    labelled = [
        (file, list(_labels(file)))
        for file in files
        if holds_records(file) or is_named_like_prose(original_name(file.name)) or ends_in_language(file)
    ]
    trained = {label.others for _, labels in labelled for label in labels if label.split == "train"}
    chosen: dict[DataFile, SplitName] = {}
    for file, labels in labelled:
        for split, others in labels:  # The innermost name decides.
            if others in trained or (not others and (trained or holds_records(file))):
                chosen[file] = split
    train, validation, test = (
        [file for file in files if chosen.get(file, "train") == split]
        for split in ("train", "validation", "test")
    )
    if any(chosen.get(file, "train") == "train" for file, _ in labelled if trained or holds_records(file)):
        return NamedSplits(train, validation, test)
    if validation and test:
        raise DataError(
            f"there is no training split, only {printable_name(validation[0].name)} and {printable_name(test[0].name)}",
            why="validation and test data are never learned",
            fix=[
                "add a train file to the folder",
                "or pass the file to learn from directly: --data FOLDER/FILE",
            ],
        )
    return NamedSplits(files, [], [])  # A single split is what the user asked to learn.


def without_saved_metadata(files: list[DataFile]) -> list[DataFile]:
    """Remove the metadata and cached copies from folders that ``save_to_disk`` wrote."""
    saved = {
        file.path.parent: shards
        for file in files
        if file.path.name == SAVED_STATE and (shards := _shards(file))
    }

    def is_metadata(path: Path) -> bool:
        if path.parent in saved:
            return path.name in SAVED_METADATA or (
                path.suffix == ".arrow" and path.name not in saved[path.parent]
            )
        return path.name == "dataset_dict.json" and any(folder.parent == path.parent for folder in saved)

    return [file for file in files if not is_metadata(file.path)] if saved else files


def _shards(state: DataFile) -> set[str]:
    if not 0 < state.size <= STATE_BYTES_MAX:
        return set()
    try:
        return {shard["filename"] for shard in json.loads(state.path.read_bytes())["_data_files"]}
    except OSError, ValueError, LookupError, TypeError, RecursionError:
        return set()


def _labels(file: DataFile) -> Iterator[Label]:
    name = _HELD_OUT.sub("validation", uncompressed_name(original_name(file.name)))
    return filter(None, map(label_of, PurePath(name).parts))


@lru_cache(REMEMBERED_FILES)
def is_named_like_prose(name: str) -> bool:
    """Corpora also have files without a suffix, or with a split or a shard number in its place."""
    suffix = PurePath(uncompressed_name(name).lower()).suffix
    return suffix in ("", *_TEXT_SUFFIXES) or suffix[1:] in WORDS or suffix[-2:].isdigit()


def ends_in_language(file: DataFile) -> bool:
    """Return whether ``file`` is one side of a split, such as ``dev.de``. Only its content rules out Perl."""
    suffix = PurePath(uncompressed_name(original_name(file.name)).lower()).suffix
    if not _LANGUAGE.fullmatch(suffix) or _PROJECT_SUFFIXES.fullmatch(suffix) or not any(_labels(file)):
        return False
    return len(_CODE_SYMBOLS.findall(head := head_of(file))) < CODE_SHARE_MIN * len(head)

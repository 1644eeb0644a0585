"""Data sets on the Hugging Face hub, named in place of a path as ``OWNER/NAME[@REVISION][:CONFIG[:SPLIT]]``.

The datasets library downloads and converts a data set into its own cache. It runs no code from the repository.
This module then links the splits into a folder, which is read like any other. That folder is reused without
contacting the hub, so a node that restarts continues on the same records. For a run that shares its data, the
repository's files are downloaded and linked without conversion.
"""

import contextlib
import os
import re
import shutil
import sys
import tempfile
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from difflib import SequenceMatcher
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote

import structlog

from gossamer.common.disk_space import require_space
from gossamer.common.errors import Fix, GossamerError
from gossamer.common.formatting import format_bytes
from gossamer.common.proxies import name_socks_version, route_advice
from gossamer.common.system import shell
from gossamer.common.system.files import link_or_copy, replace
from gossamer.node.downloads.hub_slices import SplitSlice, write_rows
from gossamer.node.downloads.meter import counting_growth
from gossamer.node.downloads.partial_downloads import without_partial_files
from gossamer.node.downloads.progress import logging_growth
from gossamer.training.models.definition.extras import INSTALL

TIMEOUT_S = 10.0
PATHS_PER_REQUEST = 200
VALIDATION_ROWS_MAX = 10_000
"""The rows of the validation split that are downloaded with a slice."""
CONFIGS_SHOWN = 10
PARQUET_BRANCH = "refs/convert/parquet"
READER_OPTIONS = ("column_names", "names", "field", "columns", "filters", "skiprows", "usecols")
"""Options in a data set's card that change which records its files hold."""

_PREFIX = re.compile(r"hf:(/datasets)?/?|https:/huggingface\.co/datasets/")
"""Marks a name as a data set, whatever files exist. ``Path`` has already collapsed double slashes."""
_NAME = re.compile(r"(\w[\w.-]*/\w[\w.-]*)(?:@([\w./-]+))?(?::([^:/]*)(?::([\w.]+)(\[[^/]*)?)?)?", re.ASCII)
_CONVERTED = re.compile(r"([^/]+)/(partial-|)([^/]+)/[^/]+\.parquet")
_LISTED_CONFIGS = re.compile(r"(?:not found\. Available|available configs): \[('[^']+'.*)\]")
"""In the errors of the datasets library."""
_FILE_SUFFIX = re.compile(
    r"\.(jsonl?|ndjson|[ct]sv|parquet|arrow|txt|md|npz|gz|zst|zip|xlsx?)$", re.IGNORECASE
)

log = structlog.get_logger()


class HubDataError(GossamerError):
    """A data set cannot be found or downloaded."""

    settings = ("data_path", "columns")


class HubName(NamedTuple):
    repository: str
    revision: str | None
    config: str | None
    split: str | None
    may_be_path: bool
    """True if the user may have meant a local path."""
    slice: str | None = None
    """The brackets after the split, such as ``[:10%]``."""

    @classmethod
    def of(cls, path: Path) -> HubName | None:
        """Return the data set that ``path`` names, or None if it exists or looks like a mistyped path."""
        prefix = _PREFIX.match(path.as_posix())
        match = _NAME.fullmatch(path.as_posix()[prefix.end() if prefix else 0 :])
        if match is None or (
            not prefix and (os.path.lexists(path.parts[0]) or _FILE_SUFFIX.search(match[1]))
        ):
            return None
        repository, revision, config, split, slice_ = (part or None for part in match.groups())
        return cls(
            str(repository),
            revision,
            config,
            split,
            may_be_path=not prefix and match[0] == repository,
            slice=slice_,
        )

    @property
    def with_split(self) -> str:
        """The name in a form that a slice can follow."""
        revision = f"@{self.revision}" if self.revision else ""
        return f"{self.repository}{revision}:{self.config or ''}:{self.split or 'train'}"

    @property
    def split_slice(self) -> SplitSlice | None:
        """Raises UsageError."""
        return SplitSlice.parse(self.slice) if self.slice else None


def local_data(path: Path) -> Path:
    """Return ``path``, or the folder of the data set that it names, downloading it once. Raises HubDataError."""
    if (name := HubName.of(path)) is None:
        return path
    with explaining(name):
        folder = folder_of(name)
        if is_complete(folder):
            return folder
        if part := name.split_slice:
            _download_slice(name, part, folder)
        else:
            _link(_download(name), folder)
    return folder


class RepositoryFiles(NamedTuple):
    commit: str
    paths: dict[str, list[str]]
    """The files of the splits ``train`` and, if there is one, ``validation``."""
    sizes: dict[str, int]
    reader_options: list[str]
    """Those of ``READER_OPTIONS`` that the card sets."""
    unused_splits: list[str]


def find_files(name: HubName) -> RepositoryFiles:
    """Look up the files that a run would read, without downloading them. Raises HubDataError."""
    with explaining(name):
        commit, builder_of = _look_up(name)
        config = builder_of().config
        files = {str(split): list(urls) for split, urls in config.data_files.items()}
        chosen = _choose_splits(name, files)
        used = {use: files[split] for use, split in chosen.items() if use != "test"}
        sizes = _sizes(name, commit, [url for urls in used.values() for url in urls])
    paths = {use: [url.partition(f"@{commit}/")[2] for url in urls] for use, urls in used.items()}
    return RepositoryFiles(
        commit,
        paths,
        {path: sizes.get(path, 0) for each in paths.values() for path in each},
        [option for option in READER_OPTIONS if getattr(config, option, None) is not None],
        [split for split in files if split not in chosen.values()],
    )


def log_unused(splits: Sequence[str]) -> None:
    if splits:
        log.info("these splits of the data set are not used", splits=", ".join(splits), brief=True)


def download_files(name: HubName, paths: Sequence[str], size: int) -> list[Path]:
    """Return the cached copies of ``paths``, which have ``size`` bytes, downloading them once. Raises HubDataError."""
    from gossamer.node.downloads.hub import cached_file  # It imports trio.

    with explaining(name):
        import huggingface_hub

        options: dict[str, Any] = {"revision": name.revision, "repo_type": "dataset"}
        if not all(
            huggingface_hub.try_to_load_from_cache(name.repository, path, **options) for path in paths
        ):
            _check_disk_space(name, _cache_of(name), size, 0)
            log.info("downloading the data set", activity=True, name=name.repository, size=format_bytes(size))
        with without_partial_files(_cache_of(name)), _downloading(name, size):
            return [cached_file("dataset", name.repository, name.revision, path) for path in paths]


def link_files(name: HubName, files: Mapping[str, Path]) -> Path:
    """Return a folder with links to the unconverted ``files``, each named ``SPLIT/FILE``. Raises HubDataError."""
    with explaining(name):
        converted = folder_of(name)
        folder = converted.with_name("files") / converted.name
        _link(files, folder)
    return folder


@contextlib.contextmanager
def explaining(name: HubName) -> Iterator[None]:
    name_socks_version()
    try:
        yield
    except GossamerError:
        raise
    except Exception as error:  # From either library, their HTTP client or the OS.
        raise explained(name, error) from error


@contextlib.contextmanager
def _downloading(name: HubName, size: int) -> Iterator[None]:
    blobs = _cache_of(name) / "blobs"
    with counting_growth(blobs), logging_growth("downloading the data set", blobs, size):
        yield


def _cache_of(name: HubName) -> Path:
    from gossamer.node.downloads.hub import repository_cache  # It imports trio.

    return repository_cache("dataset", name.repository)


def folder_of(name: HubName) -> Path:
    from huggingface_hub import constants

    parts = (*name.repository.split("/"), name.revision, name.config, name.split, name.slice)
    folder = "+".join(quote(part or "", safe="") for part in parts).rstrip("+")
    return Path(constants.HF_HOME).absolute() / "gossamer" / folder


def is_complete(folder: Path) -> bool:
    """Return whether ``folder`` exists, and the library's cache still has the files that it links to."""
    links = [link for split in folder.glob("*") for link in split.iterdir()]
    return bool(links) and all(link.exists() for link in links)


def _look_up(name: HubName) -> tuple[str, Callable[..., Any]]:
    """Return the commit, and a function that makes the datasets library's builder for it."""
    import huggingface_hub

    log.info("looking for the data set on the Hugging Face hub", activity=True, name=name.repository)
    # Unlike the datasets library, this fails at once and with a precise error.
    info = huggingface_hub.HfApi().dataset_info(name.repository, revision=name.revision, timeout=TIMEOUT_S)
    builder_of = partial(_builder, name, str(info.sha))
    if files := _converted_files(name, [file.rfilename for file in info.siblings or ()]):
        return str(info.sha), partial(builder_of, data_files=files)
    return str(info.sha), partial(builder_of, name.config)


def _builder(name: HubName, commit: str, config: str | None = None, **options: Any) -> Any:
    try:
        return _library().load_dataset_builder(name.repository, config, revision=commit, **options)
    except RuntimeError as error:
        if "scripts are no longer supported" not in str(error):
            raise
        raise _is_script(name) from error


def _is_script(name: HubName) -> HubDataError:
    import huggingface_hub

    has_copy, repository = False, name.repository
    with contextlib.suppress(Exception):  # There is no such branch, or the hub has failed.
        copy = huggingface_hub.HfApi().dataset_info(repository, revision=PARQUET_BRANCH, timeout=TIMEOUT_S)
        has_copy = any(file.rfilename.endswith(".parquet") for file in copy.siblings or ())
    config = f":{name.config}" if name.config else ""
    download = f'hf download {repository} --repo-type dataset --include "PATTERN" --local-dir FOLDER'
    return HubDataError(
        f"cannot download the data set {repository}",
        why="it is a Python script, and code from the hub is never run",
        fix=f"use the hub's Parquet copy: --data {repository}@{PARQUET_BRANCH}{config}"
        if has_copy
        else [f"download the files that you need: {download}", "then pass them: --data FOLDER"],
    )


def _unknown_config(name: HubName, configs: Sequence[str]) -> HubDataError:
    """A data set may have thousands, so those that are most like the name come first."""
    wanted = (name.config or "").lower()

    def distance(config: str) -> tuple[bool, float]:
        return not config.lower().startswith(wanted), -SequenceMatcher(None, wanted, config.lower()).ratio()

    closest = sorted(configs, key=distance)[:CONFIGS_SHOWN]
    some = f"of its {len(configs):,} configs, the {'closest' if wanted else 'first'}"
    revision = f"@{name.revision}" if name.revision else ""
    return HubDataError(
        f"the data set {name.repository} has {f'no config {name.config}' if name.config else 'several configs'}",
        why=f"{some if len(closest) < len(configs) else 'its configs'} are {', '.join(closest)}",
        fix=f"name one: --data {name.repository}{revision}:{closest[0]}",
    )


def _converted_files(name: HubName, paths: Sequence[str]) -> dict[str, str]:
    """Return the files of each split in the hub's Parquet copy, whose configs the library would read as one."""
    matches = [_CONVERTED.fullmatch(path) for path in paths if not path.startswith(".")]
    if not (matches and all(matches) and (name.config or name.revision == PARQUET_BRANCH)):
        return {}
    folders = sorted({match.groups() for match in matches if match})
    configs = sorted({config for config, _, _ in folders})
    if (len(configs) > 1 or name.config) and name.config not in configs:
        raise _unknown_config(name, configs)
    folders = [each for each in folders if name.config in (None, each[0])]
    if any(partial_ for _, partial_, _ in folders):
        log.warning("the hub's Parquet copy has only the beginning of this data set", name=name.repository)
    patterns = {split: f"{config}/{partial_}{split}/*.parquet" for config, partial_, split in folders}
    return patterns if name.config else {}


def _download_slice(name: HubName, part: SplitSlice, folder: Path) -> None:
    """Write the rows of a slice into ``folder``, downloading no more than the files up to its end."""
    builder = _look_up(name)[1]()
    splits, declared = builder.as_streaming_dataset(), builder.info.splits or {}
    chosen = _choose_splits(name, list(map(str, splits)))
    train = splits[chosen["train"]].decode(False)
    total = declared[chosen["train"]].num_examples if chosen["train"] in declared else 0
    rows = part.of(total or (sum(1 for _ in train) if part.needs_total else sys.maxsize))
    with (
        _creating(folder) as unfinished,
        counting_growth(
            unfinished / "train"
        ),  # The library does not say how much it downloads for these rows.
        counting_growth(unfinished / "validation"),
    ):
        write_rows(islice(train, rows.start, rows.stop), len(rows), unfinished / "train" / "00000.jsonl")
        if "validation" in chosen:
            validation = islice(splits[chosen["validation"]].decode(False), VALIDATION_ROWS_MAX)
            write_rows(validation, VALIDATION_ROWS_MAX, unfinished / "validation" / "00000.jsonl")


def _avoid_xet() -> None:
    """Xet shows no progress on a slow line, and can stall forever. An explicit setting of the user's is kept."""
    from huggingface_hub import constants

    if "HF_HUB_DISABLE_XET" not in os.environ:
        constants.HF_HUB_DISABLE_XET = True


def _download(name: HubName) -> dict[str, Path]:
    """Return the Arrow files of the chosen splits, by the names of their links."""
    commit, builder_of = _look_up(name)
    builder = builder_of()
    files = {str(split): list(urls) for split, urls in builder.config.data_files.items()}
    chosen = _choose_splits(name, files)
    log_unused([split for split in files if split not in chosen.values()])
    declared = builder.info.splits or {}
    converted = sum(declared[split].num_bytes or 0 for split in chosen.values() if split in declared)
    if len(chosen) < len(files) and not Path(builder.cache_dir).exists():
        files = {split: files[split] for split in chosen.values()}
        builder = builder_of(data_files=files, features=builder.info.features)
    with without_partial_files(_cache_of(name)):
        size = 0
        if not Path(builder.cache_dir).exists():
            size = sum(_sizes(name, commit, [url for urls in files.values() for url in urls]).values())
            _check_disk_space(name, Path(builder.cache_dir), size, converted or size)
            log.info("downloading the data set", activity=True, name=name.repository, size=format_bytes(size))
        _avoid_xet()
        with _downloading(name, size):
            builder.download_and_prepare()
    return {
        f"{folder}/{number:05}.arrow": Path(file["filename"])
        for folder, split in chosen.items()
        for number, file in enumerate(builder.as_dataset(split).cache_files)
    }


def _sizes(name: HubName, commit: str, urls: Sequence[str]) -> dict[str, int]:
    import huggingface_hub

    paths = [url.partition(f"@{commit}/")[2] for url in urls if f"@{commit}/" in url]
    batches = (paths[start : start + PATHS_PER_REQUEST] for start in range(0, len(paths), PATHS_PER_REQUEST))
    look_up = partial(
        huggingface_hub.HfApi().get_paths_info, name.repository, revision=commit, repo_type="dataset"
    )
    return {file.path: file.size for batch in batches for file in look_up(batch)}


def _check_disk_space(name: HubName, folder: Path, size: int, converted: int) -> None:
    written = "a converted copy is" if converted else "they are"
    require_space(
        folder,
        size + converted,
        f"the data set {name.repository}",
        why=f"its files have {format_bytes(size)}, and {written} written to {folder}",
        fix=[
            f'name a smaller config, split or slice: --data "{name.repository}:CONFIG:SPLIT[:10%]"',
            "or set HF_HOME to a folder on another disk",
            "or download some of its files, and pass their folder",
        ],
    )


def _library() -> Any:
    import datasets

    # Both would contact servers other than the hub.
    datasets.config.HF_UPDATE_DOWNLOAD_COUNTS = datasets.config.USE_PARQUET_EXPORT = False
    if not sys.stderr.isatty():
        datasets.disable_progress_bars()
    return datasets


def _choose_splits(name: HubName, splits: Collection[str]) -> dict[str, str]:
    """Return the splits to train on, to hold out and to leave out, by the name of the folder they belong in."""
    from gossamer.training.data.splits.named_splits import label_of

    labels = {split: label_of(split) for split in splits}
    trainable = [split for split, label in labels.items() if label and label.split == "train"]
    candidates = [name.split] if name.split else ["train"] if "train" in splits else trainable or list(splits)
    if len(candidates) != 1 or (train := candidates[0]) not in splits:
        problem = f"no split {name.split}" if name.split else "no single training split"
        raise HubDataError(
            f"the data set {name.repository} has {problem}",
            why=f"its splits are {', '.join(splits)}",
            fix=f"name one: --data {name.repository}:{name.config or ''}:{(trainable or list(splits))[0]}",
        )
    chosen = {"train": train}
    others = label.others if (label := labels[train]) else ()
    for split, label in labels.items():
        if split != train and label and label.split != "train" and label.others == others:
            chosen.setdefault(label.split, split)
    return chosen


def _link(files: Mapping[str, Path], folder: Path) -> None:
    with _creating(folder) as unfinished:
        for link, file in files.items():
            (unfinished / link).parent.mkdir(parents=True, exist_ok=True)
            link_or_copy(file.absolute(), unfinished / link)


@contextlib.contextmanager
def _creating(folder: Path) -> Iterator[Path]:
    """Yield a path that is renamed to ``folder`` at the end."""
    folder.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=folder.parent, prefix=".") as scratch:
        yield (unfinished := Path(scratch, folder.name))
        if not is_complete(folder):
            shutil.rmtree(folder, ignore_errors=True)
            with contextlib.suppress(OSError):  # Another process has just created it.
                replace(unfinished, folder)


def explained(name: HubName, error: Exception) -> HubDataError:
    repository, kind, text = name.repository, type(error).__name__, " ".join(str(error).split())[:400]
    status = getattr(getattr(error, "response", None), "status_code", None)
    if isinstance(error, ImportError):
        return _not_found(name, f"the datasets library is not installed ({text})", f"install it: {INSTALL}")
    if kind == "OfflineModeIsEnabled":
        return _not_found(name, "HF_HUB_OFFLINE is set", shell.unset("HF_HUB_OFFLINE"))
    headers = getattr(getattr(error, "response", None), "headers", {})
    # A 403 without a reason comes from the CDN.
    is_denied = status == 403 and (headers.get("X-Error-Code") or headers.get("X-Error-Message"))
    if kind == "GatedRepoError" or is_denied or "gated dataset" in text:
        why = "you must accept its terms first, or your token lacks read access"
        fix: Fix = (
            f"accept the terms at https://huggingface.co/datasets/{repository} and log in: hf auth login"
        )
    elif status == 429:
        why = "the Hugging Face hub is limiting your requests, and the limit is lower without a login"
        fix = ["log in: hf auth login", "or wait five minutes"]
    elif kind == "RevisionNotFoundError":
        why, fix = (
            f"it has no revision {name.revision}",
            ["name a branch, a tag or a commit", "or leave it out"],
        )
    elif kind in ("RepositoryNotFoundError", "HFValidationError") or status in (401, 404):
        why = "the Hugging Face hub has no such data set, or it is private"
        return _not_found(name, why, "check the name and log in: hf auth login")
    elif isinstance(error, ValueError) and (listed := _LISTED_CONFIGS.search(str(error))):
        return _unknown_config(name, re.findall(r"'([^']+)'", listed[1]))
    elif isinstance(error, ValueError) and "config" in text.lower():
        why, fix = text.partition(" Example of usage")[0], f"name a config: --data {repository}:CONFIG"
    elif (
        status
        or type(error).__module__.startswith("http")
        or isinstance(error, ConnectionError | TimeoutError)
        or "proxy" in text.lower()
    ):
        return _not_found(
            name, f"the Hugging Face hub is not responding ({kind})", route_advice("HF_ENDPOINT")
        )
    else:
        why, fix = f"{kind}: {text}", "download its files yourself, and pass their folder"
    return HubDataError(f"cannot download the data set {repository}", why=why, fix=fix)


def _not_found(name: HubName, why: str, fix: str) -> HubDataError:
    if not name.may_be_path:
        return HubDataError(f"cannot download the data set {name.repository}", why=why, fix=fix)
    return HubDataError(
        f"{name.repository} does not exist in {Path.cwd()}",
        why=f"it was also tried as the name of a data set, but {why}",
        fix=["check the path", f"or, if you meant a data set, {fix}"],
    )

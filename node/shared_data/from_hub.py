"""Pins a data set on the Hugging Face hub by its commit, and downloads its files.

A run's records are made from the repository's own files, not from the Arrow files that the datasets library makes of
them. Those may differ between its versions.
"""

from dataclasses import dataclass
from pathlib import Path

from msgspec import UNSET, structs

from gossamer.node.downloads.hub_data import (
    HubDataError,
    HubName,
    RepositoryFiles,
    download_files,
    find_files,
    link_files,
    log_unused,
)
from gossamer.node.downloads.hub_streams import readable_suffix
from gossamer.node.shared_data.listing import is_hub_path
from gossamer.node.shared_data.records import check_shareable
from gossamer.training.data.parsing.structured_files import FORMATS
from gossamer.training.spec.shared_data import SharedDataSpec


@dataclass(frozen=True, slots=True)
class HubCopy:
    """A data set's training and validation files, linked into ``folder``."""

    name: HubName
    """Its revision is a commit."""
    folder: Path

    @classmethod
    def download(cls, name: HubName, found: RepositoryFiles) -> HubCopy:
        """Download the files, unless the hub's cache has them. Raises GossamerError."""
        log_unused(found.unused_splits)
        name = name._replace(revision=found.commit)
        links = {
            f"{split}/{number:05}{_suffix(name, path)}": path
            for split, paths in found.paths.items()
            for number, path in enumerate(paths)
        }
        check_shareable(size := sum(found.sizes.values()))
        cached = download_files(name, list(links.values()), size)
        folder = link_files(name, dict(zip(links, cached, strict=True)))
        return cls(name, folder)

    @classmethod
    def of(cls, shared: SharedDataSpec) -> HubCopy:
        """Download the data set that ``shared`` names. Raises GossamerError."""
        return cls.download(name := name_in(shared), find_files(name))


def name_in(shared: SharedDataSpec) -> HubName:
    assert shared.name
    parts = shared.revision or None, shared.config or None, shared.split or None
    return HubName(shared.name, *parts, may_be_path=False, slice=shared.slice or None)


def with_name(shared: SharedDataSpec, name: HubName) -> SharedDataSpec:
    parts = {"config": name.config, "split": name.split, "slice": name.slice}
    named = {key: value or UNSET for key, value in parts.items()}
    return structs.replace(shared, name=name.repository, revision=name.revision, **named)


def _suffix(name: HubName, path: str) -> str:
    if is_hub_path(path) and (suffix := readable_suffix(path)):
        return suffix
    raise HubDataError(
        f"the data set {name.repository} cannot be shared by name",
        why=f"members read its files as they are, and {path[:200]!r} is not a {', '.join(FORMATS)} or .txt file",
        fix=[
            f"use the hub's Parquet copy: --data {name.repository}@refs/convert/parquet",
            "or convert it yourself, and pass the folder",
        ],
    )

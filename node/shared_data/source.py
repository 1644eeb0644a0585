"""Obtains a run's shared data and stores it, so that later members can fetch it from this node.

Sources are tried in the same order as for a base model: the run's folder, the user's own copy, the home's other runs
and the Hugging Face cache, and then the hub and other members. Whatever the source, the bytes must match the listing.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Literal

import structlog
import trio

from gossamer.common.background import in_thread
from gossamer.common.errors import GossamerError
from gossamer.gossip.blobs.manifests import BlobMissing
from gossamer.gossip.blobs.store import BlobStore
from gossamer.node.base.base_source import BaseSource
from gossamer.node.downloads import hub
from gossamer.node.downloads.fetch import HubSource, SegmentFetch
from gossamer.node.downloads.files import SegmentFolder
from gossamer.node.downloads.hub_data import HubName, folder_of
from gossamer.node.downloads.providers import BaseProviders
from gossamer.node.downloads.subjects import DATA
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.config_file import LoadedConfig
from gossamer.node.shared_data.from_hub import HubCopy
from gossamer.node.shared_data.listing import Listing, listing_ref
from gossamer.node.shared_data.location import (
    folder_name,
    is_downloaded,
    source_location,
)
from gossamer.node.shared_data.pinning import PinnedFiles, pin_files, select_files
from gossamer.training.data.documents import DataError
from gossamer.training.data.read_report import printable_name
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import TextDataSpec
from gossamer.training.spec.shared_data import MixedSourceSpec, SharedDataSpec

log = structlog.get_logger()


def names_data_set(path: Path, shared: SharedDataSpec) -> bool:
    return (name := HubName.of(path)) is not None and name.repository == shared.name


def warn_of_unused_data(path: Path, why: str) -> None:
    log.warning(
        "this run brings its own data, so yours is neither trained on nor sent", data=str(path), why=why
    )


@dataclass(kw_only=True)
class DataSource:
    """Provides the ``shared`` data of ``spec``. All methods raise GossamerError.

    ``path`` is the user's own data, if any. It is used only if it is exactly the run's.
    """

    spec: RunSpec
    shared: SharedDataSpec
    path: Path | None
    run_folder: Path
    store: BlobStore
    providers: BaseProviders
    downloading: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext
    config: NodeConfig = field(default_factory=NodeConfig)
    configured: LoadedConfig | None = None
    """The settings without the options of the command line, which may be meant for other runs."""
    base: BaseSource | None = None
    """Provides the tokenizer of a Hugging Face model."""
    _own: PinnedFiles | None = None

    async def listing(self) -> Listing:
        """Return the list of the files. This is fast, so call it before any large download."""
        ref, data = listing_ref(self.shared), None
        self.store.pin(ref, "base")
        with contextlib.suppress(BlobMissing):
            data = await self.store.get(ref)
        if data is None or not is_downloaded(self.run_folder, self.shared):
            self._own = await in_thread(self._own_copy)
        if data is None:
            data = await self._obtain_listing()
            await self.store.put(data, owner="base", sync=True)
        return Listing.from_bytes(data, self.shared)

    async def download(self, listing: Listing) -> None:
        """Complete and verify the run's folder, and serve its files."""
        folder, hub_paths = (
            SegmentFolder(self.run_folder, folder_name(self.shared), self.store, DATA),
            listing.hub_paths,
        )
        source = None
        if self.shared.name and self.shared.revision and hub_paths:
            source = HubSource(self.shared.name, self.shared.revision, dataset_paths=hub_paths)
        others = [
            other for other in self.run_folder.parent.glob(f"*/{folder.path.name}") if other != folder.path
        ]
        folder.begin(listing.size)
        lacking = {}
        for number, file in enumerate(listing.local_files):
            copies = [other / file.name for other in others]
            if source is not None:
                cached = partial(hub.downloaded_data, source.name, source.revision, hub_paths[file.name])
                copies += await trio.to_thread.run_sync(cached)
            if not await folder.link(file, copies):
                lacking[number] = file
        if self._own:  # Refuse before the first of many copies.
            folder.check_free_space(sum(file.size for file in lacking.values()))
        for number, file in lacking.items():
            await folder.resume(file, copy_of=self._own.paths[number] if self._own else None)
        folder.check_free_space()
        with self.downloading():
            await SegmentFetch(folder, self.providers, source).run()

    async def _obtain_listing(self) -> bytes:
        if self._own is not None:
            return self._own.listing.to_bytes()
        if self.providers.has_peers:
            try:
                with self.downloading():
                    return bytes(await self.providers.fetch(listing_ref(self.shared), DATA))
            except DataError:
                if not self.shared.name:
                    raise
        if self.shared.name:
            with self.downloading():
                return (await in_thread(self._hub_copy)).listing.to_bytes()
        raise DataError(
            "the data of this run is not on this machine"
            if self.path is None
            else f"{printable_name(self.path)} is not the data of this run",
            why="the run spec identifies the files by hash, and no member is known that could send them",
            fix=[
                f"start it in the home in which its spec was written, with {self.shared.label} unchanged"
                if isinstance(self.shared, MixedSourceSpec)
                else "pass the unchanged files that the spec was written for: --data PATH",
                "or write a new spec: gossamer train new new.toml --data PATH --share-data",
            ],
        )

    def _own_copy(self) -> PinnedFiles | None:
        """Return the user's files if they are the run's. A setting may name data that is meant for other runs."""
        if self.path is None or names_data_set(self.path, self.shared):
            return None
        why = "its files differ from the run's"
        try:
            name = HubName.of(self.path)
            if not self.shared.name and (
                name is None or name.slice
            ):  # A downloaded slice is shared as files.
                rules = replace(
                    source_location(self.run_folder, self.spec, self.shared),
                    path=folder_of(name) if name else self.path,
                )
                selected = select_files(self._source, replace(rules, exclude=self.run_folder.parents[1]))
                is_as_large = sum(each.file.size for each in selected) == self.shared.size_bytes
                if is_as_large and (pinned := pin_files(selected)).matches(self.shared):
                    return pinned
        except GossamerError as error:
            why = error.what
        warn_of_unused_data(self.path, why)
        return None

    def _hub_copy(self) -> PinnedFiles:
        pinned = HubCopy.of(self.shared).pin(
            self._source, source_location(self.run_folder, self.spec, self.shared)
        )
        if not pinned.matches(self.shared):
            raise DataError(
                f"the hub's copy of {self.shared.name} is not the data of this run",
                why="its files do not have the hashes in the run spec",
                fix=[
                    "join with an invite from a running member",
                    "or write a new spec: gossamer train new new.toml",
                ],
            )
        return pinned

    @property
    def _source(self) -> Literal["text", "jsonl"]:
        if isinstance(self.shared, MixedSourceSpec):
            return self.shared.source
        return "text" if isinstance(self.spec.data, TextDataSpec) else "jsonl"

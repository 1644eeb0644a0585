"""Obtains a run's shared data and stores it, so that later members can fetch it from this node.

The sources are the run's folder, the records that wait in the home, the home's other runs, the user's own files or the
hub's, from which the records are written again, and other members. The bytes must always match the listing.
"""

import contextlib
import os
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Literal

import msgspec
import structlog
import trio

from gossamer.common.background import in_thread
from gossamer.common.errors import DiskFull, GossamerError
from gossamer.common.system import shell
from gossamer.gossip.blobs.manifests import Blob, BlobMissing
from gossamer.gossip.blobs.store import BlobStore
from gossamer.node.base.base import files_ref
from gossamer.node.base.base_source import BaseSource
from gossamer.node.downloads import hub
from gossamer.node.downloads.fetch import HubSource, SegmentFetch
from gossamer.node.downloads.files import SegmentedFile, SegmentFolder, segments_of
from gossamer.node.downloads.hub_data import HubName, folder_of
from gossamer.node.downloads.providers import BaseProviders
from gossamer.node.downloads.subjects import DATA
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.config_file import LoadedConfig
from gossamer.node.home.folder import Home
from gossamer.node.migrate.whole_files import find_listed
from gossamer.node.rules.plans import first_plan
from gossamer.node.runs.run_options import read_options
from gossamer.node.shared_data.from_hub import HubCopy
from gossamer.node.shared_data.listing import Listing, listing_ref
from gossamer.node.shared_data.location import (
    FOLDER,
    folder_name,
    is_downloaded,
)
from gossamer.node.shared_data.provenance import Originals, Provenance, changed_originals, unshared_additions
from gossamer.node.shared_data.records import (
    LISTING_FILE,
    OtherRecords,
    RecordWriter,
    discard_waiting,
    waiting_folder,
)
from gossamer.node.shared_data.withdrawals import LEDGER
from gossamer.training.data.documents import DataError
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.parsing.columns import NO_COLUMNS, Columns
from gossamer.training.data.parsing.records import MissingColumn
from gossamer.training.data.read_report import printable_name
from gossamer.training.spec.run_spec import RunSpec, run_id
from gossamer.training.spec.sections import TextDataSpec
from gossamer.training.spec.shared_data import MixedSourceSpec, SharedDataSpec
from gossamer.training.tokens.run_rules import with_source_rules

_GO_ON = "gossamer run --share-whole-files"

log = structlog.get_logger()


def names_data_set(path: Path, shared: SharedDataSpec) -> bool:
    return (name := HubName.of(path)) is not None and name.repository == shared.name


def unused_data(path: Path) -> DataError:
    return DataError(
        f"this run brings its own data, so it cannot train on {printable_name(path)}",
        why="all of its members train on the records that its founder has shared",
        fix=[
            "leave out --data",
            "or, to train on your own data, ask its founder for a run without --share-data",
        ],
    )


def warn_of_unused_setting(path: Path) -> None:
    log.warning("this run brings its own data, so yours is neither trained on nor sent", data=str(path))


@dataclass(kw_only=True)
class DataSource:
    """Provides the ``shared`` data of ``spec``. All methods raise GossamerError.

    ``path`` is the user's own data, if any. It is used only if it gives exactly the run's records.
    """

    spec: RunSpec
    shared: SharedDataSpec
    path: Path | None
    home: Home
    store: BlobStore
    providers: BaseProviders
    downloading: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext
    config: NodeConfig = field(default_factory=NodeConfig)
    configured: LoadedConfig | None = None
    """The settings without the options of the command line, which may be meant for other runs."""
    base: BaseSource | None = None
    """Provides the tokenizer of a Hugging Face model."""
    _has_tried_writing: bool = False

    async def listing(self) -> Listing:
        """Return the list of the files. Call it before any large download."""
        if (self.run_folder / LEDGER).exists():
            raise DataError(
                f"the data of {self.spec.name} had text that was withdrawn from a related run, and is deleted",
                why="a run's records cannot change, so it would share that text again",
                fix=f"go on without that text: gossamer train continue more.toml --run {self.run_folder.name}"
                " --data PATH --share-data",
            )
        ref, data = listing_ref(self.shared), None
        self.store.pin(ref, "base")
        with contextlib.suppress(BlobMissing):
            data = await self.store.get(ref)
        listing = None if data is None else Listing.from_bytes(data, self.shared)
        # A node that only restarts its trainer is serving the files already.
        is_served = listing and self.store.holds(segments_of(listing.local_files[0])[0].ref)
        if not (is_served or (listing and self._withholds(listing))):
            await in_thread(self._check_unchanged, listing)
        if listing is None:
            listing = Listing.from_bytes(data := await self._obtain_listing(), self.shared)
            await self.store.put(data, owner="base", sync=True)
        return listing

    async def download(self, listing: Listing) -> None:
        """Complete and verify the run's folder, and serve its files."""
        store = None if self._withholds(listing) else self.store
        folder = SegmentFolder(self.run_folder, folder_name(self.shared), store, DATA)
        if store is None and not self.shared.name:
            self._explain_withholding()
        source = None
        if self.shared.name and self.shared.revision and listing.hub_paths:
            source = HubSource(self.shared.name, self.shared.revision, dataset_paths=listing.hub_paths)
        folder.begin(listing.size)
        lacking = await self._link(folder, listing, dict(enumerate(listing.local_files)))
        if lacking and not listing.has_whole_files and await self._write_records():
            lacking = await self._link(folder, listing, lacking)
        discard_waiting(self._runs_folder, self.shared)
        own = None
        if lacking and listing.has_whole_files and self._own_path:
            own = await in_thread(find_listed, listing.contents, self._own_path)
        for number, file in lacking.items():
            await folder.resume(file, copy_of=own.get(number) if own else None)
        folder.check_free_space()
        try:
            with self.downloading():
                await SegmentFetch(folder, self.providers, source).run()
        except DataError as error:
            if listing.has_whole_files:
                error.fixes.append(f"or ask its founder to send the run's whole files; there: {_GO_ON}")
            raise

    def _withholds(self, listing: Listing) -> bool:
        """Whole files hold more than the run trains on, so no member passes them on unless it is told to."""
        return listing.has_whole_files and not self.config.share_whole_files

    def _explain_withholding(self) -> None:
        event = (
            "this run's data is whole files, with ignored columns and any secrets, so newcomers do not get it"
        )
        if not self._is_founder:
            log.info(event)
            return
        records = "gossamer train continue more.toml --data PATH --share-data"
        log.warning(
            event, fix=f"to share only records, stop, and then: {records}    or send the files: {_GO_ON}"
        )

    async def _link(
        self, folder: SegmentFolder, listing: Listing, files: dict[int, SegmentedFile]
    ) -> dict[int, SegmentedFile]:
        """Link the ``files`` of which this machine has a copy, and return the others."""
        names = dict.fromkeys(
            [FOLDER, f"{FOLDER}-{self.shared.listing[:16]}"]
        )  # Its place in a mixture may change.
        others = [
            each for name in names for each in self._runs_folder.glob(f"*/{name}") if each != folder.path
        ]
        shared, hub_paths, lacking = self.shared, listing.hub_paths, {}
        for number, file in files.items():
            copies = [other / file.name for other in (waiting_folder(self._runs_folder, shared), *others)]
            if shared.name and shared.revision and hub_paths:
                cached = partial(hub.downloaded_data, shared.name, shared.revision, hub_paths[file.name])
                copies += await trio.to_thread.run_sync(cached)
            if not await folder.link(file, copies):
                lacking[number] = file
        return lacking

    async def _obtain_listing(self) -> bytes:
        if (data := self._waiting_listing()) is not None:
            return data
        # The hub's files may be large, so they wait until the costs have been shown.
        if not (self.shared.name and self.providers.has_peers):
            await self._write_records()
        if self._waiting_listing() is None and self.providers.has_peers:
            try:
                with self.downloading():
                    return bytes(await self.providers.fetch(listing_ref(self.shared), DATA))
            except DataError:
                if not await self._write_records():
                    raise
        if (data := self._waiting_listing()) is None:
            raise self._unavailable()
        return data

    def _waiting_listing(self) -> bytes | None:
        with contextlib.suppress(OSError):
            data = (waiting_folder(self._runs_folder, self.shared) / LISTING_FILE).read_bytes()
            return data if Blob.of(data).ref == listing_ref(self.shared) else None
        return None

    async def _write_records(self) -> bool:
        """Try once to make the records from the hub's files or the user's, and return whether they are the run's."""
        if self._has_tried_writing:
            return False
        self._has_tried_writing = True
        shared, path = self.shared, self._own_path
        known = Provenance.of(self._runs_folder, shared)
        if self.path and (shared.name or not (known or self._may_read(path))):
            if not names_data_set(self.path, shared):
                warn_of_unused_setting(self.path)
            path = None
        if not (shared.name or known or path):
            return False
        pretrained = None
        if shared.fitted_to and self.base and (files := files_ref(self.spec)):
            pretrained = await self.base.pretrained(files, self.spec)
        writer = RecordWriter(
            self._runs_folder, self.spec, pretrained, shared.fitted_to or None, shared.plain_completions
        )
        try:
            with self.downloading() if shared.name else contextlib.nullcontext():
                await in_thread(self._write_with, writer, known, path)
        except DiskFull:
            raise
        except GossamerError as error:
            if shared.name and not self.providers.has_peers and not isinstance(error, OtherRecords):
                raise
            if not shared.name and self._named_path and self.providers.has_peers:
                raise unused_data(self._named_path) from error
            log.info("the run's records cannot be made here", why=error.what)
            return False
        return True

    def _write_with(self, writer: RecordWriter, known: Provenance | None, path: Path | None) -> None:
        shared = self.shared
        write = partial(writer.write, is_own=not shared.name, expected=shared)
        if known:
            write(known.originals.at(self._named_path))
            return
        own = NO_COLUMNS if shared.name else Columns.parse(self.config.columns)
        location = DataLocation(HubCopy.of(shared).folder if shared.name else path, columns=own)
        originals = Originals.of(self._source, with_source_rules(location, self.spec, shared))
        try:
            write(originals)
        except MissingColumn:
            if not self._is_mixed:  # Only the first source of a mixture must have the columns.
                raise
            write(msgspec.structs.replace(originals, columns=NO_COLUMNS))

    def _may_read(self, path: Path | None) -> bool:
        """A setting may name data for other runs, so it is tried only if no member can send the records."""
        return bool(path) and (self._is_mixed or bool(self._named_path) or not self.providers.has_peers)

    def _check_unchanged(self, listing: Listing | None) -> None:
        """Raise DataError if this home has shared its own files, and they have been edited."""
        if self.shared.name or self._keeps_copy:
            return
        if listing and listing.has_whole_files:
            changed = self._changed_whole_files(listing)
        else:
            is_named = self._takes_options and self.config.columns != self._settings.columns
            columns = Columns.parse(self.config.columns) if is_named else None
            changed = changed_originals(self._runs_folder, self.shared, self._named_path, columns)
        if changed:
            raise self._changed(changed)
        if added := unshared_additions(self._runs_folder, self.shared, self.spec):
            change, go_on = "gossamer train change", "gossamer train continue more.toml --share-data"
            log.warning(
                f"files were added to {printable_name(added)}, but the run goes on with the records that it has",
                fix=f"to add them: {change if files_ref(self.spec) else go_on} --data {shell.quote(str(added))}",
            )

    def _changed_whole_files(self, listing: Listing) -> Path | None:
        path = self._own_path if self._is_mixed else self._named_path
        if path and self._is_founder:
            found = find_listed(listing.contents, path)
            return path if found is not None and len(found) < len(listing.files) else None
        return None

    def _changed(self, path: Path) -> DataError:
        known = Provenance.of(self._runs_folder, self.shared)
        columns = ",".join(self.config.columns) or (str(known.originals.columns) if known else "")
        data = shell.join([str(path), *(["--columns", columns] if columns else [])])
        fix = [
            f"share it in a new run: gossamer run --model MODEL --data {data} --share-data --name NEW_NAME",
            f"or write a new spec: gossamer train new new.toml --data {data} --share-data",
        ]
        if is_downloaded(self.run_folder, self.shared):
            copy = shell.quote(str(self.run_folder / FOLDER))
            fix = [
                fix[0],
                f"or keep what was learned: gossamer train continue more.toml --data {data} --share-data",
                f"or go on sharing the old records: gossamer run --run {self.run_folder.name} --data {copy}",
            ]
        return DataError(
            f"{printable_name(path)} differs from the data that this run shares",
            why="a run's records cannot change, so members would still receive those that you have edited or removed",
            fix=fix,
        )

    def _unavailable(self) -> DataError:
        if self.shared.name:
            return DataError(
                f"the hub's copy of {self.shared.name} is not the data of this run",
                why="its records do not have the hashes in the run spec",
                fix=[
                    "join with an invite from a running member",
                    "or write a new spec: gossamer train new new.toml",
                ],
            )
        return DataError(
            "the data of this run is not on this machine"
            if self.path is None
            else f"{printable_name(self.path)} is not the data of this run",
            why="the run spec identifies the records by hash, and no member is known that could send them",
            fix=[
                f"start it in the home in which its spec was written, with {self.shared.label} unchanged"
                if self._is_mixed
                else "pass the unchanged files that the spec was written for, and any --columns: --data PATH",
                "or write a new spec: gossamer train new new.toml --data PATH --share-data",
            ],
        )

    @property
    def run_folder(self) -> Path:
        return self.home.run_folder(run_id(self.spec))

    @property
    def _runs_folder(self) -> Path:
        return self.home.runs_folder

    @property
    def _is_founder(self) -> bool:
        """Only a node that was started from a spec, and not from an invite, can be the founder's."""
        return bool(read_options(self.home, run_id(self.spec)).spec_file)

    @property
    def _is_mixed(self) -> bool:
        return isinstance(self.shared, MixedSourceSpec)

    @property
    def _settings(self) -> NodeConfig:
        return self.configured.config if self.configured else NodeConfig()

    @property
    def _keeps_copy(self) -> bool:
        """Whether the user has chosen the run's own copy as its data."""
        path = self.config.data_path
        return path is not None and Path(os.path.realpath(path)).is_relative_to(self._runs_folder.resolve())

    @property
    def _own_path(self) -> Path | None:
        """What the datasets library has made of a data set counts as the user's files."""
        name = self.path and HubName.of(self.path)
        return folder_of(name) if name else self.path

    @property
    def _named_path(self) -> Path | None:
        """The user's files if an option names them for this run."""
        return self._own_path if self._takes_options and self.path != self._settings.data_path else None

    @property
    def _takes_options(self) -> bool:
        """Whether --data and --columns describe this source. After a change of plan, another may be the first."""
        return (
            not self._is_mixed and self.shared.listing == first_plan(self.spec).shared_sources[0][0].listing
        )

    @property
    def _source(self) -> Literal["text", "jsonl"]:
        if isinstance(self.shared, MixedSourceSpec):
            return self.shared.source
        return "text" if isinstance(self.spec.data, TextDataSpec) else "jsonl"

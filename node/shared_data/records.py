"""Writes the records that a run shares. They are the only form in which data leaves a machine.

The files wait in the home until a node moves them into the folder of their run, whose id is not yet known.
"""

import errno
import shutil
import tempfile
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, cast

import structlog

from gossamer.common.errors import DiskFull
from gossamer.common.formatting import format_bytes
from gossamer.common.system import locks
from gossamer.common.system.access import create_private_folder
from gossamer.common.system.files import replace
from gossamer.gossip.blobs.manifests import Blob
from gossamer.node.downloads.files import segment_hashes
from gossamer.node.shared_data.listing import Format, ListedFile, Listing, Split
from gossamer.node.shared_data.provenance import FOLDER, ContentHash, Originals, Provenance
from gossamer.training.data.documents import DataError, document_bytes
from gossamer.training.data.prepared.lines import line_of, parse_document
from gossamer.training.data.read_report import ReadProgress, ReadReport, printable_name
from gossamer.training.data.shards.store import MAKE_ROOM
from gossamer.training.data.withdrawn import WithdrawnText
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.shared_data import SHARED_BYTES_MAX, SOURCES_MAX, SharedDataSpec

if TYPE_CHECKING:
    from gossamer.node.shared_data.trimming import Trimmer
    from gossamer.training.models.pretrained import Pretrained

LISTING_FILE = "listing"
SCRATCH = "tmp"
PREPARING = "preparing the records to share"

log = structlog.get_logger()


class OtherRecords(DataError):
    """The files do not give the records that a run spec pins."""


@dataclass(frozen=True, slots=True)
class RecordWriter:
    """``pretrained`` and ``context`` decide what the run's model can learn, if it has a tokenizer."""

    runs_folder: Path
    spec: RunSpec
    pretrained: Pretrained | None
    context: int | None
    plain_completions: bool
    withdrawn: WithdrawnText | None = None
    left_out: Counter[str] = field(default_factory=Counter)
    """The bytes of ``withdrawn`` text in each split."""

    def write(
        self, originals: Originals, *, is_own: bool, expected: SharedDataSpec | None = None
    ) -> SharedDataSpec:
        """Write the records to their ``waiting_folder``, and return the section that pins them.

        Raises GossamerError, and OtherRecords if they are not the ``expected`` ones.
        """
        log.info(PREPARING, activity=True)
        stamp, content, report = originals.stamp(self.runs_folder), ContentHash(), ReadReport()
        files = originals.file_hashes(self.runs_folder) if is_own else frozenset()
        with scratch_folder(self.runs_folder) as folder:
            listing = self._write_files(originals, folder, content, report, expected)
            (folder / LISTING_FILE).write_bytes(data := listing.to_bytes())
            ref = Blob.of(data).ref
            section = SharedDataSpec(size_bytes=listing.size, listing=ref.root.hex(), listing_bytes=ref.size)
            if expected and expected.listing != section.listing:
                raise _other_records()
            discard_waiting(self.runs_folder, section)
            replace(folder, waiting_folder(self.runs_folder, section))
        if is_own:
            known = Provenance(originals, stamp, content.digest(), files, is_compared=not self.left_out)
            known.store(self.runs_folder, section)
        if report.skipped:
            log.info("not shared", left_out=report.skipped, brief=[("not sent", report.skipped)])
        return section

    def _write_files(
        self,
        originals: Originals,
        folder: Path,
        content: ContentHash,
        report: ReadReport,
        expected: SharedDataSpec | None,
    ) -> Listing:
        streams: dict[tuple[Split, str], BinaryIO] = {}
        size, progress = 0, ReadProgress(PREPARING)
        with ExitStack() as stack, ThreadPoolExecutor(1) as writer:
            trimmer, writing = None, writer.submit(int)
            for batch in originals.batches(self.runs_folder, report):
                content.add(batch)
                lines = batch.lines
                if batch.documents and (trimmer := trimmer or self._trimmer(stack)):
                    lines = list(map(line_of, trimmer.trim(batch.documents, report)))
                if self.withdrawn:
                    lines = list(self._without_withdrawn(self.withdrawn, batch.split, lines))
                if lines and (key := (batch.split, batch.suffix)) not in streams:
                    streams[key] = stack.enter_context((folder / "".join(key)).open("wb"))
                if data := b"".join(lines):  # It is written while the next batch is read.
                    writing.result()
                    writing = writer.submit(streams[key].write, data)
                progress.add(len(data))
                size += len(data)
                if expected and size > expected.size_bytes:
                    raise _other_records()
                check_shareable(size)
            writing.result()
            if trimmer:
                trimmer.finish()
        if not any(split == "train" for split, _ in streams):
            if self.left_out:
                raise DataError(
                    f"all text in {printable_name(originals.path)} was withdrawn from a run in this home",
                    why="withdrawn text is not shared again",
                    fix="if its author agrees, use another home: --home PATH",
                )
            raise DataError(
                f"there is nothing to train on in {printable_name(originals.path)}",
                why=f"left out: {report.skipped}" if report.skipped else "it is empty",
                fix="see how it is read: gossamer data show --model MODEL --data PATH",
            )
        return _listed(folder, sorted(streams))

    def _without_withdrawn(self, withdrawn: WithdrawnText, split: str, lines: list[bytes]) -> Iterator[bytes]:
        for line in b"".join(lines).splitlines(keepends=True):
            parsed = parse_document(line)
            if parsed is None or (rest := withdrawn.cut_from(parsed[0])) is parsed[0]:
                yield line
                continue
            self.left_out[split] += len(document_bytes(parsed[0])) - (
                len(document_bytes(rest)) if rest else 0
            )
            if rest:
                yield line_of(rest)

    def _trimmer(self, stack: ExitStack) -> Trimmer | None:
        """These imports are slow, and plain text does not need them."""
        from gossamer.node.shared_data.trimming import ByteTrimmer, TokenTrimmer

        if not isinstance(self.spec.model, HuggingFaceSpec):
            return ByteTrimmer()
        if self.pretrained is None or self.context is None:
            return None
        from gossamer.training.tokens.tokenization import ModelEncoder

        encoder = ModelEncoder(self.pretrained, plain_completions=self.plain_completions)
        return TokenTrimmer(stack.enter_context(closing(encoder)), self.context)


def _listed(folder: Path, kinds: list[tuple[Split, str]]) -> Listing:
    """Hash the files, and give them the names that they have in every member's folder."""
    paths, files = [folder / "".join(kind) for kind in kinds], []
    for path, (split, suffix) in zip(paths, kinds, strict=True):
        segments = segment_hashes(path, size := path.stat().st_size)
        files.append(ListedFile(split=split, format=cast(Format, suffix), size=size, segments=segments))
    listing = Listing(tuple(files))
    for path, file in zip(paths, listing.local_files, strict=True):
        replace(path, folder / file.name)
    return listing


def waiting_folder(runs_folder: Path, shared: SharedDataSpec) -> Path:
    return runs_folder / FOLDER / shared.listing[:32]


def discard_waiting(runs_folder: Path, shared: SharedDataSpec) -> None:
    shutil.rmtree(waiting_folder(runs_folder, shared), ignore_errors=True)


@contextmanager
def discarded_on_error(runs_folder: Path) -> Iterator[None]:
    """If the block fails, delete the records that it has written."""
    before = set((runs_folder / FOLDER).glob("*/"))
    try:
        yield
    except BaseException:
        for folder in set((runs_folder / FOLDER).glob("*/")) - before:
            shutil.rmtree(folder, ignore_errors=True)
        raise


@contextmanager
def scratch_folder(runs_folder: Path) -> Iterator[Path]:
    """Yield an empty folder for records. If the process is killed, the next one deletes it."""
    parent = runs_folder / FOLDER
    try:
        for folder in (parent.parents[1], parent.parent, parent):
            create_private_folder(folder)
        _delete_leftovers(parent)
        with (
            tempfile.TemporaryDirectory(prefix=SCRATCH, dir=parent, ignore_cleanup_errors=True) as scratch,
            locks.holding(Path(scratch)),
        ):
            create_private_folder(folder := Path(scratch, "records"))
            yield folder
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            why = f"the records that the run shares are written to {parent}"
            raise DiskFull("not enough disk space for the data", why=why, fix=MAKE_ROOM) from error
        raise DataError(
            f"cannot write to {printable_name(parent)}: {error.strerror}",
            why="the records that the run shares are stored there",
            fix="choose another folder: --home PATH",
        ) from error


def _delete_leftovers(parent: Path) -> None:
    """Delete what killed commands have left, and the oldest records of runs that never started."""
    folders = sorted(filter(Path.is_dir, parent.iterdir()), key=lambda each: -each.stat().st_mtime_ns)
    for folder in [each for each in folders if not each.name.startswith(SCRATCH)][SOURCES_MAX - 1 :]:
        shutil.rmtree(folder, ignore_errors=True)
    delete_scratch(parent.parent)


def delete_scratch(runs_folder: Path) -> None:
    """Version 0.9.0 divided text beside the runs."""
    for folder in [*(runs_folder / FOLDER).glob(f"{SCRATCH}*/"), *runs_folder.glob(".divided-*/")]:
        with suppress(OSError), locks.holding(folder):  # Another command may be writing it.
            shutil.rmtree(folder, ignore_errors=True)


def check_shareable(size: int) -> None:
    """Raise DataError if a run cannot share this many bytes."""
    if size > SHARED_BYTES_MAX:
        raise DataError(
            "the data is too large to share",
            why=f"every member downloads all of it, and the limit is {format_bytes(SHARED_BYTES_MAX)}",
            fix=["share some of its files, or a smaller config or split", "or leave out --share-data"],
        )


def _other_records() -> OtherRecords:
    return OtherRecords("its records differ from the run's")

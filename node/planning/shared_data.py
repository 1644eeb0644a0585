"""``--share-data``: pins the data named on a command line in a run spec, and finds the data of such a spec again."""

import tempfile
from dataclasses import dataclass, replace
from pathlib import Path

import structlog
from msgspec import UNSET, convert, structs, to_builtins

from gossamer.common.errors import UsageError
from gossamer.common.formatting import format_bytes
from gossamer.node.downloads.hub_data import HubName, find_files, local_data
from gossamer.node.downloads.hub_streams import HubStream
from gossamer.node.planning.data_files import DataSummary, is_labelled_file
from gossamer.node.shared_data.from_hub import HubCopy, with_name
from gossamer.node.shared_data.location import is_downloaded, mixed_location, source_location
from gossamer.node.shared_data.provenance import Originals
from gossamer.node.shared_data.records import RecordWriter
from gossamer.node.shared_data.streamed import section_of
from gossamer.node.shared_data.withdrawals import withdrawn_in_home
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import JsonlDataSpec, TextDataSpec
from gossamer.training.spec.shared_data import SharedDataSpec
from gossamer.training.tokens.run_rules import with_run_rules

PART_OF = "a part of "

log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class DataToShare:
    path: Path
    """The file or folder to read on this machine."""
    name: HubName | None = None
    """Its revision is a commit. None if the founder serves the files."""
    from_hub: HubCopy | HubStream | None = None
    repository: str = ""
    """Where the files come from, if the founder serves a part of a data set on the hub."""

    @classmethod
    def of(cls, data: Path | None) -> DataToShare:
        """Download ``data`` if it names a data set on the hub that is not streamed. Raises GossamerError."""
        if data is None:
            raise UsageError("--share-data needs the data to share: name it with --data")
        if is_labelled_file(data):
            raise UsageError("--share-data is for text and records, not for an .npz file")
        if (name := HubName.of(data)) is None:
            return cls(data)
        found = find_files(name)
        pinned = name._replace(revision=found.commit)
        if stream := HubStream.of(name, found):
            return cls(stream.store(pinned), pinned, stream)
        if name.slice or found.reader_options:  # Only the datasets library applies these.
            return cls(local_data(data), repository=name.repository)
        copy = HubCopy.download(name, found)
        return cls(copy.folder, pinned, copy)

    def pinned_in(
        self,
        spec: RunSpec,
        location: DataLocation,
        summary: DataSummary,
        pretrained: Pretrained | None = None,
        runs_folder: Path | None = None,
        *,
        is_checked: bool = False,
    ) -> RunSpec:
        """Return ``spec`` with the hashes of the records that the files at ``location`` give. Raises GossamerError.

        The records that ``pretrained`` cannot learn are left out, and so is withdrawn text, unless the data
        ``is_checked`` for that. The others are kept in a home's ``runs_folder``.
        """
        context = spec.model.context if pretrained and isinstance(spec.model, HuggingFaceSpec) else None
        left_out, withdrawn = 0, None
        if runs_folder and not is_checked:
            withdrawn = withdrawn_in_home(runs_folder, spec.withdrawals or ())
        if isinstance(self.from_hub, HubStream):
            section = section_of(self.from_hub)
            if spec.withdrawals:
                log.warning("streamed data cannot be searched for the text that was withdrawn from this run")
        else:
            originals = Originals.of(summary.source, with_run_rules(location, with_shared_data(spec, None)))
            with tempfile.TemporaryDirectory(prefix="gossamer-", ignore_cleanup_errors=True) as scratch:
                folder = runs_folder or Path(scratch, "runs")
                writer = RecordWriter(
                    folder, spec, pretrained, context, location.plain_completions, withdrawn
                )
                section = writer.write(originals, is_own=self.name is None)
            section, left_out = structs.replace(section, fitted_to=context or UNSET), writer.left_out.total()
        if left_out:
            log.warning(f"{format_bytes(left_out)} of this data was withdrawn from a run, and is left out")
        name = None if left_out else self.name  # The hub's files have the withdrawn text.
        repository = self.name.repository if self.name else self.repository
        section = (
            with_name(section, name) if name else structs.replace(section, made_from=repository or UNSET)
        )
        fields = to_builtins(section) | {
            "description": PART_OF * bool(left_out) + summary.amount,
            "columns": [f"{field}={column}" for field, column in location.columns.pairs if name],
            "plain_completions": location.plain_completions,
        }
        try:
            return with_shared_data(spec, convert(fields, SharedDataSpec))
        except ValueError as error:
            raise UsageError(f"this run cannot share its data: {error}") from error


def with_shared_data(spec: RunSpec, shared: SharedDataSpec | None) -> RunSpec:
    """Return ``spec`` with another ``[data.shared]`` section, or with none."""
    if not isinstance(spec.data, TextDataSpec | JsonlDataSpec):
        return spec
    mixed = spec.data.mixed if shared else UNSET
    return structs.replace(spec, data=structs.replace(spec.data, shared=shared or UNSET, mixed=mixed))


def stored_location(spec: RunSpec, run_folder: Path) -> DataLocation | None:
    """Return where the shared data of ``spec`` is, downloading it from the hub if possible. Raises GossamerError.

    Return None if it is the founder's files, and ``run_folder`` does not have them.
    """
    locations = []
    for shared, _ in spec.shared_sources:
        location = replace(source_location(run_folder, spec, shared), cache=None)
        if not (location.remote or is_downloaded(run_folder, shared)):
            if not shared.name:
                return None
            location = replace(location, path=HubCopy.of(shared).folder)
        locations.append(location)
    return mixed_location(spec, locations)

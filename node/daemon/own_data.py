"""Checks a member's own files before its node trains on them or shares them."""

from dataclasses import dataclass
from pathlib import Path

import structlog

from gossamer.common.errors import GossamerError
from gossamer.common.system import shell
from gossamer.common.system.files import exists
from gossamer.node.daemon.node_start import NodeStart
from gossamer.node.downloads.hub_data import HubName, folder_of
from gossamer.node.home import run_files
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home
from gossamer.node.runs.run_options import has_been_up
from gossamer.node.shared_data.location import folder_name, is_downloaded
from gossamer.node.shared_data.origins import origin_of
from gossamer.node.shared_data.provenance import Provenance
from gossamer.node.shared_data.records import waiting_folder
from gossamer.node.shared_data.source import names_data_set, unused_data
from gossamer.training.data.documents import DataError
from gossamer.training.data.files.text_files import DataFile, find_files
from gossamer.training.data.parsing.columns import Columns
from gossamer.training.data.read_report import ReadReport, printable_name
from gossamer.training.privacy.ledger import Ledger
from gossamer.training.privacy.protection import first_protected
from gossamer.training.spec.run_spec import RunSpec, run_id
from gossamer.training.spec.sections import JsonlDataSpec, TextDataSpec

JOINED_FILE = run_files.JOINED
"""Marks the folder of a run whose shared data is someone else's."""

log = structlog.get_logger()


class ProtectedRecords(GossamerError):
    """A run without differential privacy would use records that this home has protected with it."""

    settings = DataError.settings


def check_data_is_used(start: NodeStart, spec: RunSpec) -> None:
    """Raise DataError if the command names data, although the run has no use for any."""
    shared, path = spec.shared_data, start.config.data_path
    if not (shared and path and start.was_given("data_path")) or names_data_set(path, shared):
        return
    folder = start.home.run_folder(start.run_id)
    has_anothers = (folder / JOINED_FILE).exists() and is_downloaded(folder, shared)
    if start.started_by == "join" or shared.name or has_anothers:
        raise unused_data(path)


@dataclass(frozen=True, slots=True)
class OwnData:
    home: Home
    config: NodeConfig
    spec: RunSpec

    def check_at_start(self, *, is_first_join: bool) -> None:
        """Raises GossamerError."""
        if is_first_join and self.spec.shared_data:
            with self.home.translate_errors():
                (self._run_folder / JOINED_FILE).touch()
        if not (self.spec.shared_data and has_been_up(self.home, run_id(self.spec))):  # The copy is fixed.
            self._name_sensitive_files()
        self.refuse_protected_records()

    def refuse_protected_records(self) -> None:
        """Raise ProtectedRecords if the run would reveal any, or LedgerError."""
        if self.spec.privacy or not exists(self.home.privacy_folder):
            return
        ledger, columns = Ledger(self.home.privacy_folder), Columns.parse(self.config.columns)
        for path in self._paths(with_copies=True):
            if file := first_protected(ledger, self._files(path, ReadReport()), columns):
                raise self._refusal(path, file, columns)

    def _name_sensitive_files(self) -> None:
        """The trainer's summary may come from its cache, or describe a shared copy."""
        for path in self._paths(with_copies=False):
            self._files(path, report := ReadReport())
            if remarks := "; ".join(report.sensitive_files()):
                log.warning(f"in {printable_name(path)}, {remarks}")

    def _paths(self, *, with_copies: bool) -> list[Path]:
        """A founder's data is not examined: a refusal would reveal that this member has one of its records."""
        spec, own = self.spec, self.config.data_path
        if (
            not isinstance(spec.data, TextDataSpec | JsonlDataSpec)
            or (self._run_folder / JOINED_FILE).exists()
        ):
            return []
        if not spec.shared_data:
            return [own] if own and self.config.train else []
        sources = [shared for shared, _ in spec.shared_sources]
        runs = self.home.runs_folder
        paths = [own, *(origin_of(self.home, shared) for shared in sources[1:])]
        paths += [known.originals.path for shared in sources if (known := Provenance.of(runs, shared))]
        for shared in sources if with_copies else ():
            paths += [waiting_folder(runs, shared), self._run_folder / folder_name(shared)]
        return list(dict.fromkeys(path.absolute() if path.exists() else path for path in paths if path))

    def _files(self, path: Path, report: ReadReport) -> list[DataFile]:
        is_copy = path.is_relative_to(self.home.runs_folder)
        try:
            folder = folder_of(name) if (name := HubName.of(path)) else path
            return find_files(folder, None if is_copy else self.home.data_folder, report)
        except DataError, ImportError:  # Whatever reads the data says what is wrong.
            return []

    def _refusal(self, path: Path, file: DataFile, columns: Columns) -> ProtectedRecords:
        options = shell.join([str(path), *(["--columns", str(columns)] if columns else [])])
        return ProtectedRecords(
            f"{printable_name(file.path)} has records that you have protected with differential privacy,"
            f" but the run {self.spec.name} would use them without it",
            why="its members would get these records, or learn from them without noise",
            fix=[
                "use other data, or start or join a run with --epsilon",
                f"or give the protection up for good, and start again: gossamer data unprotect --data {options}",
            ],
        )

    @property
    def _run_folder(self) -> Path:
        return self.home.run_folder(run_id(self.spec))

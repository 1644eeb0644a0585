"""Checks a member's own files before its node trains on them or shares them."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import structlog

from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home
from gossamer.node.shared_data.origins import origin_of
from gossamer.training.data.documents import DataError
from gossamer.training.data.files.text_files import find_files
from gossamer.training.data.read_report import ReadReport, printable_name
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import JsonlDataSpec, TextDataSpec

log = structlog.get_logger()


def name_sensitive_files(home: Home, config: NodeConfig, spec: RunSpec) -> None:
    """The trainer's summary may come from its cache, or describe a shared copy, so it cannot be relied on for this."""
    for path in _own_paths(home, config, spec):
        report = ReadReport()
        with suppress(DataError):  # Whatever reads the data says what is wrong.
            find_files(path, home.data_folder, report)
        if remarks := "; ".join(report.sensitive_files()):
            log.warning(f"in {printable_name(path)}, {remarks}")


def _own_paths(home: Home, config: NodeConfig, spec: RunSpec) -> list[Path]:
    if not isinstance(spec.data, TextDataSpec | JsonlDataSpec):
        return []
    paths = [config.data_path, *(origin_of(home, shared) for shared, _ in spec.shared_sources[1:])]
    return [path for path in paths if path]

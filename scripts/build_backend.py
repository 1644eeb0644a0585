"""Build backend that wraps setuptools and adds a .pth file for old systemd units.

Before 0.1 the command line was the module ``cli``, and units written by ``gossamer service install`` at that
time start nodes with ``python -m cli``. That name is no longer installed, because it clashes with other
projects. Python runs the .pth file at startup, and the file redirects ``-m cli`` to Gossamer's command line.
"""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from zipfile import ZIP_DEFLATED, ZipFile

from setuptools import build_meta
from setuptools.build_meta import *  # noqa: F403 - the other hooks are its own

PTH_NAME = "gossamer-old-units.pth"
PTH_LINE = (
    b'import sys; ["-m", "cli"] in (sys.orig_argv[1:3], sys.orig_argv[2:4])'
    b' and __import__("gossamer.cli.legacy_entry")\n'
)
Settings = Mapping[str, Any] | None


def build_wheel(folder: str, config_settings: Settings = None, metadata_directory: str | None = None) -> str:
    """Build a wheel with setuptools and add the .pth file."""
    return _add_pth_file(folder, build_meta.build_wheel(folder, config_settings, metadata_directory))


def build_editable(
    folder: str, config_settings: Settings = None, metadata_directory: str | None = None
) -> str:
    """Build an editable wheel with setuptools and add the .pth file."""
    return _add_pth_file(folder, build_meta.build_editable(folder, config_settings, metadata_directory))


def _add_pth_file(folder: str, name: str) -> str:
    wheel = Path(folder, name)
    original = wheel.rename(wheel.with_suffix(".without"))
    digest = base64.urlsafe_b64encode(hashlib.sha256(PTH_LINE).digest()).rstrip(b"=")
    with ZipFile(original) as old, ZipFile(wheel, "w", ZIP_DEFLATED) as new:
        new.writestr(PTH_NAME, PTH_LINE)
        for entry in old.infolist():
            content = old.read(entry)
            if entry.filename.endswith(".dist-info/RECORD"):
                content += b"%s,sha256=%s,%d\n" % (PTH_NAME.encode(), digest, len(PTH_LINE))
            new.writestr(entry, content)
    original.unlink()
    return name

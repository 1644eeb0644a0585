"""Builds what is installed: setuptools does, and one file is added that old services need.

Until 0.1 the command line was the module ``cli``, and systemd units that ``gossamer service install`` wrote then start
nodes by ``python -m cli``. Nothing of that name is installed any more, because other projects have modules called so
too. Python reads the added file at its start: where it is told to run ``-m cli``, it finds ours.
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

FILE = "gossamer-old-units.pth"
LINE = (
    b'import sys; ["-m", "cli"] in (sys.orig_argv[1:3], sys.orig_argv[2:4])'
    b' and __import__("gossamer.cli.legacy_entry")\n'
)
Settings = Mapping[str, Any] | None


def build_wheel(folder: str, config_settings: Settings = None, metadata_directory: str | None = None) -> str:
    """That of setuptools, and the file."""
    return _with_the_file(folder, build_meta.build_wheel(folder, config_settings, metadata_directory))


def build_editable(
    folder: str, config_settings: Settings = None, metadata_directory: str | None = None
) -> str:
    """That of setuptools, and the file."""
    return _with_the_file(folder, build_meta.build_editable(folder, config_settings, metadata_directory))


def _with_the_file(folder: str, name: str) -> str:
    wheel = Path(folder, name)
    without = wheel.rename(wheel.with_suffix(".without"))
    digest = base64.urlsafe_b64encode(hashlib.sha256(LINE).digest()).rstrip(b"=")
    with ZipFile(without) as old, ZipFile(wheel, "w", ZIP_DEFLATED) as new:
        new.writestr(FILE, LINE)
        for entry in old.infolist():
            content = old.read(entry)
            if entry.filename.endswith(".dist-info/RECORD"):
                content += b"%s,sha256=%s,%d\n" % (FILE.encode(), digest, len(LINE))
            new.writestr(entry, content)
    without.unlink()
    return name

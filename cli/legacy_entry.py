"""Lets ``python -m cli`` start a node, as services do that were installed when the command line had that name.

Imported by a file that is installed beside the package (scripts/build_backend.py), in such processes alone.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec
from importlib.util import spec_from_file_location
from pathlib import Path
from types import ModuleType

import gossamer


class _OldName(MetaPathFinder):
    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name != "cli":
            return None
        return spec_from_file_location(name, Path(gossamer.__file__).with_name("__main__.py"))


sys.meta_path.append(_OldName())

"""Keep ``python -m cli`` working for services that were installed with that entry point.

A file installed next to the package (see scripts/build_backend.py) imports this module, in those processes only.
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

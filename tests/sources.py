"""Where the package's source files are in a checkout, which may lack the symbolic links in ``gossamer/``."""

import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[1]
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))
FOLDERS: dict[str, str] = PYPROJECT["tool"]["setuptools"]["package-dir"]
"""The top-level folders that are installed, by the name under which they are imported."""


def source_files() -> list[Path]:
    """Return every Python file of the package once. ``rglob`` does not follow the links."""
    return sorted(file for folder in FOLDERS.values() for file in (ROOT / folder).rglob("*.py"))

"""Where the package's source files are in a checkout, which may lack the symbolic links in ``gossamer/``."""

import os
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[1]
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))
FOLDERS: dict[str, str] = PYPROJECT["tool"]["setuptools"]["package-dir"]
"""The top-level folders that are installed, by the name under which they are imported."""


def source_files() -> list[Path]:
    """Return every Python file of the package once. ``rglob`` does not follow the links."""
    return sorted(file for folder in FOLDERS.values() for file in (ROOT / folder).rglob("*.py"))


def copy_checkout(copy: Path) -> Path:
    """Copy the sources as git writes them with ``core.symlinks=false``."""
    links = set(FOLDERS.values()) - {"gossamer"}
    for folder in (*links, "gossamer", "scripts"):
        skipped = "__pycache__", "_kernels*", *(links if folder == "gossamer" else ())
        shutil.copytree(ROOT / folder, copy / folder, ignore=shutil.ignore_patterns(*skipped))
    for name in links:
        (copy / "gossamer" / name).write_text(f"../{name}")
    for name in ("pyproject.toml", "MANIFEST.in", "constraints.txt", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, copy)
    return copy


def build_wheel(checkout: Path, out: Path) -> tuple[Path, str]:
    """Build a wheel without a C compiler, and return it with the build's output."""
    code = "import sys; sys.path[0] = 'scripts'; import build_backend; build_backend.build_wheel(sys.argv[1])"
    environment = os.environ | {"CC": "false"}
    done = subprocess.run(
        [sys.executable, "-c", code, out], cwd=checkout, env=environment, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    (wheel,) = out.glob("*-any.whl")
    return wheel, done.stdout + done.stderr

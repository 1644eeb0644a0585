"""Packaging: the wheel installs one package, plus a shim for services that still run ``python -m cli``."""

import ast
import base64
import hashlib
import os
import shutil
import subprocess
import sys
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType
from zipfile import ZipFile

import pytest
import setuptools  # noqa: F401 - its import fails once another test has imported pip or distutils

from tests.sources import FOLDERS, ROOT


@pytest.fixture
def backend() -> ModuleType:
    """The build backend, imported from scripts/."""
    spec = spec_from_file_location("build_backend", ROOT / "scripts" / "build_backend.py")
    assert spec is not None
    assert spec.loader is not None
    module = module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def test_wheel_contains_and_lists_the_legacy_pth_file(
    backend: ModuleType, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def build(folder: str, *_: object) -> str:
        with ZipFile(Path(folder, "x.whl"), "w") as wheel:
            wheel.writestr("gossamer/__init__.py", "")
            wheel.writestr("gossamer-1.dist-info/RECORD", "gossamer/__init__.py,,\n")
        return "x.whl"

    monkeypatch.setattr(backend.build_meta, "build_wheel", build)
    monkeypatch.setattr(backend.build_meta, "build_editable", build)
    for hook in (backend.build_wheel, backend.build_editable):
        with ZipFile(tmp_path / hook(str(tmp_path))) as wheel:
            line = wheel.read("gossamer-old-units.pth")
            record = wheel.read("gossamer-1.dist-info/RECORD").decode().splitlines()
        digest = base64.urlsafe_b64encode(hashlib.sha256(line).digest()).decode().rstrip("=")
        assert record == [
            "gossamer/__init__.py,,",
            f"gossamer-old-units.pth,sha256={digest},{len(line)}",
        ]
        assert isinstance(ast.parse(line).body[0], ast.Import), "site runs lines that begin with import"
    assert [file.name for file in tmp_path.iterdir()] == ["x.whl"]


def test_pth_line_only_affects_the_legacy_command(backend: ModuleType, tmp_path: Path) -> None:
    code = backend.PTH_LINE.decode() + "\nprint('gossamer' in sys.modules)"
    plain = subprocess.run([sys.executable, "-P", "-c", code], capture_output=True, text=True, check=True)
    assert plain.stdout == "False\n"
    # Start it as an old service unit does. The site module runs the line before the module is looked up.
    site = tmp_path / "site"
    site.mkdir()
    (site / "sitecustomize.py").write_bytes(backend.PTH_LINE)
    legacy = subprocess.run(
        [sys.executable, "-P", "-m", "cli", "--help"],
        env={"PYTHONPATH": str(site), "NO_COLOR": "1"},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )
    assert legacy.returncode == 0, legacy.stderr
    assert "testnet" in legacy.stdout


@pytest.fixture(scope="module")
def checkout(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of the sources as git writes them with ``core.symlinks=false``."""
    copy = tmp_path_factory.mktemp("checkout")
    links = set(FOLDERS.values()) - {"gossamer"}
    for folder in (*links, "gossamer", "scripts"):
        skipped = "__pycache__", "_kernels*", *(links if folder == "gossamer" else ())
        shutil.copytree(ROOT / folder, copy / folder, ignore=shutil.ignore_patterns(*skipped))
    for name in links:
        (copy / "gossamer" / name).write_text(f"../{name}")
    for name in ("pyproject.toml", "setup.py", "MANIFEST.in", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, copy)
    return copy


def python(*arguments: str | Path, folder: Path, **variables: str) -> str:
    """Run Python in ``folder``, which comes first on its path, and return what it prints."""
    result = subprocess.run(
        [sys.executable, *arguments], cwd=folder, env=os.environ | variables, capture_output=True, text=True
    )
    assert result.returncode == 0, result.stderr
    return result.stdout + result.stderr


def test_checkout_without_symlinks_runs(checkout: Path) -> None:
    code = f"import {', '.join(FOLDERS)}; print({', '.join(f'{name}.__path__[0]' for name in FOLDERS)}, sep='\\n')"
    found = python("-c", code, folder=checkout).splitlines()
    assert found == [str(checkout / folder) for folder in FOLDERS.values()]
    assert "testnet" in python("-m", "gossamer", "--help", folder=checkout)


def test_checkout_without_symlinks_builds_a_complete_wheel(checkout: Path, tmp_path: Path) -> None:
    code = "import sys; sys.path[0] = 'scripts'; import build_backend; build_backend.build_wheel(sys.argv[1])"
    python("-c", code, tmp_path, folder=checkout, CC="false")
    (wheel,) = tmp_path.glob("*.whl")
    expected = {
        "/".join([*package.split("."), *file.relative_to(checkout / folder).parts])
        for package, folder in FOLDERS.items()
        for file in (checkout / folder).rglob("*.*")
        if file.is_file() and file.suffix not in (".pyc", ".c", ".h")
    }
    with ZipFile(wheel) as archive:
        assert {name for name in archive.namelist() if name.startswith("gossamer/")} == expected


def test_type_checkers_have_a_link_to_every_folder() -> None:
    for folder in set(FOLDERS.values()) - {"gossamer"}:
        link = ROOT / "gossamer" / folder
        assert (os.readlink(link) if link.is_symlink() else link.read_text()) == f"../{folder}"

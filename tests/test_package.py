"""Packaging: any checkout builds a wheel with one package and its kernels."""

import base64
import hashlib
import os
import shutil
import subprocess
import sys
from importlib import import_module
from pathlib import Path
from types import ModuleType
from zipfile import ZipFile

import pytest
import setuptools  # noqa: F401 - its import fails once another test has imported pip or distutils
from packaging.requirements import Requirement
from packaging.tags import sys_tags
from packaging.utils import parse_wheel_filename

from tests.sources import FOLDERS, ROOT, build_wheel, copy_checkout


@pytest.fixture
def backend(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    """The build backend, imported from scripts/."""
    monkeypatch.syspath_prepend(ROOT / "scripts")
    return import_module("build_backend")


@pytest.mark.parametrize("hook", ["build_wheel", "build_editable"])
def test_build_adds_the_kernels(
    backend: ModuleType, hook: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def build_pure(folder: str, *_: object) -> str:
        Path(folder).mkdir(exist_ok=True)
        with ZipFile(Path(folder, "gossamer-1-py3-none-any.whl"), "w") as wheel:
            wheel.writestr("gossamer-1.dist-info/WHEEL", "Root-Is-Purelib: true\nTag: py3-none-any\n")
            wheel.writestr("gossamer-1.dist-info/RECORD", "")
        return "gossamer-1-py3-none-any.whl"

    def compile_kernels(_: object, folder: Path) -> list[Path]:
        (folder / "_kernels_portable.so").write_text("code")
        return [folder / "_kernels_portable.so"]

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(backend.build_meta, hook, build_pure)
    monkeypatch.setattr(backend.kernel_build.Compiler, "build", compile_kernels)
    monkeypatch.setattr(backend.kernel_build, "SOURCE", tmp_path / "kernels.c")
    name = getattr(backend, hook)("dist")
    with ZipFile(tmp_path / "dist" / name) as wheel:
        files = {name: wheel.read(name) for name in wheel.namelist()}

    (tag,) = parse_wheel_filename(name)[-1]
    assert tag in set(sys_tags())
    assert f"Tag: {tag}\n".encode() in files["gossamer-1.dist-info/WHEEL"]
    if hook == "build_editable":
        assert (tmp_path / "_kernels_portable.so").read_text() == "code"
        return
    assert tag.platform != "any"
    assert files["gossamer/training/_kernels_portable.so"] == b"code"
    *record, last = files.pop("gossamer-1.dist-info/RECORD").decode().splitlines()
    assert last == "gossamer-1.dist-info/RECORD,,"
    for line, (path, content) in zip(record, files.items(), strict=True):
        digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).decode().rstrip("=")
        assert line == f"{path},sha256={digest},{len(content)}"


@pytest.mark.parametrize(
    ("tag", "has_cc", "target"),
    [
        ("manylinux_2_28_x86_64", True, None),
        ("manylinux_2_28_aarch64", False, "aarch64-linux-gnu.2.28"),
        ("win_amd64", True, "x86_64-windows-gnu"),
        ("linux_ppc64le", False, None),
    ],
)
def test_zig_is_requested_only_where_it_is_needed_and_works(
    backend: ModuleType, monkeypatch: pytest.MonkeyPatch, tag: str, has_cc: bool, target: str | None
) -> None:
    monkeypatch.delenv("CC", raising=False)
    monkeypatch.setattr(shutil, "which", lambda name: name if has_cc else None)
    monkeypatch.setattr(backend, "platform_tags", lambda: iter([tag]))
    requested = [Requirement(each).name for each in backend.get_requires_for_build_wheel()]
    assert requested == (["ziglang"] if target else [])
    assert (target or "cc") in backend.kernel_build.native([tag]).compile


@pytest.fixture(scope="module")
def checkout(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return copy_checkout(tmp_path_factory.mktemp("checkout"))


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
    stale = checkout / "build" / "lib" / "gossamer" / "deleted_module.py"
    stale.parent.mkdir(parents=True)
    stale.touch()
    wheel, output = build_wheel(checkout, tmp_path)
    assert "kernels were not compiled" in output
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


def test_git_for_windows_keeps_line_endings(tmp_path: Path) -> None:
    if not shutil.which("git"):
        pytest.skip("git is not installed")
    shutil.copy(ROOT / ".gitattributes", tmp_path)
    (script := tmp_path / "run").write_bytes(b"one\ntwo\n")
    git = ["git", "-C", tmp_path, "-c", "core.autocrlf=true"]
    subprocess.run([*git, "init", "--quiet"], check=True)
    subprocess.run([*git, "add", "."], check=True)
    script.unlink()
    subprocess.run([*git, "checkout", "--", "run"], check=True)
    assert script.read_bytes() == b"one\ntwo\n"

"""Packaging: the wheel installs one package, plus a shim for services that still run ``python -m cli``."""

import ast
import base64
import hashlib
import shutil
import subprocess
import sys
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType
from zipfile import ZipFile

import pytest
import setuptools  # noqa: F401 - its import fails once another test has imported pip or distutils

ROOT = Path(__file__).parents[1]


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


@pytest.mark.parametrize(
    "command", [[sys.executable, "setup.py", "bdist_wheel"], ["bash", "scripts/preflight.sh"]]
)
def test_a_checkout_without_symlinks_is_refused(tmp_path: Path, command: list[str]) -> None:
    (tmp_path / "gossamer").mkdir()
    (tmp_path / "gossamer" / "cli").write_text("../cli")  # as git writes it with core.symlinks=false
    shutil.copy(ROOT / "setup.py", tmp_path)
    shutil.copytree(ROOT / "scripts", tmp_path / "scripts")
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert result.returncode == 1
    assert "git config core.symlinks true" in result.stderr


def test_windows_gets_a_message_instead_of_a_traceback() -> None:
    code = "import sys; sys.platform = 'win32'; sys.modules['fcntl'] = None; import gossamer.cli.main"
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert result.returncode == 1
    assert result.stderr.startswith("error native Windows is not supported")
    assert "wsl --install" in result.stderr

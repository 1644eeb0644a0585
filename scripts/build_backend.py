"""Build backend that wraps setuptools, and adds the C kernels to its wheels.

The kernels are optional: if they cannot be compiled, the wheel is built without them. They are plain shared libraries,
so a wheel depends on the platform but not on the version of Python.
"""

import base64
import hashlib
import shutil
import stat
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from subprocess import CalledProcessError
from tempfile import TemporaryDirectory
from typing import Any
from zipfile import ZIP_DEFLATED, ZipFile, ZipInfo

import kernel_build
from packaging.tags import platform_tags
from setuptools import build_meta
from setuptools.build_meta import *  # noqa: F403 - the other hooks are its own

Settings = Mapping[str, Any] | None
CONSTRAINTS = Path(__file__).parents[1] / "constraints.txt"
"""A wheel carries them for the install script."""


def get_requires_for_build_wheel(config_settings: Settings = None) -> list[str]:
    """Ask for zig if this machine has no suitable compiler."""
    return list(kernel_build.native(list(platform_tags())).requirements)


get_requires_for_build_editable = get_requires_for_build_wheel


def build_wheel(folder: str, config_settings: Settings = None, metadata_directory: str | None = None) -> str:
    """Build a wheel for this machine."""
    with TemporaryDirectory() as scratch:
        pure = build_pure_wheel(Path(scratch), config_settings, metadata_directory)
        libraries = _native_kernels(Path(scratch))
        return complete_wheel(
            pure, Path(folder), libraries, next(platform_tags()) if libraries else "any"
        ).name


def build_editable(
    folder: str, config_settings: Settings = None, metadata_directory: str | None = None
) -> str:
    """Build an editable wheel, and put the kernels next to their source."""
    with TemporaryDirectory() as scratch:
        for library in _native_kernels(Path(scratch)):
            installed = kernel_build.SOURCE.with_name(library.name)
            installed.unlink(missing_ok=True)  # Overwriting it would crash the nodes that have it mapped.
            shutil.copy(library, installed)
    return build_meta.build_editable(folder, config_settings, metadata_directory)


def build_pure_wheel(folder: Path, settings: Settings = None, metadata_directory: str | None = None) -> Path:
    """Build a wheel with only what setuptools collects."""
    shutil.rmtree(
        "build/lib", ignore_errors=True
    )  # setuptools would include modules that have since been deleted.
    return folder / build_meta.build_wheel(str(folder), settings, metadata_directory)


def complete_wheel(pure: Path, folder: Path, libraries: Sequence[Path], platform: str) -> Path:
    """Copy a pure wheel into ``folder``, with the kernels' ``libraries`` and a ``platform`` tag."""
    with ZipFile(pure) as archive:
        files = {name: archive.read(name) for name in archive.namelist()}
    (info,) = (name.removesuffix("/RECORD") for name in files if name.endswith(".dist-info/RECORD"))
    del files[f"{info}/RECORD"]
    added = {f"gossamer/training/{library.name}": library.read_bytes() for library in libraries}
    files = added | files | {f"{info}/constraints.txt": CONSTRAINTS.read_bytes()}
    if libraries:
        description = files[f"{info}/WHEEL"].replace(b"Purelib: true", b"Purelib: false")
        files[f"{info}/WHEEL"] = description.replace(b"py3-none-any", f"py3-none-{platform}".encode())
    record = [_record_line(name, content) for name, content in files.items()]
    files[f"{info}/RECORD"] = "\n".join([*record, f"{info}/RECORD,,\n"]).encode()
    folder.mkdir(parents=True, exist_ok=True)
    wheel = folder / pure.name.replace("-any.whl", f"-{platform}.whl")
    with ZipFile(wheel, "w") as archive:
        for name, content in files.items():
            entry = ZipInfo(name)
            entry.external_attr = (stat.S_IFREG | 0o644) << 16
            archive.writestr(entry, content, ZIP_DEFLATED)
    return wheel


def _record_line(name: str, content: bytes) -> str:
    digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).rstrip(b"=")
    return f"{name},sha256={digest.decode()},{len(content)}"


def _native_kernels(folder: Path) -> list[Path]:
    try:
        return kernel_build.native(list(platform_tags())).build(folder)
    except (OSError, CalledProcessError) as error:
        print(f"warning: the C kernels were not compiled: {error}", file=sys.stderr)  # noqa: T201
        return []

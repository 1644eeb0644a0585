"""Checks that this machine can run Gossamer before any large download. It needs only the standard library."""

import ctypes
import os
import platform
import re
import shutil
import sys
from pathlib import Path

GLIBC_MIN, MACOS_MIN, WINDOWS_MIN = (2, 28), (14,), (10,)
RUNTIME_MIN = (14, 44)
"""Of Visual C++. Triton for Windows is linked with it, and PyTorch fails with one from before 2022."""
RUNTIME_PACKAGE, RUNTIME_URL = "Microsoft.VCRedist.2015+.x64", "https://aka.ms/vc14/vc_redist.x64.exe"
RUNTIME_FIX = f"download and run {RUNTIME_URL}"
GB = 10**9
SPARE_BYTES = GB // 2


class InstallError(Exception):
    def __init__(self, what: str, fix: str) -> None:
        super().__init__(f"error {what}\nfix   {fix}")


def system_version() -> tuple[str, tuple[int, ...], tuple[int, ...]]:
    """Return the name of what decides whether PyTorch has a build, its version here and the lowest one."""
    name, text, lowest = {
        "Windows": ("Windows", platform.version(), WINDOWS_MIN),
        "Darwin": ("macOS", platform.mac_ver()[0], MACOS_MIN),
    }.get(platform.system(), ("glibc", platform.libc_ver()[1], GLIBC_MIN))
    return name, tuple(map(int, re.findall(r"\d+", text))), lowest


def check_system() -> None:
    """Raises InstallError."""
    name, version, lowest = system_version()
    processor = platform.machine().lower()
    if processor not in (("arm64",) if name == "macOS" else ("x86_64", "amd64", "aarch64", "arm64")):
        raise InstallError(
            f"PyTorch has no build for {platform.system()} on {processor}",
            "use a 64-bit PC, or a Mac with Apple silicon and a terminal without Rosetta",
        )
    if version < lowest:
        raise InstallError(
            f"PyTorch needs {name} {_dotted(lowest)} or later, and this machine has {_dotted(version) or 'none'}",
            "update the system, or use another machine",
        )


def runtime_problem() -> str:
    """Say what is wrong with the Visual C++ runtime of Windows, or return an empty string."""
    version = file_version(Path(os.environ["SYSTEMROOT"], "System32", "msvcp140.dll"))
    found = f"this PC has {_dotted(version) or 'none'}"
    needed = f"PyTorch needs Microsoft's Visual C++ runtime {_dotted(RUNTIME_MIN)} or later"
    return f"{needed}, and {found}" if version < RUNTIME_MIN else ""


def file_version(library: Path) -> tuple[int, ...]:
    """Return the major and minor version of a Windows library, or nothing if it is missing."""
    if sys.platform != "win32":
        return ()
    else:
        api, fixed = ctypes.windll.version, ctypes.POINTER(ctypes.c_uint16)()
        info = ctypes.create_string_buffer(api.GetFileVersionInfoSizeW(str(library), None))
        if not (len(info) and api.GetFileVersionInfoW(str(library), 0, len(info), info)):
            return ()
        has_version = api.VerQueryValueW(info, "\\", ctypes.byref(fixed), ctypes.byref(ctypes.c_uint()))
        return (fixed[5], fixed[4]) if has_version else ()


def check_space(root: Path, needed: int) -> None:
    """What the cache holds already is not downloaded again. Raises InstallError."""
    if (free := shutil.disk_usage(root).free) < needed:
        files = (each.lstat() for each in (root / "cache").rglob("*"))
        needed -= sum(
            {each.st_ino: each.st_size for each in files}.values()
        )  # A file may have several links.
    if free < (needed := max(SPARE_BYTES, needed)):
        raise InstallError(
            f"the installation needs {needed / GB:.1f} GB in {root}, and {free / GB:.1f} GB are free",
            "free some space, and try again",
        )


def _dotted(version: tuple[int, ...]) -> str:
    return ".".join(map(str, version))

"""Compiles training/kernels.c into shared libraries, with the system's C compiler or with zig.

zig is on PyPI and cross-compiles without an SDK. It builds the wheels, and the kernels of an installation from source
on a machine without a compiler.
"""

import os
import platform
import shlex
import shutil
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

SOURCE = Path(__file__).absolute().parents[1] / "training" / "kernels.c"
ZIG = "ziglang>=0.17,<0.18"
FLAGS = ("-c", "-fPIC", "-O3", "-ffp-contract=off", "-fno-math-errno")
"""Fused multiply-adds would round differently from torch."""
X86_VARIANTS = {"avx2": ("-mavx2",), "avx512": ("-mavx512f", "-mavx512vl", "-mavx512bw", "-mavx512dq")}
"""The CPU features that ``best_variant`` in kernels.c looks for."""

ZIG_TARGETS = {
    "manylinux_2_28_x86_64": "x86_64-linux-gnu.2.28",
    "manylinux_2_28_aarch64": "aarch64-linux-gnu.2.28",
    "macosx_11_0_arm64": "aarch64-macos.11.0",
    "win_amd64": "x86_64-windows-gnu",
}
"""By the platform tag of the wheel."""


@dataclass(frozen=True)
class Compiler:
    compile: Sequence[str]
    link: Sequence[str]
    """A command in which ``{}`` stands for the library."""
    is_x86: bool
    suffix: str = ".so"
    requirements: Sequence[str] = ()
    """What must be installed from PyPI first."""

    def build(self, folder: Path) -> list[Path]:
        """Compile every variant into the scratch ``folder``. Raises OSError or CalledProcessError."""
        variants = {"portable": (), **(X86_VARIANTS if self.is_x86 else {})}
        return [
            self._build(folder, f"_kernels_{name}{self.suffix}", flags) for name, flags in variants.items()
        ]

    def _build(self, folder: Path, library: str, features: Sequence[str]) -> Path:
        for command in (
            [*self.compile, *FLAGS, *features, str(SOURCE), "-o", "kernels.o"],
            [*(word.replace("{}", library) for word in self.link), "kernels.o"],
        ):
            subprocess.run(command, cwd=folder, check=True)  # noqa: S603
        return folder / library


def zig(tag: str) -> Compiler:
    """Return the cross-compiler for a platform tag in ``ZIG_TARGETS``."""
    program, target = (sys.executable, "-m", "ziglang"), ZIG_TARGETS[tag]
    cc = *program, "cc", "-target", target, "-g0"
    link, suffix = (*cc, "-shared", "-s", "-o", "{}"), ".so"
    if "windows" in target:
        # `zig cc` would spend minutes compiling MinGW's C runtime, of which the kernels need nothing.
        options = "-dynamic", "-OReleaseFast", "-fstrip", "-fno-entry", "-femit-bin={}"
        link, suffix = (*program, "build-lib", "-target", target, *options), ".dll"
    return Compiler(cc, link, target.startswith("x86_64"), suffix, [ZIG])


def native(tags: Sequence[str]) -> Compiler:
    """Return the compiler for this machine, which supports the platform ``tags``: ``CC``, ``cc``, or else zig."""
    named, known = os.environ.get("CC"), [tag for tag in ZIG_TARGETS if tag in tags]
    # On Windows, MSVC cannot compile the kernels, and MinGW's gcc does not align the stack for AVX.
    if known and ("win_amd64" in known or not (named or _has_cc())):
        return zig(known[0])
    cc = shlex.split(named or "cc")
    return Compiler(cc, [*cc, "-shared", "-o", "{}"], platform.machine() == "x86_64")


def _has_cc() -> bool:
    if sys.platform == "darwin":  # Without Apple's tools, cc only opens a window that offers them.
        return not subprocess.run(["/usr/bin/xcode-select", "--print-path"], capture_output=True).returncode
    return shutil.which("cc") is not None

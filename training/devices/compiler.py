"""Finds out what ``torch.compile`` lacks on an NVIDIA or AMD GPU, without compiling anything.

It generates kernels with Triton, which in turn builds a small Python extension to launch them.
"""

import importlib.util
import os
import shutil
import sys
import sysconfig
from pathlib import Path
from typing import Any

import msgspec
import torch

CAPABILITY_MIN = (7, 0)
"""PyTorch does not use Triton on older NVIDIA cards."""
FP_FUSION = "TRITON_DEFAULT_FP_FUSION", "1"
"""This is the default, but Triton 3.9 warns if the variable is unset."""
ZIG_CC = Path(sys.executable).with_name("gossamer-cc")
OPTIONS: dict[str, Any] = {"compile_threads": 1}
"""Those of ``torch.compile``. A pool of workers would hold gigabytes of memory."""


class CompilerObstacle(msgspec.Struct, frozen=True):
    why: str
    fix: str = ""
    """Empty if nothing can be done."""
    what: str = "this GPU cannot use torch.compile, which speeds up long runs"


def prepare_triton() -> None:
    """Call this before Triton compiles anything."""
    os.environ.setdefault(*FP_FUSION)
    if sys.platform == "linux" and not _has_system_compiler() and _has_zig():
        os.environ["CC"] = str(ZIG_CC)


def _has_system_compiler() -> bool:
    return bool(os.environ.get("CC") or shutil.which("gcc") or shutil.which("clang"))


def _has_zig() -> bool:
    return ZIG_CC.exists() and importlib.util.find_spec("ziglang") is not None


def compiler_obstacle(device: torch.device) -> CompilerObstacle | None:
    """Return None if nothing is known to be missing."""
    if device.type != "cuda":
        return None
    if torch.cuda.get_device_capability(device) < CAPABILITY_MIN:
        return CompilerObstacle("the card is too old for Triton")
    return missing_tool(sys.platform)


def missing_tool(platform: str) -> CompilerObstacle | None:
    is_windows = platform == "win32"
    if importlib.util.find_spec("triton") is None:
        fix = "repeat the installation, with the PyTorch build for this GPU"
        if is_windows:
            fix = (
                "repeat the installation with gossamer[huggingface,triton], which selects a matching PyTorch"
            )
        return CompilerObstacle("Triton is not installed", fix)
    if is_windows:  # triton-windows includes a C compiler.
        return None
    if not (_has_system_compiler() or _has_zig()):
        return CompilerObstacle(
            "Triton needs a C compiler", "install gcc, for example: sudo apt-get install build-essential"
        )
    if not Path(sysconfig.get_path("include", "posix_prefix"), "Python.h").exists():
        return CompilerObstacle(
            "Triton needs Python's headers",
            f"install them, for example: sudo apt-get install python{sysconfig.get_python_version()}-dev",
        )
    return None

"""Compiles the empty driver for a card. It replaces every function that PyTorch, Triton and bitsandbytes call."""

import hashlib
import os
import re
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path

from tests.cuda.cards import DRIVER, Card

PACKAGES = Path(sysconfig.get_path("platlib"))
CACHE = Path(sys.prefix, "empty-driver")
SOURCE = Path(__file__).with_name("driver.c")
LIBRARY = "libcuda.so.1"

CALLERS = ("torch/lib/lib*cuda*.so", "torch/lib/lib*nvrtc.so", "torch/lib/libtorch_python.so")
QUANTIZERS = "bitsandbytes/libbitsandbytes_cuda13*.so"
HEADERS = (PACKAGES / "nvidia/cu13/include", PACKAGES / "triton/backends/nvidia/include")
REPLACED = re.compile(r"\b(?:__cuda|cuda|cublas|cusolver|cu)[A-Z]\w+")
KEPT = re.compile(r"cudaGetError\w+|cu(blas|solver)\w*Get(Status\w+|Version\w*|Property)")
"""These work without a card."""

BUILT_ARCHITECTURES = (75, 80, 86, 90, 100, 120)
"""Those of PyTorch's CUDA 13 build. An older card gets the first, although it would need another build."""


def driver_folder(card: Card) -> Path:
    """Return a folder with the library and an ``nvidia-smi``. It is rebuilt if the sources or PyTorch have changed."""
    if not (PACKAGES / "torch/lib/libtorch_cuda.so").exists() or not HEADERS[0].exists():
        sys.exit("this Python has no CUDA 13 build of PyTorch; create one with: make test-cuda")
    inputs = [card, SOURCE.read_text(), Path(__file__).read_text(), sorted(PACKAGES.glob("torch-*"))]
    folder = CACHE / hashlib.sha256(repr(inputs).encode()).hexdigest()[:16]
    if not folder.exists():
        CACHE.mkdir(exist_ok=True)
        draft = Path(tempfile.mkdtemp(dir=CACHE))
        _compile(card, draft)
        _write_nvidia_smi(card, draft / "nvidia-smi")
        draft.rename(folder)
    return folder


def _compile(card: Card, folder: Path) -> None:
    # They are weak, so those in driver.c take precedence.
    defaults = (f"__attribute__((weak)) int {name}() {{ return 0; }}\n" for name in _replaced_functions())
    (folder / "defaults.c").write_text("".join(defaults))
    macros = {
        "CARD_NAME": f'"{card.name}"',
        "CAPABILITY": card.capability,
        "KERNEL_ARCHITECTURE": max((n for n in BUILT_ARCHITECTURES if n <= card.capability), default=75),
        "MEMORY_BYTES": f"{int(card.free_gib * 2**30)}UL",
        "PROCESSORS": card.processors,
    }
    command = [os.environ.get("CC", "gcc"), "-shared", "-fPIC", f"-Wl,-soname,{LIBRARY}", "-o", LIBRARY]
    command += [f"-D{name}={value}" for name, value in macros.items()]
    command += [f"-I{each}" for each in HEADERS]
    subprocess.run([*command, SOURCE, "defaults.c"], cwd=folder, check=True)


def _replaced_functions() -> list[str]:
    libraries = [file for pattern in (*CALLERS, QUANTIZERS) for file in PACKAGES.glob(pattern)]
    imported = subprocess.check_output(["nm", "--dynamic", "--undefined-only", *libraries], text=True)
    # Triton compiles its own calls to the driver later, and may use anything in this header.
    declared = (HEADERS[1] / "cuda.h").read_text(errors="replace")
    return sorted(name for name in set(REPLACED.findall(imported + declared)) if not KEPT.fullmatch(name))


def _write_nvidia_smi(card: Card, file: Path) -> None:
    file.write_text(
        '#!/bin/sh\ncase "$1" in\n'
        f"*memory.free) echo 'GPU-00000000-0000-0000-0000-000000000000, {int(card.free_gib * 1024)} MiB' ;;\n"
        f"*) echo '{card.name}, {DRIVER}.71, {card.capability / 10}' ;;\n"
        "esac\n"
    )
    file.chmod(0o755)

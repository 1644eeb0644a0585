"""Runs llama.cpp's own quantizer, for the formats that the gguf package cannot write."""

import contextlib
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

from gossamer.training.publish.gguf.errors import GgufError

PROGRAM = "llama-quantize"
TIMEOUT_S = 3600.0


@contextlib.contextmanager
def quantizing(out: Path, kind: str) -> Iterator[Path]:
    """Yield a path for an unquantized model, and write that to ``out`` as ``kind`` after the block.

    Raises GgufError, and does so before the block if the quantizer is missing.
    """
    if (program := shutil.which(PROGRAM)) is None:
        raise GgufError(
            f"{kind} needs the program {PROGRAM}, which is not on the node's PATH",
            why="it is part of llama.cpp, and a node that is running keeps the PATH with which it started",
            fix=[
                "install it: brew install llama.cpp, winget install llama.cpp,"
                " or conda install -c conda-forge llama.cpp",
                "or use 8 bits, which need no other program: --quantize q8_0",
            ],
        )
    source = out.with_name(f"{out.name}.unquantized")
    try:
        yield source
        _run([program, str(source), str(out), kind.upper()])
    finally:
        source.unlink(missing_ok=True)


def _run(command: list[str]) -> None:
    try:
        subprocess.run(  # noqa: S603
            command, stdin=subprocess.DEVNULL, capture_output=True, timeout=TIMEOUT_S, check=True
        )
    except subprocess.SubprocessError as error:
        lines = (getattr(error, "stderr", None) or b"").decode(errors="replace").splitlines()
        reason = next((line for line in lines if "failed" in line), str(error))
        raise GgufError(
            f"{PROGRAM} has failed",
            why=reason.strip()[:300],
            fix=["update llama.cpp, and check the free disk space", "or use 8 bits: --quantize q8_0"],
        ) from error

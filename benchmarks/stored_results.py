"""Stored results of long benchmarks, so that an interrupted one resumes and an unchanged one is not run again.

A result is one JSON line, found by its key. A benchmark builds the key from the spec, the seed and ``probe_digest``:
the outcome of a probe, a short deterministic run through the same code. A comment or a rename leaves that outcome
unchanged, while a change of behaviour alters it. A change that shows only in a full-length run goes unnoticed; pass
``--kept`` a new file to measure everything again.

Rows are only ever appended. Those of earlier behaviour stay in the file, with the commit that produced them.
"""

from __future__ import annotations

import logging
import os
import subprocess
import sys
from collections.abc import Callable, Hashable, Iterable
from concurrent.futures import ProcessPoolExecutor
from functools import cache
from multiprocessing import get_context
from pathlib import Path
from typing import Generic, TypeVar
from unittest import mock

import msgspec
import structlog
from blake3 import blake3

import gossamer

PORTABLE_ARITHMETIC = {
    "OMP_NUM_THREADS": "1",
    "MKL_NUM_THREADS": "1",
    "MKL_CBWR": "COMPATIBLE",
    "ATEN_CPU_CAPABILITY": "default",
    "ONEDNN_MAX_CPU_ISA": "SSE41",
    "NPY_DISABLE_CPU_FEATURES": "X86_V3 X86_V4 AVX512_ICL AVX512_SPR",
    "GLIBC_TUNABLES": "glibc.cpu.hwcaps=-AVX2,-FMA,-FMA4",
}
"""Makes the numeric libraries use the kernels that every x86-64 CPU has, so that probes round identically.

Comparing with a tolerance would not do: in a simulated swarm one different bit changes hashes, thereby the order of
events, and after 40 steps the loss by 2 %. Where a probe still rounds differently, as on ARM, results are measured
again.
"""


class KeptRow(msgspec.Struct, frozen=True, kw_only=True):
    """Base of all rows."""

    key: str
    """Equal for rows that must come to the same."""
    commit: str = ""
    """Whose code made it; empty outside of a clone."""


R = TypeVar("R", bound=KeptRow)


class KeptRows(Generic[R]):
    """The rows of one kind in one file."""

    def __init__(self, file: Path, row_type: type[R]) -> None:
        self._file = file
        self._by_key: dict[str, R] = {}
        file.parent.mkdir(parents=True, exist_ok=True)
        for line in file.read_bytes().splitlines() if file.exists() else ():
            try:
                row = msgspec.json.decode(line, type=row_type)
            except msgspec.MsgspecError:
                continue  # Half a line, of a run that was killed, or one of another version of this file.
            self._by_key[row.key] = row

    def get(self, key: str) -> R | None:
        """The row with this key, if it is there."""
        return self._by_key.get(key)

    def add(self, row: R) -> R:
        """Keep a row, with the present commit: it is there after whatever happens next."""
        row = msgspec.structs.replace(row, commit=_commit())
        with self._file.open("ab") as out:
            if out.tell() and self._file.read_bytes()[-1:] != b"\n":
                out.write(b"\n")
            out.write(msgspec.json.encode(row) + b"\n")
            out.flush()
            os.fsync(out.fileno())
        self._by_key[row.key] = row
        return row


def made_by(rows: Iterable[KeptRow]) -> str:
    """A sentence that says whose code made ``rows``."""
    commits = sorted({row.commit for row in rows if row.commit})
    named = " and ".join(filter(None, [", ".join(commits[:-1]), *commits[-1:]]))
    return f"Measured with the code of {named}." if commits else ""


@cache
def _commit() -> str:
    root = Path(gossamer.__file__).parents[1]

    def git(*words: str) -> str:
        return subprocess.run(
            ["git", *words], cwd=root, capture_output=True, text=True, check=True
        ).stdout.strip()

    try:
        changed = git("status", "--porcelain", "--", "*.py")
        return git("rev-parse", "--short", "HEAD") + "-dirty" * bool(changed)
    except (OSError, subprocess.CalledProcessError):
        return ""


@cache
def probe_digest(probe: Callable[..., object], *arguments: Hashable) -> bytes:
    """The hash of what ``probe(*arguments)`` returns in a process with portable arithmetic.

    ``probe`` is a module-level function. It should return plain values, so that no name enters the hash.
    """
    # The first submission starts the process, and the libraries read these variables when they are loaded.
    with mock.patch.dict(os.environ, PORTABLE_ARITHMETIC):
        outcome = _probe_process().submit(probe, *arguments)
    return blake3(msgspec.msgpack.encode(outcome.result())).digest()


@cache
def _probe_process() -> ProcessPoolExecutor:
    print("checking with short runs which stored results still apply", file=sys.stderr, flush=True)
    return ProcessPoolExecutor(1, get_context("spawn"), _log_errors_only)


def _log_errors_only() -> None:
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))

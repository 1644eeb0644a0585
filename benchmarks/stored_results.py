"""Stored results of long benchmarks, so that an interrupted one resumes and an unchanged one is not run again.

A result is one JSON line with a key. A benchmark builds the key from the spec, the seed and ``probe_digest``,
which hashes the outcome of a probe: a short deterministic run through the same code. A comment or a rename
leaves that outcome unchanged, while a change of behaviour alters it. A change that shows only in a
full-length run goes unnoticed; pass a new file to ``--kept`` to measure everything again.

Rows are only ever appended. Outdated ones stay in the file, with the commit that produced them.
"""

import logging
import os
import subprocess
import sys
from collections.abc import Callable, Hashable
from concurrent.futures import ProcessPoolExecutor
from functools import cache
from multiprocessing import get_context
from pathlib import Path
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

Comparing with a tolerance would not work: in a simulated swarm, one different bit changes hashes and thus the
order of events, and after 40 steps the loss differs by 2 %. If a probe still rounds differently, as on ARM,
the results are measured again.
"""


class StoredRow(msgspec.Struct, frozen=True, kw_only=True):
    key: str
    """Equal for runs that must produce the same result."""
    commit: str = ""
    """The commit that produced the row. Empty outside a git checkout."""


class ResultStore[R: StoredRow]:
    """An append-only JSON Lines file of rows of one type, indexed by key."""

    def __init__(self, file: Path, row_type: type[R]) -> None:
        self._file = file
        self._by_key: dict[str, R] = {}
        file.parent.mkdir(parents=True, exist_ok=True)
        for line in file.read_bytes().splitlines() if file.exists() else ():
            try:
                row = msgspec.json.decode(line, type=row_type)
            except msgspec.MsgspecError:
                continue  # A line truncated by a killed run, or a row in an older format.
            self._by_key[row.key] = row

    def get(self, key: str) -> R | None:
        return self._by_key.get(key)

    def add(self, row: R) -> R:
        """Append a row, stamped with the current commit, and sync it to disk."""
        row = msgspec.structs.replace(row, commit=_commit())
        with self._file.open("ab") as out:
            if out.tell() and self._file.read_bytes()[-1:] != b"\n":
                out.write(b"\n")
            out.write(msgspec.json.encode(row) + b"\n")
            out.flush()
            os.fsync(out.fileno())
        self._by_key[row.key] = row
        return row


@cache
def _commit() -> str:
    root = Path(gossamer.__file__).parents[1]

    def git(*arguments: str) -> str:
        return subprocess.run(
            ["git", *arguments], cwd=root, capture_output=True, text=True, check=True
        ).stdout.strip()

    try:
        changed = git("status", "--porcelain", "--", "*.py")
        return git("rev-parse", "--short", "HEAD") + "-dirty" * bool(changed)
    except OSError, subprocess.CalledProcessError:
        return ""


@cache
def probe_digest(probe: Callable[..., object], *arguments: Hashable) -> bytes:
    """Return the hash of the result of ``probe(*arguments)``, run in a process with portable arithmetic.

    ``probe`` must be a module-level function. It should return plain values, so that no name enters the hash.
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

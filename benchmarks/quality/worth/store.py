"""The stored trials of the table. Several processes can share one file."""

import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import msgspec
from blake3 import blake3
from filelock import FileLock

from benchmarks.quality.worth.workloads import Workload, data_path
from benchmarks.stored_results import ResultStore, StoredRow
from gossamer.training.spec.run_spec import RunSpec, canonical_bytes

DIVERGED_LOSS = 1e9
"""Stored in place of a loss that is not finite, which JSON cannot represent."""


class Outcome(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The result of one run. A baseline has only a loss."""

    loss: float
    time_s: float = 0.0
    merges: int = 0
    bytes_per_member: float = 0.0
    rejected_share: float = 0.0
    """Of all contributions, where that was counted."""
    curve: tuple[tuple[float, float], ...] = ()
    """Shares of the run's time and the held-out loss at each, where that was measured."""


class TrialRow(StoredRow, frozen=True, kw_only=True):
    trial: str
    """A description for readers of the file."""
    outcome: Outcome
    cpu_s: float


class Trials:
    """Looks trials up in ``file``, and runs and stores those that are not there."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._store = ResultStore(file, TrialRow)

    def outcome(self, key: str, description: str, run: Callable[[], Outcome]) -> Outcome:
        """Return a trial's outcome, waiting if another process is running it."""
        if (row := self._store.get(key)) is not None:
            return row.outcome
        locks = Path(tempfile.gettempdir()) / "gossamer-worth-locks"
        locks.mkdir(exist_ok=True)
        with FileLock(locks / key):
            self._store = ResultStore(self._file, TrialRow)
            row = self._store.get(key) or self._store.add(run_trial(key, description, run))
        return row.outcome


def trial_key(workload: Workload, spec: RunSpec, *more: object) -> str:
    """Return the key of a trial. ``more`` is whatever else determines its outcome, such as a probe's digest."""
    if workload.conversations and (folder := data_path(workload)):
        more = (*more, folder.name)
    fields = (canonical_bytes(spec), workload.vocabulary, workload.evaluated_bytes, *more)
    return blake3(msgspec.msgpack.encode(fields)).hexdigest()


def run_trial(key: str, description: str, run: Callable[[], Outcome]) -> TrialRow:
    """Run a trial and report it on stderr."""
    began_s = time.process_time()
    outcome = run()
    cpu_s = round(time.process_time() - began_s, 1)
    if not outcome.loss < DIVERGED_LOSS:
        outcome = msgspec.structs.replace(outcome, loss=DIVERGED_LOSS)
    swarm = f" after {outcome.time_s:.1f} s and {outcome.merges} merges" if outcome.merges else ""
    print(f"{description}: {outcome.loss:.4f}{swarm} ({cpu_s:.0f} s of CPU)", file=sys.stderr, flush=True)
    return TrialRow(key=key, trial=description, outcome=outcome, cpu_s=cpu_s)

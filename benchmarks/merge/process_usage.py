"""Measures the CPU time and memory of a node together with its child processes. Needs Linux."""

import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import psutil
import trio

SAMPLE_S, SAMPLES_PER_LISTING = 0.2, 25


def cpu_s(pid: int) -> float:
    return sum(sum(process.cpu_times()[:2]) for process in _family(pid))


def peak_memory(pid: int) -> int:
    """Return the sum of the processes' peak resident memory, in bytes. Libraries and shared memory count once."""
    statuses = list(_statuses(_family(pid)))
    mapped = sorted(status["RssFile"] + status["RssShmem"] for status in statuses)
    return sum(status["VmHWM"] for status in statuses) - sum(mapped[:-1])


@dataclass(slots=True)
class MemoryPeaks:
    """The highest sampled memory use of some nodes, in bytes."""

    private: int = 0
    """Anonymous memory of one node, which the system cannot reclaim."""
    resident: int = 0
    """The same plus shared memory and mapped files."""
    all_unevictable: int = 0
    """Anonymous and shared memory of all nodes at one time."""

    async def sample(self, pids: Sequence[int]) -> None:
        """Update the peaks until cancelled."""
        while True:
            families = list(map(_family, pids))  # This takes milliseconds, which the nodes would lose.
            for _ in range(SAMPLES_PER_LISTING):
                usages = list(map(_memory, families))
                self.private = max(self.private, *(private for private, _, _ in usages))
                self.resident = max(self.resident, *map(sum, usages))
                self.all_unevictable = max(self.all_unevictable, sum(sum(usage[:2]) for usage in usages))
                await trio.sleep(SAMPLE_S)


def _memory(family: Sequence[psutil.Process]) -> tuple[int, int, int]:
    """Return a node's private, shared and file-mapped memory. Mappings count once, as its processes share most."""
    statuses = list(_statuses(family))
    shared, mapped = (max((each[kind] for each in statuses), default=0) for kind in ("RssShmem", "RssFile"))
    return sum(status["RssAnon"] for status in statuses), shared, mapped


def _family(pid: int) -> list[psutil.Process]:
    """Return a process and its descendants, or nothing if it has ended."""
    with contextlib.suppress(psutil.NoSuchProcess):
        return [process := psutil.Process(pid), *process.children(recursive=True)]
    return []


def _statuses(family: Sequence[psutil.Process]) -> Iterator[dict[str, int]]:
    for process in family:
        with contextlib.suppress(OSError):
            lines = [line.split() for line in Path(f"/proc/{process.pid}/status").read_text().splitlines()]
            if sizes := {words[0].rstrip(":"): 1024 * int(words[1]) for words in lines if words[-1] == "kB"}:
                yield sizes

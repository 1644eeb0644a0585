"""Two real nodes train a random Llama with 3.2 billion parameters, merge, and export it with ``--merged``.

    python -m benchmarks.throughput.large_model

It needs Linux and 14 GB in the temporary folder. The first member exports while it runs, and the second after it has
stopped. A member's memory is the sum of the peak resident sizes (VmHWM) of all its processes that exist at the same
time, including the export command. That is an upper bound: it includes mapped file pages, and counts shared libraries
once for each process. The page cache is not counted, because the kernel reclaims it when memory is short.
"""

import contextlib
import re
import sys
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import psutil
import trio

from benchmarks.harness import Figure
from benchmarks.throughput.random_llama import (
    LLAMA_3B,
    LlamaShape,
    write_llama,
    write_text,
)
from gossamer.cli.testnet.node_process import NodeProcess, free_ports
from gossamer.node.downloads.files import describe_files
from gossamer.training.models.loading.pretrained_weights import checkpoint_files
from gossamer.training.models.pretrained import WeightsFile

SPEC = """
name = "large-model"
init = "shared"
[model]
kind = "huggingface"
context = 32
[model.lora]
rank = 4
[data]
source = "text"
held_out_bytes = 4096
[train]
steps = 3
batch = 2
[optimizer]
kind = "adamw"
warmup_steps = 0
[exchange]
fragments = 1
[schedule]
preset = "custom"
phases = [{ until = 1.0, merges = 1 }]
[outer]
kind = "nesterov"
"""
SETTINGS = {"device": "cpu", "memory_bytes_max": "1280 MiB", "wait_for": "2"}
PEAK_SHARE_MAX = 0.4
WAIT_S_MAX = 1800


@dataclass
class Member:
    node: NodeProcess
    export_pid: int | None = None
    peaks: dict[str, int] = field(default_factory=dict)
    """The memory in bytes, by phase."""
    phase: str = "training"

    def sample_memory(self) -> None:
        size = sum(_peak_of_tree(pid) for pid in (self.node.row().pid, self.export_pid) if pid is not None)
        self.peaks[self.phase] = max(self.peaks.get(self.phase, 0), size)

    async def export(self, out: Path, phase: str) -> tuple[WeightsFile, ...]:
        """Export the merged model and return its hashes. The files are deleted, to save disk space."""
        command = [sys.executable, "-P", "-m", "gossamer", "export", "--merged", "--out", str(out)]
        self.phase = phase
        async with trio.open_nursery() as nursery:
            process = await nursery.start(
                trio.run_process, [*command, "--home", str(self.node.home.data_folder)]
            )
            self.export_pid = process.pid
        self.export_pid = None
        files = checkpoint_files(out)
        hashes = await describe_files(files)
        for file in files:
            file.unlink()
        return hashes


def _peak_of_tree(pid: int) -> int:
    total = 0
    with contextlib.suppress(psutil.Error):
        for process in [psutil.Process(pid), *psutil.Process(pid).children(recursive=True)]:
            with contextlib.suppress(OSError):
                peak = re.search(r"VmHWM:\s+(\d+) kB", Path(f"/proc/{process.pid}/status").read_text())
                total += 1024 * int(peak[1]) if peak else 0
    return total


async def measure(folder: Path, shape: LlamaShape, settings: dict[str, str]) -> list[Figure]:
    """Raises RuntimeError unless both members stream, merge and export the same tuned model."""
    base, spec = folder / "base", folder / "run.toml"
    size = 2 * write_llama(base, shape)
    spec.write_text(SPEC)
    data = write_text(folder / "text.txt")
    members = [
        Member(
            NodeProcess(
                folder,
                f"member-{n}",
                port=port,
                part=f"{n}/2",
                spec_file=spec,
                alone=False,
                base=base,
                data=data,
            )
        )
        for n, port in enumerate(free_ports(2), start=1)
    ]
    first, second = members
    try:
        for member in members:
            member.node.settings, member.node.measure = settings, ("curve",)
            member.node.start([first.node.address] if member is second else [])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_watch_memory, members)
            await _until(members, lambda node: node.finished)
            _check_merged(members)
            exports = [await first.export(folder / "first", "training and exporting")]
            second.node.terminate()
            await _until([second], lambda node: not node.up)
            exports.append(await second.export(folder / "second", "exporting after it stopped"))
            nursery.cancel_scope.cancel()
    finally:
        for member in members:
            member.node.kill()
    if exports[0] != exports[1] or exports[0] == await describe_files(checkpoint_files(base)):
        raise RuntimeError("the exports differ from each other, or equal the base model")
    return [
        Figure(
            f"{member.node.name} {phase}: {peak / 1e9:.2f} of {size / 1e9:.2f} GB",
            "of base",
            (peak / size,),
            at_most=PEAK_SHARE_MAX,
        )
        for member in members
        for phase, peak in member.peaks.items()
    ]


def _check_merged(members: Sequence[Member]) -> None:
    merges = [member.node.status and member.node.status.last_merge for member in members]
    if not all(merge and len(merge.contributors) == len(members) for merge in merges):
        raise RuntimeError(f"the last merge does not include both members: {merges}")
    for member in members:
        if "layer streaming passed its self-test" not in member.node.log_file.read_text():
            raise RuntimeError(f"{member.node.name} did not stream")


async def _watch_memory(members: Sequence[Member]) -> None:
    while True:
        for member in members:
            member.sample_memory()
        await trio.sleep(0.2)


async def _until(members: Sequence[Member], condition: Callable[[NodeProcess], bool]) -> None:
    with trio.fail_after(WAIT_S_MAX):
        while not all(condition(member.node) for member in members):
            for member in members:
                if not member.node.up:
                    raise RuntimeError(f"{member.node.name} stopped: {member.node.log_tail()}")
                await member.node.refresh()
            await trio.sleep(1)


def main() -> int:
    with tempfile.TemporaryDirectory() as folder:
        figures = trio.run(measure, Path(folder), LLAMA_3B, SETTINGS)
    for figure in figures:
        print(figure.line())
    return int(not all(figure.met for figure in figures))


if __name__ == "__main__":
    raise SystemExit(main())

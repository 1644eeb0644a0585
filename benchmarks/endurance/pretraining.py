"""Pretrains a model of real size with two nodes on loopback, and reports what each needs. Needs Linux.

    python -m benchmarks.endurance.pretraining [--model NAME]

The second node joins with an invite after the first merge, and both stop after three merges that include both.
Steps have only a few tokens. The default model needs 12 GB of RAM and 15 CPU minutes. TMPDIR must be on a disk.
"""

import argparse
import contextlib
import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import psutil
import trio

from benchmarks.merge.process_usage import MemoryPeaks, cpu_s
from benchmarks.throughput.random_llama import write_text
from gossamer.common.errors import GossamerError
from gossamer.node.daemon.control.socket import ask
from gossamer.node.home.creation import prepare_home
from gossamer.node.home.folder import Home
from gossamer.node.status import NodeStatus

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
RUN = [
    "--from-scratch",
    "--share-data",
    "--context",
    "64",
    "--steps",
    "200",
    "--held-out",
    "0.2%",
]
SETTINGS = 'lan = false\nupnp = false\nlisten = ["/ip4/127.0.0.1/tcp/0"]\ndevice = "cpu"\nthreads = 1\n'
MERGES, POLL_S, RUN_S_MAX = 3, 2.0, 3600.0


class Member:
    def __init__(self, folder: Path) -> None:
        self._home = Home.at(folder)
        self._memory = MemoryPeaks()
        prepare_home(self._home)
        self._home.config_file.write_text(SETTINGS)

    def command(self, *arguments: str) -> list[str]:
        return [sys.executable, "-m", "gossamer", *arguments, "--home", str(self._home.data_folder)]

    @contextlib.contextmanager
    def running(self, nursery: trio.Nursery, *arguments: str) -> Iterator[None]:
        with subprocess.Popen(self.command(*arguments), stdout=sys.stderr) as self._process:
            nursery.start_soon(self._memory.sample, [self._process.pid])
            try:
                yield
            finally:
                self._process.kill()

    async def merge_after(self, height: int, *, contributors: int) -> NodeStatus:
        while self._process.poll() is None:
            with contextlib.suppress(GossamerError):
                status = await ask(self._home.control_socket, "status", result_type=NodeStatus, timeout_s=30)
                merge = status.last_merge
                if (
                    merge
                    and merge.height > height
                    and len(merge.contributors) == contributors
                    and status.step
                ):
                    self._report(status)
                    return status
            await trio.sleep(POLL_S)
        raise RuntimeError("a node has exited")

    def _report(self, status: NodeStatus) -> None:
        node, merge = psutil.Process(self._process.pid), status.last_merge
        written = sum(each.io_counters().write_bytes for each in (node, *node.children(recursive=True)))
        print(
            f"{self._home.data_folder.name}: merge {merge.height} ({merge.weights_hash[:8]}) at step {status.step},"
            f" peak {self._memory.all_unevictable / 1e9:.2f} GB ({self._memory.resident / 1e9:.2f} with mapped files),"
            f" wrote {written / 1e9:.2f} GB, received {status.bytes_received / 1e9:.2f} GB,"
            f" {cpu_s(node.pid):.0f} CPU s",
            *status.problems,
            flush=True,
        )


async def measure(folder: Path, model: str) -> None:
    founder, joiner, data = (
        Member(folder / "founder"),
        Member(folder / "joiner"),
        write_text(folder / "text.txt"),
    )
    async with trio.open_nursery() as nursery:
        with (
            trio.fail_after(RUN_S_MAX),
            founder.running(nursery, "run", "--model", model, "--data", str(data), *RUN),
        ):
            status = await founder.merge_after(0, contributors=1)
            invite = await trio.run_process(founder.command("invite", "--json"), capture_stdout=True)
            with joiner.running(nursery, "join", json.loads(invite.stdout)["invite"]):
                for _ in range(MERGES):
                    status = await joiner.merge_after(status.last_merge.height, contributors=2)
                    await founder.merge_after(status.last_merge.height - 1, contributors=2)
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--model", default=MODEL)
    with tempfile.TemporaryDirectory() as name:
        trio.run(measure, Path(name), parser.parse_args().model)

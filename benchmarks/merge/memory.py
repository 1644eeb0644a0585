"""Compares the peak memory of a node that trains and merges with that of the same training without a swarm.

    python -m benchmarks.merge.memory [--layers N] [--width N]

Two ordinary nodes complete a short run on the CPU and merge as the default run does. A plain process takes a few of the
same steps with only the trainer. The optimizer is AdamW, because a Muon step of a large model takes a minute on a CPU.
"""

import argparse
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import msgspec
import trio

from benchmarks.merge.duration import swarm_of
from benchmarks.merge.process_usage import MemoryPeaks, peak_memory
from gossamer.cli.testnet.node_process import NodeProcess
from gossamer.training.data.batches.corpus import Corpus
from gossamer.training.inner.trainer import Trainer
from gossamer.training.spec.defaults import default_run
from gossamer.training.spec.models import GptSpec
from gossamer.training.spec.run_spec import RunSpec, load_run_spec, run_id, spec_as_toml

NODES = 2
EVERY_STEPS, MERGES = 10, 7
ALONE_STEPS = 3
POLL_S = 0.5
RUN_S_MAX = 900.0


def spec_of(layers: int, width: int) -> RunSpec:
    """Return the default run with the given model size, small batches and frequent merges."""
    return msgspec.convert(
        msgspec.to_builtins(default_run("memory-bench"))
        | {
            "model": msgspec.to_builtins(GptSpec(layers=layers, width=width, heads=width // 64, context=64)),
            "train": {"steps": EVERY_STEPS * MERGES, "batch": 1},
            "data": {"source": "stdlib", "held_out_bytes": 4096},
            "schedule": {"preset": "every"},
            "exchange": {"every_steps": EVERY_STEPS},
            "optimizer": {"kind": "adamw"},
        },
        RunSpec,
    )


async def together(spec: RunSpec) -> tuple[MemoryPeaks, int]:
    """Return the memory of a node and its trainer, with shared pages counted once, and the bytes of the weights."""
    memory = MemoryPeaks()
    async with swarm_of(spec, NODES, NodeProcess) as swarm, trio.open_nursery() as nursery:
        nursery.start_soon(memory.sample, [node.row().pid for node in swarm])
        with trio.fail_after(RUN_S_MAX):
            while not all(node.finished for node in swarm):
                await trio.sleep(POLL_S)
                for node in swarm:
                    await node.refresh()
        nursery.cancel_scope.cancel()
    return memory, 4 * swarm[0].status.parameters


def alone(spec: RunSpec) -> int:
    """Return the peak memory in bytes of the same training in a plain process."""
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "run.toml"
        file.write_text(spec_as_toml(spec))
        command = [sys.executable, "-m", "benchmarks.merge.memory", "--alone", str(file)]
        return int(subprocess.run(command, capture_output=True, check=True, text=True).stdout)


def train(spec: RunSpec) -> None:
    corpus = Corpus.load("stdlib", None)
    Trainer.build(spec, corpus, run=run_id(spec), peer="", device="cpu").run_slice(ALONE_STEPS)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--layers", type=int, default=12)
    parser.add_argument("--width", type=int, default=960)
    parser.add_argument("--alone", type=Path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.alone:
        train(load_run_spec(arguments.alone))
        print(peak_memory(os.getpid()))
        return
    spec = spec_of(arguments.layers, arguments.width)
    by_itself, (in_swarm, weights) = alone(spec), trio.run(together, spec)
    print(f"training alone: {by_itself / 1e6:,.0f} MB")
    print(
        f"a node that trains and merges: {in_swarm.resident / 1e6:,.0f} MB, {in_swarm.private / 1e6:,.0f} MB private"
    )
    print(
        f"limit (1.5 times training alone plus 3 times the weights): {(1.5 * by_itself + 3 * weights) / 1e6:,.0f} MB"
    )


if __name__ == "__main__":
    main()

"""Measures what a long run costs a member's disk and memory, with two real nodes whose steps only sleep. Needs Linux.

    python -m benchmarks.endurance.wear writes    # a week with as many values as an 8B model's adapters
    python -m benchmarks.endurance.wear growth    # 5,000 merges of a tiny model

``writes`` speeds up time: steps are shorter and the daily budget is larger by the same factor. No held-out curve is
measured, so the result leaves out the best merges, for which the budget has a share of its own.
TMPDIR must be on a disk.
"""

import argparse
import contextlib
import os
from collections.abc import Sequence

import psutil
import trio
from msgspec.structs import replace

from benchmarks.merge import stub_trainer
from benchmarks.merge.duration import StubNode, swarm_of
from gossamer.node.estimates.write_budget import BEST_MERGES_SHARE, DAILY_BYTES_MIN, DAY_S
from gossamer.training.spec.defaults import default_run
from gossamer.training.spec.models import GptSpec
from gossamer.training.spec.recommended import merge_steps
from gossamer.training.spec.run_spec import RunSpec

ADAPTERS = GptSpec(layers=9, width=640, heads=10, context=64)
TINY = GptSpec(layers=1, width=32, heads=1, context=16)
GPU_STEP_S, SPEED_UP = 0.7, 12
FIRST_MERGE, MERGES = 2, 32
"""Enough merges to include a write of the full state."""
WAIT_S_MAX = 1800.0


class FastForwardNode(StubNode):
    def start(self, bootstrap: Sequence[str]) -> None:
        self.settings["disk_bytes_per_day_max"] = str(SPEED_UP * DAILY_BYTES_MIN)
        super().start(bootstrap)


def _week_of(model: GptSpec, *, step_s: float, every_steps: int) -> RunSpec:
    os.environ[stub_trainer.STEP_VARIABLE] = str(step_s)
    spec = default_run("wear")
    train = replace(spec.train, steps=round(7 * DAY_S / step_s), batch=1)
    return replace(spec, model=model, train=train, exchange=replace(spec.exchange, every_steps=every_steps))


async def _after_merge(node: StubNode, height: int) -> list[psutil.Process]:
    """Wait for that merge, and return the node's process and its trainer's."""
    with trio.fail_after(WAIT_S_MAX):
        while not (node.status and node.status.last_merge and node.status.last_merge.height >= height):
            if not node.up:
                raise RuntimeError(f"{node.name} has died: {node.log_tail()}")
            await trio.sleep(1.0)
            await node.refresh()
    return [process := psutil.Process(node.row().pid), *process.children(recursive=True)]


async def writes() -> None:
    every_steps = merge_steps(round(7 * DAY_S / GPU_STEP_S))
    spec, totals = _week_of(ADAPTERS, step_s=GPU_STEP_S / SPEED_UP, every_steps=every_steps), []
    async with swarm_of(spec, 2, FastForwardNode) as (node, _):
        for height in (FIRST_MERGE, FIRST_MERGE + MERGES):
            processes = await _after_merge(node, height)
            totals.append((sum(each.io_counters().write_bytes for each in processes), node.status.step))
    written, steps = (after - before for before, after in zip(*totals, strict=True))
    print(f"{ADAPTERS.parameters:,} values: {written / 1e9:.2f} GB in {MERGES} merges")
    print(f"a merge every {steps / MERGES:.0f} steps, where the schedule allows one every {every_steps}")
    daily, best = written * DAY_S / (steps * GPU_STEP_S), BEST_MERGES_SHARE * DAILY_BYTES_MIN
    print(f"{daily / 1e9:.0f} GB a day, and at most {best / 1e9:.0f} GB more for the best merges")


async def growth() -> None:
    async with swarm_of(_week_of(TINY, step_s=0.01, every_steps=2), 2, StubNode) as (node, _):
        for height in range(1000, 5001, 1000):
            own, *others = await _after_merge(node, height)
            print(
                f"merge {height:,}: node {own.memory_info().rss / 1e6:.1f} MB,"
                f" trainer {sum(each.memory_info().rss for each in others) / 1e6:.1f} MB,"
                f" run folder {_stored_bytes(node) / 1e6:.2f} MB, {own.num_fds()} descriptors",
                flush=True,
            )


def _stored_bytes(node: StubNode) -> int:
    total = 0
    for file in node.home.runs_folder.rglob("*"):
        with contextlib.suppress(FileNotFoundError):
            total += file.stat().st_size
    return total


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("measurement", choices=["writes", "growth"])
    trio.run(writes if parser.parse_args().measurement == "writes" else growth)

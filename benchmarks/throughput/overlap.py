"""How much communication slows training over a home link, with two daemons in network namespaces on one core each.

The link has 20 Mbit/s each way. Runs alternate between two isolated nodes and a swarm. The swarm uses the
whole default run (``training.spec.defaults``), so merges are as frequent as in production. The drop in inner
steps per second is the cost of everything else that the daemon does. On a shared machine the noise exceeds
that drop, so the drop in the training thread's CPU share is reported too. Needs root and two cores.
"""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

import msgspec
import trio

from benchmarks.harness import Figure, percent_lost
from benchmarks.shaped_links import Daemon, ShapedHost, shaped_hosts
from gossamer.training.spec.defaults import default_run
from gossamer.training.spec.run_spec import RunSpec, spec_as_toml
from gossamer.training.spec.sections import ScheduleSpec

MBIT_PER_S = 20
WARM_UP_STEPS = 20
"""Steps until the nodes are connected and the first merges are over."""
LAST_STEPS = 10
"""Final steps that are not measured, because a node waits for the others near the end."""
START_S_MAX = 90.0
RUN_S_MAX = 900.0
POLL_S = 0.5


@contextlib.contextmanager
def pair(
    lines: Sequence[ShapedHost], folder: Path, spec: RunSpec, *, together: bool
) -> Iterator[list[Daemon]]:
    """Start two daemons, each with its own link and core."""
    spec_file = folder / "run.toml"
    spec_file.write_text(spec_as_toml(spec))
    with contextlib.ExitStack() as running:
        daemons: list[Daemon] = []
        for core, line in enumerate(lines):
            arguments = ["--run", spec_file, "--part", f"{core + 1}/2"]
            if core and together:
                arguments += ["--bootstrap", daemons[0].address]
            daemons.append(running.enter_context(Daemon(line, folder, arguments, core=core)))
        yield daemons


async def measure_speed(daemons: Sequence[Daemon], steps: int) -> tuple[float, float]:
    """Return steps per second and the training thread's share of a core, excluding the start and end of the run."""
    began_at = await _reach(daemons, WARM_UP_STEPS, START_S_MAX)
    began_s, before_s = trio.current_time(), sum(daemon.training_s() for daemon in daemons)
    ended_at = await _reach(daemons, steps - LAST_STEPS, RUN_S_MAX)
    took_s, after_s = trio.current_time() - began_s, sum(daemon.training_s() for daemon in daemons)
    return (ended_at - began_at) / took_s, (after_s - before_s) / len(daemons) / took_s


async def _reach(daemons: Sequence[Daemon], step: int, timeout_s: float) -> float:
    """Wait until one daemon reaches ``step``, and return the mean step of both."""
    with trio.move_on_after(timeout_s):
        while True:
            steps = await _steps(daemons)
            if max(steps) >= step:
                return sum(steps) / len(steps)
            await trio.sleep(POLL_S)
    logs = " / ".join(daemon.log_tail() for daemon in daemons)
    raise SystemExit(f"the daemons did not reach step {step}: {logs}")


async def _steps(daemons: Sequence[Daemon]) -> list[int]:
    statuses = [await daemon.status() for daemon in daemons]
    return [status.step if status is not None else 0 for status in statuses]


async def measure(repeats: int = 3) -> list[Figure]:
    """Measure steps per second alone and in a swarm, alternately."""
    default = default_run("overlap")
    quiet = msgspec.structs.replace(default, schedule=ScheduleSpec(preset="final-only"))
    runs_alone: list[tuple[float, float]] = []
    runs_together: list[tuple[float, float]] = []
    sent: list[float] = []
    with shaped_hosts([MBIT_PER_S, MBIT_PER_S]) as lines:
        for _ in range(repeats):
            for spec, rates in ((quiet, runs_alone), (default, runs_together)):
                with (
                    tempfile.TemporaryDirectory() as folder,
                    pair(lines, Path(folder), spec, together=spec is default) as daemons,
                ):
                    rates.append(await measure_speed(daemons, spec.train.steps))
                    if spec is default:
                        statuses = [await daemon.status() for daemon in daemons]
                        sent.append(sum(status.bytes_sent for status in statuses if status) / 1e6)
    (alone, share_alone), (together, share) = zip(*runs_alone, strict=True), zip(*runs_together, strict=True)
    return [
        Figure("inner steps alone, two daemons on one core each", "1/s", tuple(alone)),
        Figure("inner steps in a swarm over 20 Mbit/s", "1/s", tuple(together)),
        Figure("  sent by both nodes", "MB", tuple(sent)),
        Figure("training lost to communication", "%", percent_lost(together, alone), at_most=1.0),
        Figure(
            "  measured by the training thread's CPU share",
            "%",
            percent_lost(share, share_alone),
            at_most=1.0,
        ),
    ]

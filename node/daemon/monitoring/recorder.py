"""Records a running node's history and its TensorBoard file.

It reads the status on a timer, so its cost does not depend on how often the swarm merges, and writes the figures that
have changed. A program writes the values that it logs itself. A failed write is logged and does not affect the node.
"""

import math
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

import structlog
import trio
from msgspec.structs import replace

from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.node.daemon.monitoring.series import readings
from gossamer.node.daemon.monitoring.tensorboard import EventFile, Scalar
from gossamer.node.history.run_history import HISTORY_FILE, RunHistory
from gossamer.node.home.disk import LocalDisk
from gossamer.node.rules.plans import rank_of
from gossamer.node.status import NodeStatus, members_by_state
from gossamer.training.spec.run_spec import RunSpec, first_run_id

SAMPLE_S = 1.0
SAMPLE_S_MAX = 5.0
SAMPLE_SHARE = 1 / 200
"""The sampling interval is this fraction of the uptime, between SAMPLE_S and SAMPLE_S_MAX."""
SAVE_S = 30.0
GAP_DIVISOR = 1000
"""Two points of a figure are more than step / GAP_DIVISOR steps apart, so a billion steps take less than 1 MB."""
HELD_OUT = "loss/held_out"
TAGS = {
    "gossamer_loss": "loss/training",
    "gossamer_learning_rate": "optimizer/learning_rate",
    "gossamer_gradient_norm": "optimizer/gradient_norm",
    "gossamer_tokens_per_second": "speed/{unit}s_per_second",
    # The axes and the held-out curve cover these.
    **dict.fromkeys(["gossamer_uptime_seconds", "gossamer_run_step", "gossamer_held_out_loss"], ""),
}
"""Every other figure is under ``node/``."""

log = structlog.get_logger()


class HistoryRecorder:
    """``folder`` is the run's folder. ``chain`` is None in one-byte mode, which has no merges."""

    def __init__(
        self,
        history: RunHistory,
        *,
        spec: Callable[[], RunSpec],
        chain: MergeChain | None,
        folder: Path,
        wall_time_s: Callable[[], float],
    ) -> None:
        self.history = history
        self._spec = spec
        self._chain = chain
        self._disk = LocalDisk(folder)
        first = (
            folder.with_name(first_run_id(spec()).hex()[: len(folder.name)]) if rank_of(spec()) else folder
        )
        self._events = EventFile.of_run(first)
        self._last: dict[str, Scalar] | None = None
        self._wall_time_s = wall_time_s
        self._saved = HISTORY_FILE.envelope.encode(history)
        self._failing: set[str] = set()

    def annotate(self, status: NodeStatus) -> NodeStatus:
        """Bring the history up to ``status``, and return the status as that of the whole run."""
        history = self.history
        history.plans.spec = self._spec()
        if status.phase != "starting":  # Until then, the checkpoint and the chain may be partly loaded.
            if self._chain is not None:
                history.count_merges(self._chain, self._spec())
            history.observe(status)
            if status.reading and history.epochs:
                status = replace(status, reading=replace(status.reading, epochs=history.epochs))
        status = replace(status, run_step=None if status.run_step is None else history.progress)
        return replace(
            history.whole(status),
            problem=history.with_names(status.problem),
            problems=[*map(history.with_names, status.problems)],
            tensorboard_dir=str(self._events.folder),
        )

    async def run(self, snapshot: Callable[[], NodeStatus]) -> None:
        """Record until cancelled. ``snapshot()`` must pass the status through ``annotate``."""
        save_at_s = trio.current_time() + SAVE_S
        while True:
            status = snapshot()
            is_finished = status.phase == "finished"
            await self._write_events(status, final=is_finished)
            if is_finished or trio.current_time() >= save_at_s:
                save_at_s = trio.current_time() + SAVE_S
                await self._save()
            await trio.sleep(min(max(SAMPLE_S, SAMPLE_SHARE * status.uptime_s), SAMPLE_S_MAX))

    async def finish(self, status: NodeStatus) -> None:
        """Record the last status of a node that has stopped."""
        await self._write_events(status, final=True)
        await self._save()

    async def _save(self) -> None:
        if (data := HISTORY_FILE.envelope.encode(self.history)) == self._saved:
            return
        try:
            await HISTORY_FILE.write(self._disk, self.history)
        except OSError as error:
            self._warn_once("the run's history", error)
        else:
            self._saved = data

    async def _write_events(self, status: NodeStatus, *, final: bool) -> None:
        try:
            if self._last is None:
                self._last = await trio.to_thread.run_sync(self._events.repair)
            if status.phase != "starting":
                scalars = new_scalars(status, self._last, final=final)
                await trio.to_thread.run_sync(self._events.append, scalars, self._wall_time_s())
                self._last |= {scalar.tag: scalar for scalar in scalars}
        except OSError as error:
            self._warn_once("the TensorBoard file", error)

    def _warn_once(self, what: str, error: OSError) -> None:
        if what not in self._failing:
            self._failing.add(what)
            log.warning("problem", text=f"cannot write {what}: {error.strerror}; training continues")


def new_scalars(status: NodeStatus, last: Mapping[str, Scalar], *, final: bool) -> list[Scalar]:
    """Return what has changed since the ``last`` point of each tag, at the run's step, which all members share.

    Steps never decrease within a tag, so steps that are repeated after a crash are not written twice. With ``final``,
    no gap is needed, so that every curve ends on its final value.
    """

    def is_due(scalar: Scalar) -> bool:
        if (earlier := last.get(scalar.tag)) is None:
            return True
        gap = 0 if final else 1 + scalar.step // GAP_DIVISOR
        return scalar.step >= earlier.step + gap and not _is_stored_as(scalar.value, earlier)

    return [*filter(is_due, _figures(status)), *_new_held_out(status, last.get(HELD_OUT))]


def _figures(status: NodeStatus) -> Iterator[Scalar]:
    for name, _, value, _ in readings(status):
        if tag := TAGS.get(name, name.replace("gossamer_", "node/")):
            yield Scalar(tag.format(unit=status.unit), status.progress, value)
    yield Scalar("node/members", status.progress, members_by_state(status)["alive"])


def _new_held_out(status: NodeStatus, last: Scalar | None) -> list[Scalar]:
    points = status.curve.points if status.curve is not None else []
    if last is not None:
        written = [index for index, point in enumerate(points) if _is_stored_as(point.loss, last)]
        points = points[written[-1] + 1 :] if written else points[-1:]
    # A point has this member's own step, and the latest was measured just now.
    steps = [status.progress if each.height and each is points[-1] else each.step for each in points]
    first = last.step if last else 0
    return [Scalar(HELD_OUT, max(first, step), each.loss) for step, each in zip(steps, points, strict=True)]


def _is_stored_as(value: float, scalar: Scalar) -> bool:
    """The file has single precision."""
    return math.isclose(value, scalar.value, rel_tol=2e-7) or (math.isnan(value) and math.isnan(scalar.value))

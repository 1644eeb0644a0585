"""Records a running node's history and its TensorBoard file.

It samples the status on a timer, so its cost does not depend on how often the swarm merges. A failed write is
logged and does not affect the node.
"""

from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import structlog
import trio
from msgspec.structs import replace

from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.node.daemon.monitoring.tensorboard import EventFile, Scalar
from gossamer.node.history.run_history import HISTORY_FILE, RunHistory
from gossamer.node.home.disk import LocalDisk
from gossamer.node.status import NodeStatus
from gossamer.training.spec.run_spec import RunSpec, first_run_id

TENSORBOARD_FOLDER = "tensorboard"
SAMPLE_S = 1.0
SAMPLE_S_MAX = 5.0
SAMPLE_SHARE = 1 / 200
"""The sampling interval is this fraction of the uptime, between SAMPLE_S and SAMPLE_S_MAX."""
SAVE_S = 30.0

log = structlog.get_logger()


class HistoryRecorder:
    """``folder`` is the run's folder. ``chain`` is None in one-byte mode, which has no merges."""

    def __init__(
        self,
        history: RunHistory,
        *,
        spec: RunSpec,
        chain: MergeChain | None,
        folder: Path,
        wall_time_s: Callable[[], float],
    ) -> None:
        self.history = history
        self._spec = spec
        self._chain = chain
        self._disk = LocalDisk(folder)
        first = folder.with_name(first_run_id(spec).hex()[: len(folder.name)]) if spec.follows else folder
        self._tensorboard_dir = first.absolute() / TENSORBOARD_FOLDER
        self._events = EventFile(self._tensorboard_dir)
        self._wall_time_s = wall_time_s
        self._saved = HISTORY_FILE.envelope.encode(history)
        self._failing: set[str] = set()

    def annotate(self, status: NodeStatus) -> NodeStatus:
        """Bring the history up to ``status``, and return the status as that of the whole run."""
        history = self.history
        if status.phase != "starting":  # Until then, the checkpoint and the chain may be partly loaded.
            if self._chain is not None:
                history.count_merges(self._chain, self._spec)
            history.observe(status)
            if status.reading and history.epochs:
                status = replace(status, reading=replace(status.reading, epochs=history.epochs))
        status = replace(status, run_step=None if status.run_step is None else history.progress)
        return replace(
            history.whole(status),
            problem=history.with_names(status.problem),
            problems=[*map(history.with_names, status.problems)],
            tensorboard_dir=str(self._tensorboard_dir),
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
            await trio.to_thread.run_sync(
                partial(self._events.append, [*_scalars(status)], self._wall_time_s(), final=final)
            )
        except OSError as error:
            self._warn_once("the TensorBoard file", error)

    def _warn_once(self, what: str, error: OSError) -> None:
        if what not in self._failing:
            self._failing.add(what)
            log.warning("problem", text=f"cannot write {what}: {error.strerror}; training continues")


def _scalars(status: NodeStatus) -> Iterator[Scalar]:
    step = status.chart_step
    if status.loss is not None:
        yield Scalar("loss/training", step, status.loss)
    if status.learning_rate is not None:
        yield Scalar("optimizer/learning_rate", step, status.learning_rate)
    if status.gradient_norm is not None:
        yield Scalar("optimizer/gradient_norm", step, status.gradient_norm)
    if status.tokens_per_s:
        yield Scalar(f"speed/{status.unit}s_per_second", step, status.tokens_per_s)
    for name, value in status.logged.items() if status.phase == "training" else ():
        if value is not None:
            yield Scalar(f"logged/{name}", step, value)
    for point in status.curve.points if status.curve is not None else ():
        yield Scalar("loss/held_out", point.step, point.loss)

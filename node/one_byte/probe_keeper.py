"""Keeps a node's probe logs, archive, weights and checkpoints consistent with each other.

Batches are applied one at a time on the training worker as they begin to count. State hashes and checkpoints
are taken only when the weights include exactly the counted probes. After offering batches to ``logs``, the
caller must call ``apply_changes``.
"""

import math
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from functools import partial

import structlog
import trio
from blake3 import blake3

from gossamer.gossip.blobs.manifests import BlobMissing, manifest_of
from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.probes.archive import ProbeArchive
from gossamer.gossip.probes.batches import LogRules, ProbeBatch
from gossamer.gossip.probes.logs import ProbeLogs
from gossamer.gossip.probes.messages import SettledLog, Settlement
from gossamer.node.home.folder import runtime_fix_for
from gossamer.node.model.weights import Weights
from gossamer.node.one_byte.applied_probes import AppliedProbes
from gossamer.node.one_byte.snapshots import CertifiedSnapshot
from gossamer.node.runtime import Runtime
from gossamer.node.state.checkpoints import Checkpoints
from gossamer.node.status import LogVerification
from gossamer.training.inner.trainer import CheckpointError
from gossamer.training.one_byte.learner import ProbeLearner, ProbeResult

STATE_HASH_S = 1.0
CHECKPOINT_S = 20.0
STATES_REMEMBERED = 256


log = structlog.get_logger()


class ProbeKeeper:
    """``changed()`` is called when the state hash for the current logs becomes known. It must not block."""

    def __init__(
        self,
        runtime: Runtime,
        *,
        run: bytes,
        rules: LogRules,
        learner: ProbeLearner,
        checkpoints: Checkpoints,
        checkpoint_interval_s: Callable[[], float],
        changed: Callable[[], None],
    ) -> None:
        self.learner = learner
        self.applied = AppliedProbes(learner)
        self.logs = ProbeLogs(run=run, signer=runtime.signer, rules=rules)
        self.archive = ProbeArchive(runtime.disk)
        self._runtime = runtime
        self._run = run
        self._rules = rules
        self._checkpoints = checkpoints
        self._checkpoint_interval_s = checkpoint_interval_s
        self._changed = changed
        self._archived: set[bytes] = set()
        """Hashes of the batches that are in a segment."""
        self._to_apply: deque[ProbeBatch] = deque()
        self._to_undo: deque[ProbeBatch] = deque()
        self._applying = trio.Lock()
        self._saving = trio.Lock()
        self._states: dict[bytes, bytes] = {}
        """This node's state hash for each recent version vector."""
        self._hashed_s = self._saved_s = self._checkpointed_s = -math.inf
        self._probe_s = self._apply_s = 0.0
        """Moving averages of the time to evaluate a probe, and to apply another member's."""
        self.is_near_overflow = False
        self.problem = ""
        """User-facing reason why writing fails; empty if it works."""

    @property
    def probes(self) -> int:
        return self.logs.probes

    @property
    def state_hash(self) -> bytes | None:
        """The state hash for the current logs; None while probes are still being applied."""
        return self._states.get(self.logs.digest())

    def state_at(self, vector: bytes) -> bytes | None:
        return self._states.get(vector)

    @property
    def ceiling(self) -> float | None:
        """How many equally fast peers this node can keep up with: the time of a probe over the time to apply one."""
        if not self._probe_s or not self._apply_s:
            return None
        return self._probe_s / self._apply_s

    def weights(self) -> Weights | None:
        """Return the weights and their hash, or None while they include uncounted probes. Use the training worker."""
        if not self.applied.exact:
            return None
        tensors = {name: tensor.to("cpu", copy=True) for name, tensor in self.learner.weights().items()}
        return Weights(tensors, self.learner.digest())

    async def load(self, store: BlobStore) -> CertifiedSnapshot | None:
        """Restore the logs and weights from disk, and return the snapshot that they are based on, if any."""
        batches = await self.archive.load()
        base = self.archive.base
        settled = self.logs.named(base.settlement) if base is not None else {}
        if base is not None:
            self.logs.begin_from(base.settlement)
        for fault in await self._in_background(partial(self.logs.restore, batches)):
            log.warning("archived batch refused", fault=fault)
        held, own = list(self.logs.batches()), self.archive.own
        self._archived = {batch.name for batch in held if batch.packed not in own}
        resumed = await self._resume(held, settled)
        if not resumed and base is not None:
            try:
                state = await store.get(base.snapshot.state)
                await self.on_training_worker(
                    partial(self.applied.begin_from, base.settlement, settled, state)
                )
            except (BlobMissing, ValueError) as error:
                log.warning("snapshot unusable, rejoining from scratch", reason=str(error))
                self.logs.begin_from(Settlement(logs=[]))
                held, self._archived = list(self.logs.batches()), set()
                self.archive.reset()
        self.logs.take_changes()
        self._queue(*self.applied.difference(self.logs.counting(), held))
        if not resumed and self.archive.base is None:
            # The steps of an unusable checkpoint are lost, unless their probes turn up again.
            self.learner.step = 0
        await self.apply_changes()
        base = self.archive.base
        return None if base is None else CertifiedSnapshot(base.snapshot, base.settlement, base.certificate)

    async def _resume(self, held: list[ProbeBatch], settled: Mapping[bytes, SettledLog]) -> bool:
        checkpoint = await self._checkpoints.load()
        while checkpoint is not None:
            try:
                await self.on_training_worker(
                    partial(self.applied.load, bytes(checkpoint.state), held, settled)
                )
            except CheckpointError as error:
                log.warning("checkpoint unusable", reason=error.what)
                checkpoint = await self._checkpoints.load(below=checkpoint.serial)
            else:
                # Log keys match the spelling of ``status --json``.
                log.info("resumed", step=self.learner.step, records=self.applied.probes)
                return True
        return False

    async def take_step(self, log_name: bytes, first: int, clock: int, *, cost_s: float) -> ProbeResult:
        step = partial(self.applied.take_step, log_name, first, clock)
        probed, took_s = await self.on_training_worker(partial(_timed, step), cost_s=cost_s)
        self._probe_s = _smoothed(self._probe_s, took_s / max(1, len(probed.probes)))
        return probed

    async def undo_uncounted(self) -> None:
        await self.on_training_worker(self.applied.undo_uncounted)

    async def apply_changes(self) -> None:
        async with self._applying:
            await self._drain()
        self.learner.recover_steps(self.applied.probes_of(self._runtime.signer.peer))

    async def _drain(self) -> None:
        """Process the queues batch by batch, so that steps and evaluations can interleave. Safe to cancel."""
        while True:
            while self._to_undo:
                await self.on_training_worker(partial(self.applied.apply, [], [self._to_undo[0]]))
                self._to_undo.popleft()
            while self._to_apply:
                batch = self._to_apply[0]
                _, took_s = await self.on_training_worker(
                    partial(_timed, partial(self.applied.apply, [batch], []))
                )
                self._to_apply.popleft()
                if batch.author != self._runtime.signer.peer:
                    self._apply_s = _smoothed(self._apply_s, took_s / len(batch.probes))
            added, removed = self.logs.take_changes()
            if not added and not removed:
                return
            self._queue(added, removed)

    def _queue(self, added: Iterable[ProbeBatch], removed: Iterable[ProbeBatch]) -> None:
        """Queue batches. Logs are undone from the end, so that a prefix is always applied, as checkpoints assume."""
        self._to_apply.extend(added)
        self._to_undo.extend(sorted(removed, key=lambda batch: -batch.number))

    def settlement(self) -> Settlement:
        return self.logs.settlement()

    async def state_of(self, settlement: Settlement) -> bytes | None:
        async with self._applying:
            await self._drain()
            above = self.logs.above(settlement)
            if above is None:
                return None
            return await self.on_training_worker(partial(self.applied.state_without, above))

    async def settle(self, settlement: Settlement) -> bool:
        settled = self.logs.settle(settlement)
        if settled:
            self._states.clear()  # Different batches may now count at the same vector.
        self._changed()
        return settled

    async def begin_from(self, settlement: Settlement, state: bytes) -> None:
        async with self._applying:
            names = self.logs.named(settlement)
            await self.on_training_worker(partial(self.applied.begin_from, settlement, names, state))
            self._to_apply.clear()
            self._to_undo.clear()
            self.logs.begin_from(settlement)
            await self._drain()
        log.info("began from a snapshot", records=self.logs.probes)

    async def prune(self, certified: CertifiedSnapshot) -> bool:
        if not self.logs.prune(certified.settlement):
            return False
        held = list(self.logs.batches())
        try:
            await self.archive.store_above(
                certified.snapshot,
                certified.certificate,
                certified.settlement,
                [batch.packed for batch in held],
            )
        except OSError as error:
            self._report(f"probes cannot be saved: {error.strerror}; {runtime_fix_for(error)}")
        else:
            self._archived = {batch.name for batch in held}
        await self.save(always=True)
        return True

    async def verify(self) -> LogVerification:
        """Recheck every signature and rule, and check that undoing all probes yields the base state."""
        async with self._applying:
            await self._drain()
            held, vector, probes = list(self.logs.batches()), self.logs.digest(), self.logs.probes
            forked = any(head.forked for head in self.logs.heads())
            counting = list(self.logs.counting())
            state, base_state = await self.on_training_worker(
                lambda: (self.learner.digest(), self.applied.state_without(counting))
            )
        replayed = ProbeLogs(run=self._run, signer=self._runtime.signer, rules=self._rules)
        base = self.archive.base
        if base is not None:
            replayed.begin_from(base.settlement)
        await self._in_background(partial(replayed.restore, [batch.packed for batch in held]))
        if base is None:
            is_reversible = blake3(base_state).digest() == self.learner.base_hash
        else:
            ref, _ = await manifest_of(base_state)
            is_reversible = ref == base.snapshot.state
        return LogVerification(
            batches=len(held),
            records=sum(len(batch.probes) for batch in counting),
            settled=base.snapshot.probes if base is not None else 0,
            state=state.hex(),
            counts_alike=replayed.probes == probes and (replayed.digest() == vector or forked),
            comes_back=is_reversible,
            damaged=await self.archive.damaged(),
        )

    async def hash_and_save(self) -> None:
        """Compute the state hash and save a checkpoint, if they are due and only counted probes are applied."""
        now_s = trio.current_time()
        vector = self.logs.digest()
        if vector not in self._states and now_s - self._hashed_s >= STATE_HASH_S:
            self._hashed_s = now_s
            digest = await self.on_training_worker(self._exact_digest)
            if digest is not None and vector == self.logs.digest():
                self._states[vector] = digest
                if len(self._states) > STATES_REMEMBERED:
                    del self._states[next(iter(self._states))]
                self._changed()
        if now_s - self._saved_s >= CHECKPOINT_S:
            await self.save(only_batches=now_s - self._checkpointed_s < self._checkpoint_interval_s())

    def _exact_digest(self) -> bytes | None:
        self.is_near_overflow |= self.learner.is_near_overflow()
        exact = self.applied.exact and self.applied.probes == self.logs.probes
        return self.learner.digest() if exact else None

    async def save(self, *, always: bool = False, only_batches: bool = False) -> None:
        """Archive the new batches and write a checkpoint. A failure is reported in ``problem``, not raised."""
        async with self._saving:
            new = [batch for batch in self.logs.batches() if batch.name not in self._archived]
            lacks_checkpoint = self._checkpointed_s < self._saved_s and not only_batches
            if not (new or always or self.problem or lacks_checkpoint):
                return
            state = (
                b""
                if only_batches
                else await self.on_training_worker(
                    lambda: self.applied.save() if self.applied.exact else None
                )
            )
            if state is None:
                return
            self._saved_s = trio.current_time()
            try:
                await self.archive.store([batch.packed for batch in new])
                self._archived.update(batch.name for batch in new)
                if state:
                    await self._checkpoints.save(self.learner.step, state)
                    self._checkpointed_s = self._saved_s
            except OSError as error:
                self._report(
                    f"checkpoint failed: {error.strerror}; {runtime_fix_for(error)}; training continues"
                )
            else:
                self.problem = ""

    def _report(self, text: str) -> None:
        self.problem = text
        log.warning("problem", text=text)

    async def on_training_worker[T](self, work: Callable[[], T], *, cost_s: float | None = None) -> T:
        if cost_s is None:
            cost_s = self._runtime.costs.copy_s
        return await self._runtime.compute.run(work, worker="train", cost_s=cost_s)

    async def _in_background[T](self, work: Callable[[], T]) -> T:
        """Run ``work`` on the background worker, so that minutes of signature checks do not block peers."""
        return await self._runtime.compute.run(work, worker="side", cost_s=self._runtime.costs.copy_s)


def _timed[T](work: Callable[[], T]) -> tuple[T, float]:
    """Return the result of ``work`` and its duration in seconds, excluding any wait for the worker."""
    began_s = time.perf_counter()
    result = work()
    return result, time.perf_counter() - began_s


def _smoothed(mean: float, value: float) -> float:
    return value if mean == 0.0 else 0.9 * mean + 0.1 * value

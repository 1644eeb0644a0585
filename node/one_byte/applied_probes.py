"""The one-byte learner, with an account of the probes that have been applied to its weights.

The account is a batch count per log, plus this node's newest probes, which it applies before they are sealed
and counted. It is *exact* if there are no such probes. State hashes and checkpoints require an exact account.

Everything here runs on the training worker, so the weights and the account are always seen together. The
caller must pass each batch once when it begins to count, and once if it stops counting.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Annotated

import msgspec
from msgspec import Meta

from gossamer.gossip.probes.batches import ProbeBatch
from gossamer.gossip.probes.messages import SettledLog, Settlement
from gossamer.p2p.transport import PeerId
from gossamer.training.inner.trainer import bad_checkpoint
from gossamer.training.one_byte.learner import ProbeLearner, ProbeResult, ProbeRun


class _Position(msgspec.Struct, frozen=True, array_like=True):
    """The number of applied batches of a log, and the hash of the last one."""

    log: str
    number: Annotated[int, Meta(ge=1)]
    name: str


class AppliedProbes:
    def __init__(self, learner: ProbeLearner) -> None:
        self.learner = learner
        self.probes = 0
        """Number of applied probes that count, over all logs."""
        self._probes_by_author: dict[PeerId, int] = {}
        self._movement: dict[PeerId, float] = {}
        """The sum of the step sizes of each author's probes."""
        self._positions: dict[bytes, _Position] = {}
        self._ahead: list[ProbeRun] = []
        """This node's probes that are applied but do not count yet, oldest first."""

    @property
    def exact(self) -> bool:
        return not self._ahead

    def take_step(self, log: bytes, first: int, clock: int) -> ProbeResult:
        """Probe the next minibatch, and apply the result to this node's weights at once."""
        probed = self.learner.probe(log, first)
        if probed.probes:
            own = ProbeRun(log, first, clock, probed.probes)
            self.learner.apply([own])
            self._ahead.append(own)
        return probed

    def apply(self, added: Sequence[ProbeBatch], removed: Sequence[ProbeBatch]) -> None:
        """Apply the batches that began to count, and undo those that stopped counting."""
        self.learner.apply(
            [_run_of(batch) for batch in added if not self._confirms_own(batch)],
            [_run_of(batch) for batch in removed],
        )
        for batch in sorted(removed, key=lambda batch: -batch.number):
            self._account(batch, -1)
            if batch.previous is None:
                self._positions.pop(batch.log, None)
            else:
                self._positions[batch.log] = _Position(batch.log.hex(), batch.number, batch.previous.hex())
        for batch in sorted(added, key=lambda batch: batch.number):
            self._account(batch, 1)
            self._positions[batch.log] = _Position(batch.log.hex(), batch.number + 1, batch.name.hex())

    def _account(self, batch: ProbeBatch, sign: int) -> None:
        self.probes += sign * len(batch.probes)
        self._probes_by_author[batch.author] = self._probes_by_author.get(batch.author, 0) + sign * len(
            batch.probes
        )
        moved = sign * self.learner.size_of(_run_of(batch))
        self._movement[batch.author] = self._movement.get(batch.author, 0.0) + moved

    def probes_of(self, author: PeerId) -> int:
        return self._probes_by_author.get(author, 0)

    def influence_of(self, author: PeerId) -> float:
        """Return the share of ``author``, from 0 to 1, in the total movement of the weights."""
        total = sum(self._movement.values())
        return self._movement.get(author, 0.0) / total if total > 0 else 0.0

    def _confirms_own(self, batch: ProbeBatch) -> bool:
        """Return whether ``batch`` consists of this node's already applied probes, and if so mark them as counted."""
        if not self._ahead or (self._ahead[0].log, self._ahead[0].first) != (batch.log, batch.first):
            return False
        count = 0
        while count < len(self._ahead) and self._ahead[count].first < batch.end:
            count += 1
        ours = self._ahead[:count]
        if b"".join(run.probes for run in ours) != batch.probes or {run.clock for run in ours} != {
            batch.clock
        }:
            # Another process with this key wrote the batch, so the probes applied here will never count.
            self.undo_uncounted()
            return False
        del self._ahead[:count]
        return True

    def undo_uncounted(self) -> None:
        self.learner.apply([], removed=self._ahead)
        self._ahead.clear()

    def state_without(self, above: Sequence[ProbeBatch]) -> bytes:
        """Return the state without the applied batches ``above`` and without this node's uncounted probes."""
        return self.learner.state_without([*map(_run_of, above), *self._ahead])

    def begin_from(self, settlement: Settlement, names: Mapping[bytes, SettledLog], state: bytes) -> None:
        """Reset to the snapshot ``state``, and reapply this node's uncounted probes beyond ``settlement``.

        Raises ValueError if the state belongs to another model.
        """
        self.learner.load_state(state)
        self._ahead = [run for run in self._ahead if run.log not in names or run.first >= names[run.log].end]
        self.learner.apply(self._ahead)
        self._positions = {
            name: _Position(name.hex(), entry.number, entry.name.hex()) for name, entry in names.items()
        }
        self._begin_account(settlement.logs)

    def _begin_account(self, settled: Iterable[SettledLog]) -> None:
        """Reset the account. A settlement has no step sizes, so influence is measured from here on."""
        self.probes, self._probes_by_author, self._movement = 0, {}, {}
        for entry in settled:
            author = PeerId(entry.author)
            self.probes += entry.end
            self._probes_by_author[author] = self._probes_by_author.get(author, 0) + entry.end

    def save(self) -> bytes:
        assert self.exact
        return self.learner.save(msgspec.json.encode(sorted(self._positions.values(), key=_log_of)).decode())

    def load(self, data: bytes, held: Iterable[ProbeBatch], settled: Mapping[bytes, SettledLog]) -> None:
        """Resume from a checkpoint that ``save`` returned.

        Raises CheckpointError unless it is valid and each log's last applied batch is in ``held`` or ends a ``settled``
        log. If only batches are missing, as after adopting a snapshot, the step count is still restored.
        """
        try:
            positions = msgspec.json.decode(self.learner.read_applied(data), type=list[_Position])
        except msgspec.MsgspecError as error:
            raise bad_checkpoint(str(error)) from error
        wanted = {position.log: position for position in positions}
        held = list(held)
        applied = {
            name.hex(): entry.end
            for name, entry in settled.items()
            if (position := wanted.get(name.hex()))
            and (position.number, position.name) == (entry.number, entry.name.hex())
        }
        for batch in held:
            position = wanted.get(batch.log.hex())
            if (
                position is not None
                and batch.number + 1 == position.number
                and batch.name.hex() == position.name
            ):
                applied[position.log] = batch.end
        missing = wanted.keys() - applied.keys() | {name.hex() for name in settled} - wanted.keys()
        if missing:
            self.learner.load_counters(data)
            raise bad_checkpoint(f"it includes probes of {len(missing)} logs that are not held here")
        self.learner.load(data)
        self._positions = {bytes.fromhex(log): position for log, position in wanted.items()}
        self._begin_account(settled.values())
        for batch in held:
            if batch.number < self._applied_count(batch.log):
                self._account(batch, 1)

    def difference(
        self, counting: Iterable[ProbeBatch], held: Sequence[ProbeBatch]
    ) -> tuple[list[ProbeBatch], list[ProbeBatch]]:
        """Return the batches to apply and to undo after ``load``, so that exactly ``counting`` is applied."""
        counts = {batch.name for batch in counting}
        applied = {batch.name for batch in held if batch.number < self._applied_count(batch.log)}
        return (
            [batch for batch in held if batch.name in counts and batch.name not in applied],
            [batch for batch in held if batch.name in applied and batch.name not in counts],
        )

    def _applied_count(self, log: bytes) -> int:
        return self._positions[log].number if log in self._positions else 0


def _run_of(batch: ProbeBatch) -> ProbeRun:
    return ProbeRun(batch.log, batch.first, batch.clock, batch.probes)


def _log_of(position: _Position) -> str:
    return position.log

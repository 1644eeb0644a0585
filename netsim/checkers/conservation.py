"""The ``conservation`` checker: a member's merged contributions and its unmerged progress add up to its steps."""

import math
from collections import defaultdict, deque
from collections.abc import Callable, MutableMapping
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np
import trio
from torch import Tensor
from torch.utils.weak import WeakTensorKeyDictionary

from gossamer.common.buffers import Data
from gossamer.gossip.merge.rules.record import genesis_hash
from gossamer.netsim.checkers.base import BaseChecker, MachineView, ReportFailure, WorldView
from gossamer.netsim.checkers.contributions import Values
from gossamer.netsim.checkers.merged_steps import Input, MergedSteps
from gossamer.netsim.world.marks import MARK, MarkRegistry, Steps
from gossamer.netsim.world.trainer import trainer_of
from gossamer.node.weights.merging.host import Adoption
from gossamer.node.weights.merging.values import PendingContribution
from gossamer.node.weights.mode import WeightsNode
from gossamer.training.kernels import as_tensor
from gossamer.training.outer.rebasing import materialize
from gossamer.training.outer.state import ModelOuterState
from gossamer.training.spec.run_spec import run_id

ROUNDING = 0.01
"""A smaller part of a step is a rounding error."""
ERRORS_TRACKED = 16
"""The compression errors that are remembered for each member and partition."""


class _Checkpoint(NamedTuple):
    steps: Steps
    base: bytes


@dataclass(slots=True)
class _Member:
    """A machine over all its processes. Its sets of steps are replaced, and never changed in place."""

    steps: Steps
    """The steps behind its live weights: all but those that no checkpoint held at a crash."""
    base: bytes
    """The merge that those weights were last seen on."""
    saved: _Checkpoint
    excused: Steps
    """The steps that it was allowed to drop."""
    is_excused: bool = False
    """Whether its last move was allowed to drop its progress."""
    is_resuming: bool = False
    """True from a crash until its next step."""
    interrupted_s: float = -math.inf
    """The time of its last crash or excuse."""
    damaged_s: float = -math.inf
    """When it last resumed from a disk with a flipped bit."""
    checkpoints: dict[int, _Checkpoint] = field(default_factory=dict)
    """By the hash of their weights."""
    errors: defaultdict[int, deque[Values]] = field(
        default_factory=lambda: defaultdict(lambda: deque(maxlen=ERRORS_TRACKED))
    )
    """The compression errors of its recent inputs, by partition."""


class Conservation(BaseChecker):
    """Each step is either in a merged contribution or in its member's unmerged progress.

    The checker reads the marks in the weights and in the bytes that were sent, and none of the node's counters.
    Whenever a member encodes or adopts, its partitions must satisfy this equation, under any codec::

        live weights - global weights == steps in no merged contribution + compression error of the last one

    A crash takes away the steps that no checkpoint held, and may lose or repeat one compression error. Other steps
    may be dropped only as ``_may_drop`` allows. After a start from a damaged disk, a partition is not checked until
    it has been merged again.
    """

    name = "conservation"

    def __init__(self, world: WorldView, report: ReportFailure, registry: MarkRegistry) -> None:
        super().__init__(world, report)
        self._registry = registry
        none, genesis = registry.taken_by(), genesis_hash(run_id(world.spec))
        self._members: defaultdict[int, _Member] = defaultdict(
            lambda: _Member(none, genesis, _Checkpoint(none, genesis), none)
        )
        self._snapshots: MutableMapping[Tensor, Steps] = WeakTensorKeyDictionary()
        """The steps behind each copy of a member's weights."""
        self.merged = MergedSteps()
        self.lost = registry.taken_by()
        """The steps that were found missing, with or without an excuse."""
        self.repeated = registry.taken_by()

    def attach(self, machine: MachineView, node: WeightsNode) -> None:
        host, trainer = node.mode.merge_host, trainer_of(node)
        member = self._members[machine.number]

        def copied(weights: Tensor) -> None:
            self._snapshots[weights] = member.steps

        def killed(_: None) -> None:
            if not trainer.has_weights:
                self._crash(machine)

        def encode(
            base: ModelOuterState | None, pending: PendingContribution, partition: int, weights: Tensor
        ) -> Callable[[Data], None] | None:
            if partition in pending.sent:
                return None
            return lambda data: self._encoded(machine, node, base, partition, weights, data)

        self._follow_steps(machine, node)
        self._follow_checkpoints(machine, node)
        self._note_damage(machine)
        self.hook(trainer.copy).after(copied)
        self.hook(trainer.kill).after(killed)
        self.hook(host.values.encode_partition).before(encode)
        self.hook(node.mode.merger.chain.add).after(lambda _, committed: self.merged.add(committed.record))
        self.hook(host.take).before(lambda record, *_, **__: self.merged.add(record))
        self.hook(host.adopted).after(lambda _, adoption: self._adopted(machine, node, adoption))

    def ended(self, machine: MachineView, node: WeightsNode, how: str) -> None:
        self._crash(machine)

    # --- the steps behind a member's weights ------------------------------------------------------------------

    def _follow_steps(self, machine: MachineView, node: WeightsNode) -> None:
        member, trainer = self._members[machine.number], trainer_of(node)

        def run_slice(steps: int) -> Callable[[object], None]:
            earlier = self._registry.taken_by(machine.number)

            def taken(_: object) -> None:
                if machine.weights_node is not node:  # The step has ended in the instant of a power cut.
                    return
                new = self._registry.taken_by(machine.number) & ~earlier
                self._follow_base(member, node)
                member.steps, member.is_resuming = member.steps | new, False
                if member.is_excused and trainer.process.is_about_to_overwrite:
                    member.excused = member.excused | new

            return taken

        self.hook(trainer.learner.run_slice).before(run_slice)

    def _follow_checkpoints(self, machine: MachineView, node: WeightsNode) -> None:
        """A process may resume a checkpoint whose write was never reported, so loads are observed too."""
        member, trainer = self._members[machine.number], trainer_of(node)
        captured = member.saved

        def weights_hash() -> int:
            return hash(trainer.learner.read().numpy().tobytes())

        def capture(_: object) -> None:
            nonlocal captured
            self._follow_base(member, node)
            captured = member.checkpoints[weights_hash()] = _Checkpoint(member.steps, member.base)

        def saved(*_: object, **__: object) -> None:
            member.saved = captured

        def loaded(*_: object, **__: object) -> None:
            if member.is_resuming:
                self._note_damage(machine)
                member.saved = member.checkpoints.get(weights_hash(), member.saved)
                member.steps, member.base = member.steps | member.saved.steps, member.saved.base

        self.hook(trainer.checkpoint).after(capture)
        self.hook(node.checkpoints.save).after(saved)
        self.hook(trainer.learner.load).after(loaded)

    def _crash(self, machine: MachineView) -> None:
        member = self._members[machine.number]
        member.steps, member.base = member.saved
        member.is_resuming, member.interrupted_s = True, trio.current_time()

    # --- excuses ----------------------------------------------------------------------------------------------

    def _note_damage(self, machine: MachineView) -> None:
        if machine.disk.has_flipped_bits():
            self._members[machine.number].damaged_s = trio.current_time()

    def _follow_base(self, member: _Member, node: WeightsNode) -> None:
        base = node.mode.merge_host.progress.based_on
        if base != member.base:
            member.is_excused, member.base = self._may_drop(member, node, base), base
            if member.is_excused:
                member.excused, member.interrupted_s = member.excused | member.steps, trio.current_time()

    def _may_drop(self, member: _Member, node: WeightsNode, merge: bytes) -> bool:
        """Return whether a member may drop its progress when it moves to ``merge``. There are three causes:

        * A rollback or a dropped branch has undone the merge that the progress was based on.
        * It was based on the initial weights, and the member skips the first merge or has started without a trainer.
        * It is a checkpoint's, and later contributions were merged by records that the member no longer stores.
        """
        if self.merged.undoes(merge, member.base):
            return True
        if member.base == node.mode.merge_host.genesis:
            has_started_paused = member.is_resuming and trainer_of(node).is_released
            return has_started_paused or self.merged.parent_of(merge) != member.base
        has_contributed = self.merged.has_contributed(node.contact.local, member.base, merge)
        return member.is_resuming and has_contributed and not _stores_path(node, member.base, merge)

    # --- the equation -----------------------------------------------------------------------------------------

    def _encoded(
        self,
        machine: MachineView,
        node: WeightsNode,
        base: ModelOuterState | None,
        partition: int,
        weights: Tensor,
        data: Data,
    ) -> None:
        if machine.weights_node is not node:  # A process runs on for an instant after its power is cut.
            return
        member, host = self._members[machine.number], node.mode.merge_host
        steps = self._snapshots.get(weights, member.steps)
        progress = self._progress(node, partition, weights, base)
        # A round may end while its inputs are encoded, and a snapshot may outlive its trainer.
        if base is host.live.base.state and trainer_of(node).has_weights:
            self._compare(machine, node, partition, progress, steps)
        error = np.zeros_like(progress)
        if base is not None and host.shape.updates:
            gradient = host.values.read_update(partition, data).part(slice(0, len(progress)))
            error = progress + (as_tensor(gradient) / MARK).numpy()
        member.errors[partition].append(error)
        source = machine.identity.peer, partition
        self.merged.encoded(source, self.ref_of(bytes(data)), Input(trio.current_time(), steps, error))

    def _adopted(self, machine: MachineView, node: WeightsNode, adoption: Adoption) -> None:
        if machine.weights_node is node and (live := trainer_of(node).observe()) is not None:
            for partition in range(len(adoption.record.results)):
                progress = self._progress(node, partition, live, adoption.state)
                self._compare(machine, node, partition, progress, self._members[machine.number].steps)

    def _progress(
        self, node: WeightsNode, partition: int, weights: Tensor, state: ModelOuterState | None
    ) -> Values:
        """Return the difference between ``weights`` and ``state`` at a partition's marks, in steps."""
        at = slice(0, len(self._registry.by_partition[partition]))
        progress = node.mode.merge_host.values.partitions.cut(weights, partition)[at]
        if state is not None:
            progress = progress - materialize(state.partitions[partition].global_weights_at(at))
        return (progress / MARK).numpy()

    def _compare(
        self, machine: MachineView, node: WeightsNode, partition: int, progress: Values, steps: Steps
    ) -> None:
        member, marks = self._members[machine.number], self._registry.by_partition[partition]
        self._follow_base(member, node)
        latest = self.merged.latest(member.base, (machine.identity.peer, partition))
        unmerged = (steps if latest is None else steps & ~latest.steps)[marks]
        errors = np.array(self._possible_errors(member, node, partition, latest))
        surpluses = progress - unmerged - errors
        best = np.abs(surpluses).sum(axis=1).argmin()
        error, surplus = errors[best], surpluses[best]
        is_lost, is_repeated = surplus < -ROUNDING, surplus > ROUNDING
        self.lost[marks[is_lost]] = self.repeated[marks[is_repeated]] = True
        if latest is not None:
            self.lost[marks[latest.error - error > 1 - ROUNDING]] = (
                True  # Compression had left them out entirely.
            )
        is_lost &= ~(unmerged & member.excused[marks] & (np.abs(surplus + 1) < ROUNDING))
        is_damaged = member.damaged_s > (-math.inf if latest is None else latest.encoded_s)
        if (is_lost.any() or is_repeated.any()) and not is_damaged:
            counts = f"lost {len(set(marks[is_lost]))} steps and repeated {len(set(marks[is_repeated]))}"
            self.fail(f"has {counts} by merge {node.mode.merger.head_height}", machine.number)

    def _possible_errors(
        self, member: _Member, node: WeightsNode, partition: int, latest: Input | None
    ) -> list[Values]:
        """Return the compression errors of which the member's live weights may hold one."""
        none = np.zeros(len(self._registry.by_partition[partition]), np.float32)
        if latest is None or latest.encoded_s <= member.interrupted_s:
            return [none, *member.errors[partition], *([latest.error] if latest else [])]
        has_ended = trainer_of(node).step >= node.spec.train.steps  # No later merge may carry the error.
        return [latest.error, none] if has_ended else [latest.error]


def _stores_path(node: WeightsNode, ancestor: bytes, merge: bytes) -> bool:
    while merge != ancestor and (committed := node.mode.merger.chain.get(merge)) is not None:
        merge = committed.record.parent
    return merge == ancestor

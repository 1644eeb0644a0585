"""The ``exact-average`` checker: recomputes in numpy the average that nodes compute in torch from blobs."""

from collections import OrderedDict
from collections.abc import Callable, Sequence

import numpy as np

from gossamer.common.buffers import Data
from gossamer.gossip.merge.messages import Contribution, MergeRecord, SignedContribution
from gossamer.gossip.merge.rules.blob_sizes import Precision
from gossamer.gossip.merge.rules.record import MergeRound, has_sums, owners_of
from gossamer.gossip.messages import BlobRef
from gossamer.netsim.checkers.base import BaseChecker, MachineView, ReportFailure, WorldView, short_hash
from gossamer.netsim.checkers.contributions import (
    RECORDS_TRACKED,
    ROUNDS_TRACKED,
    ContributionLog,
    ObservedContribution,
    Values,
    average,
    newcomers_among,
    partitions_of,
    sends_full_weights,
    split_partitions,
)
from gossamer.netsim.world.trainer import trainer_of
from gossamer.node.rules.merge_rules import RunMergeRules
from gossamer.node.weights.merging.host import Adoption
from gossamer.node.weights.merging.values import PendingContribution
from gossamer.node.weights.mode import WeightsNode
from gossamer.training.outer.partitions import Partitions
from gossamer.training.outer.state import ModelOuterState, OuterStage, outer_optimizer_of
from gossamer.training.outer.swarm_scaling import scales_with_swarm

SOURCES_PER_ROUND = 4
"""A member may encode a partition for a handover, for the round, and again after each start."""


class ExactAverage(BaseChecker):
    """Committed global weights are the fp64 average of exactly the contributed weights, capped and in member order.

    Each contribution in a record is the one that its author made in that round, and contributors are sorted
    and unique. If members send pseudo-gradients, this checker recomputes the outer optimizer step from the
    previous state and the record's update, and ``netsim.checkers.updates`` checks the update itself.
    """

    name = "exact-average"

    def __init__(self, world: WorldView, report: ReportFailure, contributions: ContributionLog) -> None:
        super().__init__(world, report)
        self._contributions = contributions
        self._seen: OrderedDict[bytes, None] = OrderedDict()
        self._updates = outer_optimizer_of(world.spec.outer)
        self._states: OrderedDict[bytes, list[tuple[Values, Values] | None]] = OrderedDict()
        """For each record, the global weights and momentum of each partition, or None if they are unknown."""
        self._sources: dict[int, dict[tuple[int, BlobRef], tuple[Values, Values]]] = {}
        """For each machine, the live and the global weights behind its latest inputs, which outlast a process."""
        self._rules = RunMergeRules.of(world.spec)
        self._initial: Values | None = None
        self._stages: dict[bytes, OuterStage] = {}
        """The outer optimizer's stage after each record in ``_states``."""

    def attach(self, machine: MachineView, node: WeightsNode) -> None:
        host, partitions = node.mode.merge_host, partitions_of(node)
        self._check_initial_weights(machine, partitions, host.genesis, host.state)
        self._observe_contributions(machine, node, partitions)
        chain = node.mode.merger.chain

        def followed(_: None, digest: bytes) -> None:
            if (committed := chain.get(digest)) is not None:
                before = chain.round_after(committed.record.parent)
                self._check_record(machine, partitions, digest, committed.record, before)

        self.hook(chain.follow).after(followed)
        self.hook(host.adopted).after(lambda _, adoption: self._check_adoption(machine, partitions, adoption))

    def _observe_contributions(self, machine: MachineView, node: WeightsNode, partitions: Partitions) -> None:
        host, trainer = node.mode.merge_host, trainer_of(node)
        sources = self._sources.setdefault(machine.number, {})

        def encode(
            base: ModelOuterState | None, pending: PendingContribution, moved: Sequence[int]
        ) -> Callable[[list[Data]], None] | None:
            new = [partition for partition in moved if partition not in pending.sent]
            weights = trainer.observe() if pending.values is None else pending.values
            if not new or weights is None:
                return None
            state = host.live.base.state or base  # A damaged disk may have lost the merge behind the weights.

            def encoded(inputs: list[Data]) -> None:
                for partition, data in zip(moved, inputs, strict=True):
                    if partition in new:
                        own = partitions.cut(weights, partition)
                        origin = own if state is None else state.partition(partition).global_weights
                        key = partition, self.ref_of(bytes(data))
                        sources.pop(key, None)
                        sources[key] = own.numpy().copy(), origin.numpy().copy()
                while len(sources) > ROUNDS_TRACKED * SOURCES_PER_ROUND * len(partitions):
                    del sources[next(iter(sources))]

            return encoded

        def contributed(
            contribution: Contribution | None, parent: bytes, moved: Sequence[int], precision: Precision
        ) -> None:
            if contribution is None:
                return
            values, origins = np.zeros((2, trainer.layout.total), np.float32)
            for partition, ref in zip(moved, contribution.inputs, strict=True):
                at = partitions.slice_of(partition)
                # An input that no process has encoded keeps its zeros, and so fails the comparison.
                values[at], origins[at] = sources.get((partition, ref), (0.0, 0.0))
            self._check_contribution(
                machine, partitions, parent, ObservedContribution(contribution, values, origins)
            )

        self.hook(host.values.encode).before(encode)
        self.hook(host.contributions.contribute).after(contributed)

    def _check_initial_weights(
        self, machine: MachineView, partitions: Partitions, genesis: bytes, initial: ModelOuterState | None
    ) -> None:
        """Check that all nodes start from the same weights, if the first pseudo-gradients are relative to them."""
        if initial is None:
            return
        weights = initial.global_weights.numpy().copy()
        if self._initial is None:
            self._initial = weights
            initial_state = [(part, np.zeros_like(part)) for part in split_partitions(partitions, weights)]
            self._states[genesis], self._stages[genesis] = list(initial_state), OuterStage()
        elif not np.array_equal(self._initial, weights):
            self.fail("starts from different weights than the other members", machine.number)

    def _check_contribution(
        self, machine: MachineView, partitions: Partitions, parent: bytes, observed: ObservedContribution
    ) -> None:
        parts = split_partitions(partitions, observed.values)
        if observed.contribution.peer != machine.identity.peer or (
            sends_full_weights(self.world.spec, parent)
            and observed.contribution.inputs
            != [self.ref_of(parts[partition].tobytes()) for partition in observed.contribution.moved]
        ):
            self.fail(
                f"the contribution to round {short_hash(parent)} does not match the node's weights",
                machine.number,
            )
        self._contributions.add(parent, observed)

    def _check_record(
        self,
        machine: MachineView,
        partitions: Partitions,
        name: bytes,
        record: MergeRecord,
        before: MergeRound | None,
    ) -> None:
        """Check a newly chained record with hash ``name``. ``before`` is its round, if ``machine`` holds its parent."""
        if name in self._seen:
            return
        self._seen[name] = None
        while len(self._seen) > RECORDS_TRACKED:
            self._seen.popitem(last=False)
        names = [contribution.peer for contribution in record.contributors]
        if names != sorted(set(names)):
            self.fail(f"record {short_hash(name)} has unsorted or duplicate contributors", machine.number)
        for contribution in record.contributors:
            observed = self._contributions.find(record.parent, contribution)
            is_forgotten = self._contributions.has_forgotten(record.parent, contribution.peer)
            if self.is_honest(contribution.peer) and observed is None and not is_forgotten:
                self.fail(
                    f"record {short_hash(name)} has a contribution that {contribution.peer} never made",
                    machine.number,
                )
        if not has_sums(record):
            stored = [self.content_of(ref) for ref in record.results]
            sized = zip(stored, partitions.sizes, strict=True)
            states = [None if data is None else split_state(data, size) for data, size in sized]
            return self._remember_state(name, record, states)
        if self._updates is not None and record.updates:
            return self._check_updates(machine, partitions, record, name)
        if before is None and self.world.spec.merge.robust:
            return None  # The owners depend on the parent. The members that held it have checked the record.
        shape, round_ = (
            self._rules.shape(partitions, self.world.scale),
            before or MergeRound(record.run, record.parent, 0, 0, (), 0),
        )
        summed_by = owners_of(record, round_, shape)
        new = newcomers_among(self.world.spec, names, before)
        for partition, result in enumerate(record.results):
            # Honest members cannot refute a sum that only Byzantine members computed.
            if any(map(self.is_honest, summed_by[partition])):
                self._check_result(machine, partitions, record, partition, result, name, new)
        if self._updates is not None:
            results = [
                np.frombuffer(data, np.float32) for ref in record.results if (data := self.content_of(ref))
            ]
            if len(results) == len(partitions):
                self._remember_state(name, record, [(values, np.zeros_like(values)) for values in results])

    def _check_result(
        self,
        machine: MachineView,
        partitions: Partitions,
        record: MergeRecord,
        partition: int,
        result: BlobRef,
        name: bytes,
        new: Sequence[bool],
    ) -> None:
        inputs = [
            self._input(partitions, record.parent, contribution, partition)
            for contribution in record.contributors
        ]
        known = [values for values in inputs if values is not None]
        if len(known) < len(inputs):
            return
        weights = [contribution.weight for contribution in record.contributors]
        expected = average(known, weights, new, ignore_idle=self.world.spec.train.sampling == "disjoint")
        if result != self.ref_of(expected.tobytes()):
            self.fail(
                f"partition {partition} of record {short_hash(name)} is not the average of its inputs",
                machine.number,
            )

    def _check_updates(
        self, machine: MachineView, partitions: Partitions, record: MergeRecord, name: bytes
    ) -> None:
        """Check that each result equals the parent's state after the outer optimizer applies the update."""
        assert self._updates is not None
        stage, warmup = self._stages.get(record.parent), self._updates.warmup
        if stage is None and (warmup or self._rules.adapts_momentum or scales_with_swarm(self.world.spec)):
            return
        passed, share = stage or OuterStage()
        ramp = min(1.0, passed / warmup) if warmup else 1.0
        after = list(self._states.get(record.parent) or [None] * len(partitions))
        for partition, update in zip(record.moved, record.updates, strict=True):
            result, state, data = record.results[partition], after[partition], self.content_of(update)
            if state is None or data is None:
                stored = self.content_of(result)
                after[partition] = None if stored is None else split_state(stored, partitions.size(partition))
                continue
            optimizer = self._updates.for_update(len(data), partitions.size(partition))
            rate = 1.0 + (optimizer.rate - 1.0) * ramp
            memory = optimizer.momentum_factor * ramp * share
            delta = optimizer.codec.decode(data, partitions.size(partition)).numpy()
            after[partition] = expected = nesterov_step(*state, delta, rate=rate, beta=memory)
            if result != self.ref_of(
                np.concatenate(expected[: 1 + self.world.spec.stores_momentum]).tobytes()
            ):
                self.fail(
                    f"partition {partition} of record {short_hash(name)} does not follow from its update",
                    machine.number,
                )
        self._remember_state(name, record, after)

    def _remember_state(
        self, name: bytes, record: MergeRecord, state: list[tuple[Values, Values] | None]
    ) -> None:
        self._states[name] = state
        self._stages[name] = self._rules.outer.stage_after(record)
        while len(self._states) > ROUNDS_TRACKED:
            forgotten, _ = self._states.popitem(last=False)
            del self._stages[forgotten]

    def _check_adoption(self, machine: MachineView, partitions: Partitions, adoption: Adoption) -> None:
        parts = split_partitions(partitions, adoption.global_weights.numpy())
        if adoption.record.updates or not has_sums(adoption.record):
            known = self._states.get(adoption.record_hash, [None] * len(parts))
            wrong = any(
                state is not None and not np.array_equal(state[0], part)
                for state, part in zip(known, parts, strict=True)
            )
        else:
            wrong = [self.ref_of(part.tobytes()) for part in parts] != adoption.record.results
        if wrong:
            self.fail(
                f"the weights adopted for record {short_hash(adoption.record_hash)} differ from its results",
                machine.number,
            )

    def _input(
        self, partitions: Partitions, parent: bytes, contribution: SignedContribution, partition: int
    ) -> Values | None:
        """Return a contributor's input to a partition, or None if it was not observed and no honest node holds it."""
        if (observed := self._contributions.find(parent, contribution)) is not None:
            return split_partitions(partitions, observed.values)[partition]
        ref = contribution.inputs[contribution.moved.index(partition)]
        data = self.content_of(ref)
        return None if data is None else np.frombuffer(data, np.float32)


def split_state(state: Data, count: int) -> tuple[Values, Values]:
    """Split a serialized state of ``count`` weights into them and their momentum, which is 0 if it has none."""
    values = np.frombuffer(state, np.float32)
    return values[:count], values[count:] if len(values) > count else np.zeros_like(values)


def nesterov_step(
    global_weights: Values, momentum: Values, delta: Values, *, rate: float, beta: float
) -> tuple[Values, Values]:
    """Return the global weights and momentum after an fp32 Nesterov step on the average pseudo-gradient ``delta``.

    ``delta`` is first converted to mean weights and back, to get the same rounding as averaging the weights.
    """
    mean = global_weights - delta
    moved = global_weights - mean
    momentum = momentum * np.float32(beta) + moved
    return mean + (moved * np.float32(1.0 - rate) - momentum * np.float32(rate * beta)), momentum

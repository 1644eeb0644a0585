"""The ``rebase`` checker: after a merge, the live weights are the global weights plus the progress made since."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch

from gossamer.gossip.merge.messages import Contribution, MergeRecord
from gossamer.gossip.merge.rules.blob_sizes import Precision
from gossamer.gossip.merge.rules.record import restored_height
from gossamer.gossip.messages import BlobRef
from gossamer.netsim.checkers.base import BaseChecker, MachineView, ReportFailure, WorldView, short_hash
from gossamer.netsim.checkers.contributions import ContributionLog, ObservedContribution, partitions_of
from gossamer.netsim.checkers.record_graph import claimed_tokens
from gossamer.netsim.world.trainer import trainer_of
from gossamer.node.weights.merging.adoption import AdoptionPlan, adds_older_branch
from gossamer.node.weights.merging.values import PendingContribution
from gossamer.node.weights.mode import WeightsNode
from gossamer.training.codecs.closing import codec_for
from gossamer.training.kernels import as_tensor
from gossamer.training.outer.rebasing import materialize
from gossamer.training.outer.state import ModelOuterState, outer_optimizer_of

ROUNDING = 1e-6
DEAD_TRAINER = "subtracted the contribution of a trainer that has died"
BASES_TRACKED = 8
"""A round may outlast several processes, and merge the contribution of any of them."""


class _Base(NamedTuple):
    """The global weights under a checkpoint, its machine's tokens in them, and its pending contribution."""

    record: bytes
    state: ModelOuterState
    own_tokens: int
    pending: PendingContribution | None

    def origins(
        self, partition: int, resumed: Sequence[torch.Tensor], *, is_merged: bool
    ) -> list[torch.Tensor]:
        """Return what a later merge may contain of the checkpoint, whose weights in ``partition`` are ``resumed``."""
        weights = self.state.partition(partition).global_weights
        if not is_merged:
            return [weights]
        if self.pending is None or partition not in self.pending.sent:
            return list(resumed)  # The contribution has followed the checkpoint.
        return [*resumed, weights - as_tensor(self.pending.sent[partition].part(slice(0, len(weights))))]


class Rebase(BaseChecker):
    """No step is lost or counted twice: ``live <- global weights + (live - own contribution)``.

    The contribution must be the one that the node sent. With a lossy codec, it is what peers decode from
    those bytes. A node that is left out of the average keeps its progress since the previous global weights
    if it was based on them, and otherwise restarts from the new global weights. If its trainer died after it had
    contributed, the base is what the next one began with. After a restart, it may be what an earlier process held or
    sent.
    """

    name = "rebase"

    def __init__(self, world: WorldView, report: ReportFailure, contributions: ContributionLog) -> None:
        super().__init__(world, report)
        self._contributions = contributions
        self._updates = outer_optimizer_of(world.spec.outer)
        self._bases: defaultdict[int, deque[_Base]] = defaultdict(lambda: deque(maxlen=BASES_TRACKED))

    def attach(self, machine: MachineView, node: WeightsNode) -> None:
        host = node.mode.merge_host
        trainer = trainer_of(node)
        partitions = partitions_of(node)
        own_inputs: dict[bytes, list[BlobRef]] = {}
        """This incarnation's inputs to each round since its last rebase."""
        moved: list[torch.Tensor] = []
        """The global weights that the node rebased onto during the current ``take``."""
        own_values: list[torch.Tensor] = []
        """The node's own contribution to them, if known."""
        lost_inputs: list[list[BlobRef]] = []
        """The inputs that came from a trainer that has died since, and are in no checkpoint."""
        saved_inputs: list[list[BlobRef]] = []
        offered: dict[bytes, list[Contribution]] = {}
        """The contributions to the latest round."""
        erased: list[Contribution] = []
        """Those that preceded the last reset of the live weights."""
        taken: MergeRecord | None = None
        unseen: torch.Tensor | None = None
        """Its contribution to a merge that the current ``take`` skips."""
        own_tokens = 0
        """The node's tokens in the last record that it took."""
        inherited = list(self._bases[machine.number])
        resumed: list[torch.Tensor | None] = []
        restarted_from: torch.Tensor | None = None
        """The first weights of the latest trainer that has replaced a dead one."""
        is_orphaned = was_restarted = False

        def take(
            record: MergeRecord,
            record_hash: bytes,
            pending: PendingContribution | None,
            *,
            rebase: bool,
            due_s: float | None,
        ) -> Callable[[None], None]:
            nonlocal is_orphaned, own_tokens, unseen, taken
            taken = record
            own = [c for c in record.contributors if c.peer == machine.identity.peer]
            observed = self._contributions.find(record.parent, own[0]) if own else None
            is_orphaned = bool(own) and any(own_inputs.get(record.parent) is each for each in lost_inputs)
            if pending is None:
                # An earlier incarnation's contribution does not apply to weights resumed from a checkpoint.
                is_averaged = observed is not None and not restored_height(record)
                if rebase and is_averaged and own_inputs.get(record.parent) == own[0].inputs:
                    self.fail(
                        f"forgot its own contribution to record {short_hash(record_hash)}", machine.number
                    )
            elif observed is None or (
                pending.values is not None and pending.values.numpy().tobytes() != observed.values.tobytes()
            ):
                self.fail(
                    f"used the wrong values as its contribution to record {short_hash(record_hash)}",
                    machine.number,
                )
            tokens_before = own_tokens
            own_tokens = claimed_tokens(record)[machine.identity.peer]
            unseen = None
            skips_merges = record.parent != host.head or bool(record.combines)
            has_only_older_work = host.held.record and adds_older_branch(host.held.record, record)
            has_new_work = own_tokens > tokens_before and not has_only_older_work
            if skips_merges and pending is None and has_new_work and host.head in offered:
                skipped = max(offered[host.head], key=lambda each: each.weight == own_tokens - tokens_before)
                unseen = self._skipped_contribution(node, record, skipped)
            if rebase:
                own_inputs.clear()
                lost_inputs.clear()
            moved.clear()
            own_values.clear()
            if observed is not None and pending is not None:
                if pending.is_final and trainer.step < trainer.spec.train.steps:
                    self.fail("dropped unsent progress before its last step", machine.number)
                last = pending.is_final and record.point >= host.shape.rules.points
                own_values.append(
                    self._as_decoded(
                        node,
                        observed,
                        exact=last or not record.updates,
                        has_snapshot=pending.values is not None,
                    )
                )

            def done(_: None) -> None:
                nonlocal was_restarted
                was_restarted = False
                own_values.clear()
                if rebase and not moved and not host.backstop.keeps_own(record):
                    self.fail("adopted global weights without rebasing its live weights", machine.number)

            return done

        def rebase(plan: AdoptionPlan, _merge: bytes | None) -> Callable[[None], None]:
            # Read partition by partition, so that the node's state stays lazy, as it is in production.
            sized = zip(plan.state.partitions, partitions.sizes, strict=True)
            global_weights = torch.cat(
                [materialize(state_part.global_weights_at(slice(0, size))) for state_part, size in sized]
            )
            if (before := trainer.observe()) is None:
                before = global_weights
                plan = AdoptionPlan(plan.state, ())
            if taken and any(_is_merged(each, taken) for each in erased):
                own_values.clear()
            elif (
                is_orphaned and plan.base is not None and taken and host.state and restarted_from is not None
            ):
                own_values[:] = [host.state.global_weights.clone()]
                for at in map(partitions.slice_of, taken.moved):
                    own_values[0][at] = restarted_from[at]
            elif is_orphaned and plan.base is not None:
                self.fail(DEAD_TRAINER, machine.number)
            if was_restarted and plan.base is None:
                own_values.clear()
            if unseen is not None and plan.base is not None:
                own_values[:] = [unseen]
            is_inherited = (
                not own_values and taken and _has_inherited_base(node, plan, taken, inherited, resumed)
            )
            expected = before.clone()
            for partition in plan.moved:
                at = partitions.slice_of(partition)
                part = slice(0, partitions.size(partition))
                since = (
                    None
                    if plan.base is None or partition in plan.unknown
                    else materialize(plan.base(partition, part))
                )
                if own_values and (since is None or not torch.equal(since, own_values[0][at])):
                    fault = (
                        DEAD_TRAINER if is_orphaned else "rebased against values other than its contribution"
                    )
                    self.fail(fault, machine.number)
                known = None if host.state is None else host.state.partition(partition).global_weights[part]
                # The base must be a view of the global weights. A copy could be stale.
                if (
                    not (own_values or is_inherited)
                    and since is not None
                    and (known is None or since.data_ptr() != known.data_ptr())
                ):
                    fault = (
                        DEAD_TRAINER
                        if is_orphaned
                        else "rebased against values other than its global weights"
                    )
                    self.fail(fault, machine.number)
                expected[at] = (
                    global_weights[at] if since is None else global_weights[at] + (before[at] - since)
                )

            def done(_: None) -> None:
                moved.append(global_weights)
                inherited.clear()
                erased[:] = offered.get(host.head, ()) if plan.base is None else ()
                # Adding a difference rounds differently from rebasing the weights themselves.
                is_added = trainer.runs_ahead or len(plan.moved) < len(partitions) or plan.unknown
                error = ROUNDING * float(before.abs().max() + expected.abs().max()) if is_added else 0.0
                if (after := trainer.observe()) is not None and not (after - expected).abs().max() <= error:
                    self.fail("live weights are not the global weights plus the steps since", machine.number)

            return done

        def contributed(
            contribution: Contribution | None, parent: bytes, moved: Sequence[int], precision: Precision
        ) -> None:
            if contribution is not None:
                own_inputs[parent] = contribution.inputs
                earlier = offered.get(parent, [])
                offered.clear()
                offered[parent] = [contribution, *(each for each in earlier if each != contribution)]

        def killed(_: None) -> None:
            if not trainer.has_weights:
                lost_inputs.extend(each for each in own_inputs.values() if each not in saved_inputs)

        def checkpointed(_: object) -> None:
            saved_inputs[:] = own_inputs.values()

        def restarted(*_: object, **__: object) -> None:
            nonlocal was_restarted, restarted_from
            was_restarted, restarted_from = True, trainer.observe()

        self.hook(host.contributions.contribute).after(contributed)
        self.hook(trainer.checkpoint).after(checkpointed)
        self.hook(trainer.kill).after(killed)
        self.hook(host.live.replace_lost_weights).after(restarted)
        if host.shape.rules.combines_branches:
            self.hook(trainer.restore).after(lambda *_, **__: resumed.append(trainer.observe()))
            self.hook(trainer.checkpoint).after(lambda _: self._note_base(machine, node))
        self.hook(host.take).before(take)
        self.hook(host.live.rebase).before(rebase)

    def _note_base(self, machine: MachineView, node: WeightsNode) -> None:
        host = node.mode.merge_host
        bases = self._bases[machine.number]
        record = host.held.record  # The chain may already have left its branch.
        pending = host.progress.pending.get(host.head)
        is_noted = any(base.record == host.head and pending in (None, base.pending) for base in bases)
        is_loaded = record is not None or host.progress.based_on == host.genesis
        if host.state is not None and is_loaded and not is_noted:
            tokens = claimed_tokens(record)[host.local] if record else 0
            bases.append(_Base(host.head, host.state, tokens, pending))

    def _skipped_contribution(
        self, node: WeightsNode, record: MergeRecord, offered: Contribution
    ) -> torch.Tensor | None:
        host = node.mode.merge_host
        observed = self._contributions.find(host.head, offered)
        pending = host.progress.pending.get(host.head)
        if observed is None or pending is None:
            return None
        last = pending.is_final and record.point >= host.shape.rules.points
        return self._as_decoded(node, observed, exact=last, has_snapshot=pending.values is not None)

    def _as_decoded(
        self, node: WeightsNode, observed: ObservedContribution, *, exact: bool, has_snapshot: bool
    ) -> torch.Tensor:
        """Return the weights that peers reconstruct from a contribution's bytes and the previous global weights."""
        values = torch.from_numpy(observed.values.copy())
        state = node.mode.merge_host.state
        if self._updates is None or state is None or exact:
            return values
        contribution = observed.contribution
        partitions = partitions_of(node)
        for partition in set(range(len(partitions))).difference(contribution.moved):
            values[partitions.slice_of(partition)] = state.partition(partition).global_weights
        for partition, ref in zip(contribution.moved, contribution.inputs, strict=True):
            at = slice(*partitions.bounds[partition : partition + 2])
            codec = codec_for(
                self._updates.codec, partitions.size(partition), [self.world.scale.down(ref.size)]
            )
            if not (codec.lossless and has_snapshot) and (data := self.content_of(ref)) is not None:
                values[at] = state.partition(partition).global_weights - codec.decode(
                    data, partitions.size(partition)
                )
        return values


def _is_merged(contribution: Contribution, record: MergeRecord) -> bool:
    merged = ((each.peer, each.inputs) for each in record.contributors)
    return (contribution.peer, contribution.inputs) in merged


def _has_inherited_base(
    node: WeightsNode,
    plan: AdoptionPlan,
    record: MergeRecord,
    bases: Sequence[_Base],
    resumed: Sequence[torch.Tensor | None],
) -> bool:
    """Return whether an earlier process justifies the base of ``plan``: with its contribution where that was merged."""
    partitions = node.mode.merge_host.values.partitions
    bases = [base for base in bases if base.record == node.mode.merge_host.progress.based_on]
    if plan.base is None or not bases or len(plan.moved) < len(partitions):
        return False
    merged = _merged_partitions(node, bases[-1], record)
    for partition in set(plan.moved).difference(plan.unknown):
        used = materialize(plan.base(partition, slice(0, partitions.size(partition))))
        parts = [partitions.cut(weights, partition) for weights in resumed if weights is not None]
        allowed = [
            each for base in bases for each in base.origins(partition, parts, is_merged=partition in merged)
        ]
        if not any(torch.equal(used, each) for each in allowed):
            return False
    return True


def _merged_partitions(node: WeightsNode, base: _Base, record: MergeRecord) -> set[int]:
    """Return the partitions to which the node has contributed from ``base`` to ``record``."""
    local = node.contact.local
    merged: set[int] = set()
    if claimed_tokens(record)[local] <= base.own_tokens:
        return merged
    while not record.combines:
        merged.update(*(each.moved for each in record.contributors if each.peer == local))
        if record.parent == base.record:
            return merged
        if (parent := node.mode.merger.chain.get(record.parent)) is None:
            break
        record = parent.record
    return set((base.pending and base.pending.sent) or range(len(record.results)))

"""The checker ``exact-average``: an anchor is the average of what was pledged.

They recompute in numpy, from the weights they saw a node pledge, what the product computes in torch from shards.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Sequence

import numpy as np

from gossamer.common.buffers import Data
from gossamer.gossip.merge.messages import Contribution, MergeRecord, SignedContribution
from gossamer.gossip.merge.record import Link, owners
from gossamer.gossip.messages import ShardRef
from gossamer.netsim.checkers.base import Machine, Report, Watcher, World, short
from gossamer.netsim.checkers.contributions import (
    LINKS_KEPT,
    RECORDS_KEPT,
    Pledge,
    Pledges,
    Values,
    average,
    by_weights,
    cut,
    name_of,
    newcomers_among,
    pieces_of,
)
from gossamer.node.weights.gossip_node import GossipNode
from gossamer.node.weights.merge_host import Adoption
from gossamer.training.outer.partitions import Pieces
from gossamer.training.outer.state import WholeState, updates_of
from gossamer.training.spec.schedules import Schedule


class ExactAverage(Watcher):
    """A committed anchor is the fp64 average, weights capped, members in order, of exactly what its members pledged.

    Each contribution is what its author pledged for that link, and the members are sorted, none named twice. Where
    merges go by updates, the anchor is where the one before and its update lead to, worked out anew; what is in the
    update is looked at in ``netsim.checkers.updates``.
    """

    name = "exact-average"

    def __init__(self, world: World, report: Report, pledges: Pledges) -> None:
        super().__init__(world, report)
        self._pledges = pledges
        self._seen: OrderedDict[bytes, None] = OrderedDict()
        """Records that were checked."""
        self._updates = updates_of(world.spec.outer)
        self._states: OrderedDict[bytes, list[tuple[Values, Values] | None]] = OrderedDict()
        """By record, where merges go by updates: anchor and momentum of each piece, as far as its update was seen."""
        self._initial: Values | None = None
        self._points: dict[bytes, int] = {}
        """How many merge points lie behind the records whose states are known."""
        self._points_all = len(Schedule.of(world.spec).merge_points)

    def attach(self, machine: Machine, node: GossipNode) -> None:
        """See the weights that are pledged, each committed record, and each anchor that is taken."""
        host, pieces = node.merge_host, pieces_of(node)
        self._begin_alike(machine, pieces, host.genesis, host.state)
        pledged: list[Values] = []
        self.after(host, "snapshot", lambda read: pledged.append(read().numpy().copy()))

        def contribute(parent: bytes, moved: Sequence[int]) -> Callable[[Contribution | None], None]:
            def done(contribution: Contribution | None) -> None:
                if contribution is not None:
                    self._take_pledge(machine, pieces, parent, Pledge(contribution, pledged[-1]))

            return done

        self.watch(host, "contribute", contribute)
        chain = node.merger.chain

        def followed(_: None, name: bytes) -> None:
            if (committed := chain.get(name)) is not None:
                before = chain.link_after(committed.record.parent)
                self._check_record(machine, pieces, name, committed.record, before)

        self.after(chain, "follow", followed)
        self.after(host, "adopted", lambda _, adoption: self._check_adoption(machine, pieces, adoption))

    def _begin_alike(
        self, machine: Machine, pieces: Pieces, genesis: bytes, initial: WholeState | None
    ) -> None:
        """Where the first updates are of the weights that all begin with, those are the same for all."""
        if initial is None:
            return
        weights = initial.anchor.numpy().copy()
        if self._initial is None:
            self._initial = weights
            at_rest = [(part, np.zeros_like(part)) for part in cut(pieces, weights)]
            self._states[genesis], self._points[genesis] = list(at_rest), 0
        elif not np.array_equal(self._initial, weights):
            self.fail("begins with other weights than the rest", machine.number)

    def _take_pledge(self, machine: Machine, pieces: Pieces, parent: bytes, pledge: Pledge) -> None:
        parts = cut(pieces, pledge.values)
        if pledge.contribution.peer != machine.identity.peer or (
            by_weights(self.world.spec, parent)
            and pledge.contribution.inputs
            != [name_of(parts[piece].tobytes()) for piece in pledge.contribution.moved]
        ):
            self.fail(
                f"a contribution to link {short(parent)} that is not the weights pledged", machine.number
            )
        self._pledges.add(parent, pledge)

    def _check_record(
        self, machine: Machine, pieces: Pieces, name: bytes, record: MergeRecord, before: Link | None
    ) -> None:
        """A record that ``machine`` holds from now on, under the name that its chain has worked out.

        ``before``: the link that it fills, if ``machine`` holds its parent.
        """
        if name in self._seen:
            return
        self._seen[name] = None
        while len(self._seen) > RECORDS_KEPT:
            self._seen.popitem(last=False)
        names = [contribution.peer for contribution in record.contributors]
        if names != sorted(set(names)):
            self.fail(f"record {short(name)} with contributors out of order, or named twice", machine.number)
        for contribution in record.contributors:
            pledged = self._pledges.find(record.parent, contribution)
            if self.is_honest(contribution.peer) and pledged is None:
                self.fail(
                    f"record {short(name)} with a contribution that {contribution.peer} never pledged to it",
                    machine.number,
                )
        if self._updates is not None and record.updates:
            return self._check_updates(machine, pieces, record, name)
        summed_by = owners(record.parent, names, len(pieces), self.world.spec.merge.replicas)
        new = newcomers_among(self.world.spec, names, before)
        for piece, result in enumerate(record.results):
            # What only hostile members have summed, nobody can refute.
            if any(map(self.is_honest, summed_by[piece])):
                self._check_result(machine, pieces, record, piece, result, name, new)
        if self._updates is not None:
            at_rest = [
                np.frombuffer(data, np.float32) for ref in record.results if (data := self._bytes_of(ref))
            ]
            if len(at_rest) == len(pieces):
                self._remember_state(name, record, [(values, np.zeros_like(values)) for values in at_rest])

    def _check_result(
        self,
        machine: Machine,
        pieces: Pieces,
        record: MergeRecord,
        piece: int,
        result: ShardRef,
        name: bytes,
        new: Sequence[bool],
    ) -> None:
        inputs = [self._input(pieces, record.parent, one, piece) for one in record.contributors]
        known = [values for values in inputs if values is not None]
        if len(known) < len(inputs):
            return
        expected = average(known, [contribution.weight for contribution in record.contributors], new)
        if result != name_of(expected.tobytes()):
            self.fail(
                f"piece {piece} of record {short(name)} is not the average of its inputs",
                machine.number,
            )

    def _check_updates(self, machine: Machine, pieces: Pieces, record: MergeRecord, name: bytes) -> None:
        """Whether each result is the state that its update leads to from the parent's."""
        assert self._updates is not None
        grown, warmup = 1.0, self._updates.warmup
        if warmup:
            if record.parent not in self._points:
                return
            grown = min(1.0, self._points[record.parent] / self._points_all / warmup)
        rate, memory = 1.0 + (self._updates.rate - 1.0) * grown, self._updates.memory * grown
        after = list(self._states.get(record.parent) or [None] * len(pieces))
        for piece, update in zip(record.moved, record.updates, strict=True):
            result, state, data = record.results[piece], after[piece], self._bytes_of(update)
            if state is None or data is None:
                told = self._bytes_of(result)
                after[piece] = None if told is None else halves(told)
                continue
            delta = self._updates.codec.decode(data, pieces.size(piece)).numpy()
            after[piece] = led_to = stepped(*state, delta, rate=rate, memory=memory)
            if result != name_of(np.concatenate(led_to).tobytes()):
                self.fail(
                    f"piece {piece} of record {short(name)} is not what its update leads to", machine.number
                )
        self._remember_state(name, record, after)

    def _remember_state(
        self, name: bytes, record: MergeRecord, state: list[tuple[Values, Values] | None]
    ) -> None:
        self._states[name], self._points[name] = state, record.point
        while len(self._states) > LINKS_KEPT:
            forgotten, _ = self._states.popitem(last=False)
            del self._points[forgotten]

    def _check_adoption(self, machine: Machine, pieces: Pieces, adoption: Adoption) -> None:
        parts = cut(pieces, adoption.anchor.numpy())
        if adoption.record.updates:
            known = self._states.get(adoption.record_hash, [None] * len(parts))
            wrong = any(
                state is not None and not np.array_equal(state[0], part)
                for state, part in zip(known, parts, strict=True)
            )
        else:
            wrong = [name_of(part.tobytes()) for part in parts] != adoption.record.results
        if wrong:
            self.fail(
                f"the anchor taken for record {short(adoption.record_hash)} is not its results",
                machine.number,
            )

    def _input(
        self, pieces: Pieces, parent: bytes, contribution: SignedContribution, piece: int
    ) -> Values | None:
        """What one contributor put into one fragment; None when it is a stranger's and nobody honest holds it."""
        if (pledge := self._pledges.find(parent, contribution)) is not None:
            return cut(pieces, pledge.values)[piece]
        ref = contribution.inputs[contribution.moved.index(piece)]
        data = self._bytes_of(ref)
        return None if data is None else np.frombuffer(data, np.float32)

    def _bytes_of(self, ref: ShardRef) -> Data | None:
        """A shard, if somebody has it at hand."""
        found = (node.store.at_hand(ref) for _, node in self.running())
        return next((data for data in found if data is not None), None)


def halves(state: Data) -> tuple[Values, Values]:
    """Anchor and momentum."""
    values = np.frombuffer(state, np.float32)
    return values[: len(values) // 2], values[len(values) // 2 :]


def stepped(
    anchor: Values, momentum: Values, delta: Values, *, rate: float, memory: float
) -> tuple[Values, Values]:
    """Nesterov's step in fp32: where an anchor goes, and its momentum, after an average pseudo-gradient.

    The difference is first made a mean of weights, which rounds it, as whoever averages weights would.
    """
    mean = anchor - delta
    moved = anchor - mean
    momentum = momentum * np.float32(memory) + moved
    return mean + (moved * np.float32(1.0 - rate) - momentum * np.float32(rate * memory)), momentum

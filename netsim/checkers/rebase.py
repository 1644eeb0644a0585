"""The checker ``rebase``: live weights stand on the anchor, and keep what was learned since."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch

from gossamer.gossip.merge.messages import Contribution, MergeRecord
from gossamer.gossip.messages import ShardRef
from gossamer.netsim.checkers.base import Machine, Report, Watcher, World, short
from gossamer.netsim.checkers.contributions import Pledge, Pledges, pieces_of
from gossamer.node.weights.gossip_node import GossipNode
from gossamer.node.weights.merge_values import Base
from gossamer.node.weights.merge_values import Pledge as OwnPledge
from gossamer.training.outer.partitions import Pieces
from gossamer.training.outer.rebasing import worked_out
from gossamer.training.outer.state import WholeState, updates_of


class Rebase(Watcher):
    """No step is lost or counted twice: ``live <- anchor + (live - own contribution)``, and it is the one pledged.

    Of a contribution that a codec has thinned out, what others can read in its bytes. Who is not in the average keeps
    what it has learned since the anchor before, if it base on that, and else starts from the anchor itself.
    """

    name = "rebase"

    def __init__(self, world: World, report: Report, pledges: Pledges) -> None:
        super().__init__(world, report)
        self._pledges = pledges
        self._updates = updates_of(world.spec.outer)

    def attach(self, machine: Machine, node: GossipNode) -> None:
        """See what is put under the live weights, and what they are before and after."""
        host, trainer, pieces = node.merge_host, node.trainer, pieces_of(node)
        pledged: dict[bytes, list[ShardRef]] = {}
        """What this life has pledged to each link since its weights were last put on an anchor."""
        moved: list[torch.Tensor] = []
        """The anchor that they were put on during the present call."""
        owns: list[torch.Tensor] = []
        """Its own part in it, as far as that can be told."""

        def take(
            record: MergeRecord,
            record_hash: bytes,
            kept: OwnPledge | None,
            *,
            rebase: bool,
            due_s: float | None,
        ) -> Callable[[None], None]:
            own = [c for c in record.contributors if c.peer == machine.identity.peer]
            pledge = self._pledges.find(record.parent, own[0]) if own else None
            if kept is None:
                # A pledge of an earlier life says nothing of weights that were resumed from a checkpoint.
                if rebase and pledge is not None and pledged.get(record.parent) == own[0].inputs:
                    self.fail(f"forgot its own part in record {short(record_hash)}", machine.number)
            elif pledge is None or kept.values.numpy().tobytes() != pledge.values.tobytes():
                self.fail(
                    f"took something else for its own part in record {short(record_hash)}", machine.number
                )
            if rebase:
                pledged.clear()
            moved.clear()
            owns.clear()
            if pledge is not None and kept is not None:
                if kept.last and trainer.step < trainer.spec.train.steps:
                    self.fail("drops what it has not told yet, before its end", machine.number)
                last = kept.last and record.point >= host.shape.points
                owns.append(self._readable(node, pieces, record, pledge, last=last))

            def done(_: None) -> None:
                if rebase and not moved:
                    self.fail("took an anchor and left its live weights behind", machine.number)

            return done

        def rebase(
            state: WholeState, base: Base | None, of: Sequence[tuple[int, slice]]
        ) -> Callable[[None], None]:
            # Not as a whole, so that the node finds it as it would in life: not yet worked out.
            sized = zip(state.pieces, pieces.sizes, strict=True)
            anchor = torch.cat([worked_out(one.anchor_at(slice(0, size))) for one, size in sized])
            before = trainer.read()
            expected = before.clone()
            for piece, part in of:
                at = slice(pieces.bounds[piece] + part.start, pieces.bounds[piece] + part.stop)
                since = None if base is None else worked_out(base(piece, part))
                if owns and (since is None or not torch.equal(since, owns[0][at])):
                    self.fail("reckons its progress from something else than what it told", machine.number)
                known = None if host.state is None else host.state.piece(piece).anchor[part]
                # A view of the anchor, not a copy of what may have become something else.
                if not owns and since is not None and (known is None or since.data_ptr() != known.data_ptr()):
                    self.fail("reckons its progress from something else than its anchor", machine.number)
                expected[at] = anchor[at] if since is None else anchor[at] + (before[at] - since)

            def done(_: None) -> None:
                moved.append(anchor)
                if not torch.equal(trainer.read(), expected):
                    self.fail("live weights that are not the anchor and the steps since", machine.number)

            return done

        def contributed(contribution: Contribution | None, parent: bytes, _: Sequence[int]) -> None:
            if contribution is not None:
                pledged[parent] = contribution.inputs

        self.after(host, "contribute", contributed)
        self.watch(host, "take", take)
        self.watch(host, "rebase", rebase)

    def _readable(
        self, node: GossipNode, pieces: Pieces, record: MergeRecord, pledge: Pledge, *, last: bool
    ) -> torch.Tensor:
        """The weights that others read in the bytes of a pledge, from the anchor before and these bytes alone."""
        told, state = torch.from_numpy(pledge.values.copy()), node.merge_host.state
        if self._updates is None or not record.updates or state is None or last:
            return told
        contribution = pledge.contribution
        for piece, ref in zip(contribution.moved, contribution.inputs, strict=True):
            at = slice(*pieces.bounds[piece : piece + 2])
            if not self._updates.codec.lossless and (data := node.store.at_hand(ref)) is not None:
                told[at] = state.piece(piece).anchor - self._updates.codec.decode(data, pieces.size(piece))
        return told

"""Follows this node's moves along the merge chain. A branch that it has to drop is saved, counted and announced."""

import contextlib
import math
from collections.abc import Callable, Collection, Sequence
from functools import partial

import structlog
import trio

from gossamer.common.errors import GossamerError
from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.gossip.merge.messages import BranchHead, CommittedRecord, MergeRecord
from gossamer.gossip.merge.rules.combination import BranchVerdict
from gossamer.gossip.merge.rules.credibility import is_credible
from gossamer.gossip.merge.rules.work import Work, side_by_side, work_of
from gossamer.gossip.stored_file import SEALED_JSON, StoredFile
from gossamer.node.mode import Mode
from gossamer.node.model.kept_branches import FILES, KeptBranches, read_branches, write_branches
from gossamer.node.node import Node
from gossamer.node.progress.curve_recorder import CurveRecorder
from gossamer.node.progress.data_sharing import DataSharing
from gossamer.node.state.persistent_state import NodeStateStore
from gossamer.node.status import KeptBranch
from gossamer.node.trainer.handle import TrainerHandle
from gossamer.node.weights.branches.lineage import Lineage, tokens_trained
from gossamer.node.weights.branches.means import BranchMeans
from gossamer.node.weights.branches.verdicts import VerdictsAmongStrangers, choose
from gossamer.node.weights.merging.host import NodeMergeHost
from gossamer.node.weights.volunteering import AWAY_S
from gossamer.p2p.transport import PeerId
from gossamer.training.data.sharing import ReadingState
from gossamer.training.outer.averaging import weights_hash

_LINEAGE = StoredFile("merges/lineage", Lineage, SEALED_JSON)
SAVED_EVERY = 32
"""The merges between two writes of the lineage. After a crash, the retained records supply the rest."""
LOADING_S_MAX, POLL_S = 60.0, 0.1
RETURN_S = 3600.0
"""A voter that was away has this long to find the others again, and to download their branch."""
AWAY_INTERVALS = 8
"""A gap between two merges is an absence only if it is this many times the previous gap."""

log = structlog.get_logger()


class NodeBranchHost:
    """Implements ``gossip.merge.host.BranchHost``.

    ``sharing()`` returns the current division of the data, and ``is_behind()`` whether the head is yet to be adopted.
    """

    def __init__(
        self,
        node: Node[Mode],
        trainer: TrainerHandle,
        *,
        host: NodeMergeHost,
        chain: MergeChain,
        recorder: CurveRecorder,
        memory: NodeStateStore,
        sharing: Callable[[], DataSharing | None],
        is_behind: Callable[[], bool],
    ) -> None:
        self._trainer = trainer
        self._host = host
        self._chain = chain
        self._recorder = recorder
        self._memory = memory
        self._sharing = sharing
        self._is_behind = is_behind
        self._spec = node.spec
        self._local = host.local
        self._disk = node.runtime.disk
        self._means = BranchMeans(trainer, host, node.store, recorder)
        self.obtain, self.average = self._means.obtain, self._means.average
        self.loss_of = self._means.loss_of
        self._among_strangers = VerdictsAmongStrangers()
        self.saved = KeptBranches()
        self._lineage = Lineage()
        self._unsaved = 0
        self._wall_time_s = node.runtime.wall_time_s
        self._away_at_s = math.inf
        """The time from which this node counts as away, unless its head changes before."""
        self._moved_s = self._wall_time_s()
        self._returned_s = -math.inf
        self._reading: ReadingState | None = None
        """What had been read at the last record. The next one holds all of that, but not the latest steps."""

    @property
    def is_evaluating(self) -> bool:
        """True while the trainer compares two branches. Steps in between would only prolong the fork."""
        return self._means.is_evaluating

    async def restore(self) -> None:
        """Call this after the chain and the checkpoint are loaded."""
        self.saved = await read_branches(self._disk)
        self._host.progress.branch_dropped(self.saved.tokens_dropped)
        self._lineage = await _LINEAGE.load(self._disk) or Lineage()
        self._reading = self._lineage.head.reading
        if self._chain.head_record is not None or self._trainer.step:
            self._away_at_s = -math.inf
        self._follow_chain()

    async def persist(self) -> None:
        """Without the file, only the count of a very long branch would be too low."""
        self._follow_chain()
        self._unsaved = 0
        with contextlib.suppress(OSError):
            await _LINEAGE.write(self._disk, self._lineage)

    async def merged(self, *, may_combine: bool) -> None:
        self._follow_chain()
        if not may_combine:
            await self._means.release()
        if self._unsaved >= SAVED_EVERY:
            await self.persist()

    def on_heartbeat(self, author: PeerId, head: bytes) -> None:
        if head == self._chain.head:
            self._follow_chain()
            self._lineage.saw(author)

    def _follow_chain(self) -> None:
        """Add the chain's new records to the lineage."""
        chain, lineage = self._chain, self._lineage
        records, digest = [], chain.head
        while digest != lineage.head.record and (committed := chain.get(digest)) is not None:
            records.append(committed)
            digest = committed.record.parent
        is_continued = digest == lineage.head.record or not lineage.head.height
        if not is_continued:
            # On another branch, this node's contributions are from before the fork, and have been counted.
            records, self._unsaved = records[:1], SAVED_EVERY
        for committed in reversed(records):
            round_ = chain.round_after(committed.record.parent)
            lineage.add(committed, round_, local=self._local, reading=self._reading)
        self._unsaved += len(records)
        if records and (reader := self._trainer.reader):
            self._reading = reader.state()

    # --- BranchHost -------------------------------------------------------------------------------------------

    def former_voters(self) -> Collection[PeerId]:
        return list(map(PeerId, self._lineage.former_voters))

    def believes(self, branch: BranchHead, followers: Collection[PeerId]) -> bool:
        if not self._spec.distrusts_branches or self._has_no_measure():
            return True
        return is_credible(branch, followers, [committed.record for committed in self._chain.records()])

    def _has_no_measure(self) -> bool:
        """Return whether this node's branch says nothing about how much the others can have trained.

        That is so if it was away, or if there is only one voter that trains, which may be the slowest member by far.
        """
        round_ = self._chain.current_round
        now_s = self._wall_time_s()
        was_away = now_s > self._away_at_s or now_s < self._returned_s + RETURN_S
        return was_away or len(round_.members.intersection(entry.peer for entry in round_.work)) <= 1

    def _note_move(self) -> None:
        now_s = self._wall_time_s()
        if now_s > self._away_at_s:
            self._returned_s = now_s
        self._away_at_s = now_s + max(AWAY_S, AWAY_INTERVALS * (now_s - self._moved_s))
        self._moved_s = now_s

    async def compare(self, branch: BranchHead, weights: tuple[int, int]) -> BranchVerdict | None:
        own, other = weights
        if not self._spec.distrusts_branches:
            rule = partial(choose, other_is_longer=other > own, same_data=self._has_same_data(branch.work))
            return await self._means.compare(branch, weights, rule)
        may_replace = other > own and self._has_no_measure()
        strict_rule = partial(self._among_strangers.choose, may_replace=may_replace)
        kept = await self._means.compare(branch, weights, strict_rule)
        if kept is None and not (self._recorder.can_measure or self._trainer.is_released):
            return "both" if self._has_no_measure() else "own"  # This node has no held-out data.
        return kept

    def _has_same_data(self, work: Work) -> bool:
        """Return whether all members that have trained since the fork with ``work`` hold this node's data."""
        pairs, sharing = side_by_side(self._chain.current_round.work, work), self._sharing()
        trained = [PeerId(own.peer) for own, other in pairs if own.tokens != other.tokens]
        return sharing is not None and all(map(sharing.has_same_data, trained))

    async def before_moving(self, branch: Sequence[CommittedRecord], followers: Collection[PeerId]) -> None:
        self._follow_chain()
        self._note_move()
        if (own := self._chain.head_record) is None:
            return
        tokens = self._tokens_lost(own.record, branch[-1].record)
        if followers and not self._is_behind():
            await self._wait_loaded()
        if all(each.record.parent != self._chain.head for each in branch):
            await self._host.write_base()
        is_last = self._host.shape.rules.is_last_point
        if tokens:
            await self._drop(tokens)
        elif is_last(own.record.point) and not is_last(branch[-1].record.point):
            log.warning(
                "the run continues, because other members have not finished it",
                fix="this node's finished model: " + await self._keep(self._trainer.tokens, is_dropped=False),
            )
        elif (apart := self._tokens_combined(branch)) is not None:
            log.info(
                "combined the branches of members that trained apart",
                height=branch[-1].record.height,
                brief=[("note", "combined the branches of members that trained apart")],
            )
            fork_height = self._lineage.before(apart).height
            self._recorder.seen.forget_after(fork_height)
            if not self._has_same_data(branch[-1].record.work or ()):
                self._recorder.one_sided = range(fork_height + 1, own.record.height + 1)
            if apart and self._spec.is_custom:
                # The node has no held-out data with which to check the mean.
                log.info("this node's own branch", text=await self._keep(apart, is_dropped=False), brief=True)

    def _tokens_combined(self, branch: Sequence[CommittedRecord]) -> int | None:
        """Return this node's tokens since the fork, or None unless a record of ``branch`` combines its head."""
        head, own = self._chain.head, work_of(self._chain.current_round.work, self._local)
        parent_work: Work = ()
        for record in (committed.record for committed in branch):
            if record.combines and head in (record.parent, record.combines.branch.record):
                other = record.combines.branch.work if head == record.parent else parent_work
                return max(0, own.tokens - work_of(other, self._local).tokens)
            parent_work = record.work or ()
        return None

    async def _wait_loaded(self) -> None:
        """After a restart, the last merge's weights are needed to save them, or to tell them from later steps."""
        with trio.move_on_after(LOADING_S_MAX):
            while self._host.held.is_recovering:  # noqa: ASYNC110
                await trio.sleep(POLL_S)

    def _tokens_lost(self, own: MergeRecord, head: MergeRecord) -> int:
        before, after = work_of(own.work or (), self._local), work_of(head.work or (), self._local)
        counted = max(0, after.dropped - before.dropped, before.tokens - after.tokens)
        return tokens_trained(counted, self._chain, self._local)

    # --- dropping a branch ------------------------------------------------------------------------------------

    async def _drop(self, tokens: int) -> None:
        if self._chain.head.hex() == self.saved.last_record:
            return
        outcome = await self._keep(tokens, is_dropped=True)
        self._host.progress.branch_dropped(tokens)
        head_height = self._lineage.head.height
        fork, reader = self._lineage.go_back(tokens), self._trainer.reader
        self._recorder.seen.forget_after(fork.height)
        self._recorder.one_sided = range(fork.height + 1, head_height + 1)
        if reader and (fork.reading or not fork.height):
            reader.rewind(fork.reading)
            self._reading = reader.state()
        log.warning(
            "the swarm has dropped a branch that this node trained apart",
            tokens=tokens,
            why=self._reason(),
            fix=outcome,
        )

    async def _keep(self, tokens: int, *, is_dropped: bool) -> str:
        """Save the last merge, and return what to tell the user. A failure must not keep the members apart."""
        saved = None
        try:
            saved = await self._save_weights(tokens)
            outcome = f"to export its weights: gossamer export --branch {saved.number} --out PATH"
        except (GossamerError, OSError) as error:
            outcome = f"its weights could not be saved: {error}"
        self.saved = self.saved.with_branch(self._chain.head.hex(), tokens if is_dropped else 0, saved)
        try:
            await write_branches(self._disk, self.saved)
        except OSError as error:
            return f"its weights could not be saved: {error}"
        return outcome

    def _reason(self) -> str:
        if self._spec.distrusts_branches:
            return "a run for strangers keeps a branch only if it is long enough, and improves the model"
        return "averaging it with the other members' branch would clearly have harmed the model"

    async def _save_weights(self, tokens: int) -> KeptBranch:
        run, record = partial(self._trainer.in_background, cost_s=0.0), self._host.head.hex()
        weights = await self._trainer.in_background(lambda: self._host.global_weights)
        if weights is None:
            raise GossamerError("the last merge is not loaded")
        digest = (await self._trainer.in_background(partial(weights_hash, weights))).hex()
        await FILES.write(self._disk, digest, weights, run, record=record)
        return KeptBranch(
            number=self.saved.count + 1,
            tokens=tokens,
            tokens_total=self._memory.state.tokens_merged,
            weights_hash=digest,
        )

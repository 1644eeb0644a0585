"""Combines a rival branch with this node's, in an ordinary round (docs/PROTOCOL.md, "Combining branches").

Downloading and evaluating the rival's weights may take minutes, so every member of the deciding side does both in the
background, while merges go on. The round itself then only needs the average.
"""

import contextlib
from collections.abc import Sequence
from functools import partial

import trio

from gossamer.common.errors import GossamerError
from gossamer.gossip.merge.context import MergeContext
from gossamer.gossip.merge.host import BranchHost, ResultRefused
from gossamer.gossip.merge.messages import BranchHead, Combination, Kept, MergeAccept, MergeRecord
from gossamer.gossip.merge.rules.combination import BranchVerdict, Combined, branch_weights, kept_by
from gossamer.gossip.merge.rules.credibility import known_members
from gossamer.gossip.merge.rules.fork_choice import supersedes
from gossamer.gossip.merge.rules.record import MergeRound, require
from gossamer.gossip.merge.transfer.branch_download import download_branch
from gossamer.gossip.messages import BlobRef
from gossamer.gossip.notifier import ChangeNotifier
from gossamer.p2p.transport import PeerId

POLL_S = 1.0
SETTLE_S = 5.0
"""The time that both sides get to see all of each other's members, and to finish a merge that has begun."""
VERDICTS_MAX = 16
RESTARTS_MAX = 3
"""After this many later heads in a row, an outdated one is combined, because its side may never hold back."""
PAUSE_S = 30.0
PAUSE_DOUBLINGS_MAX = 7
"""A stranger's next branch waits twice as long each time, up to an hour. Each costs a download and the momentum."""


class Combiner:
    """``changed`` is notified when a combination is ready to be proposed, or a merge has to precede it."""

    def __init__(self, context: MergeContext, host: BranchHost, changed: ChangeNotifier) -> None:
        self._swarm = context.swarm
        self._chain = context.chain
        self._rivals = context.rivals
        self._rules = context.shape.rules
        self._compliance = context.compliance
        self._host = host
        self._changed = changed
        self._offered: tuple[BranchHead, BranchVerdict] | None = None
        self._verdicts: dict[bytes, BranchVerdict | None] = {}
        """What this node would keep, for the last few rival heads. None if it cannot evaluate them."""
        self._examining = trio.Lock()
        self._restarts = 0
        self._wanted = b""
        """The rival head whose download began last."""
        self._computed: list[BlobRef] = []
        """The last mean."""
        self._pauses: dict[str, tuple[int, float]] = {}
        """For each stranger whose branch was combined, how often its pause has doubled, and when it ends."""
        self.problem = ""

    @property
    def is_ready(self) -> bool:
        return self._ready_combination() is not None

    def _ready_combination(self) -> Combination | None:
        if self._offered is None:
            return None
        branch, verdict = self._offered
        if self._rivals.is_settled(branch) or self._rivals.deferred_to():
            return None
        return Combination(branch=branch, kept=kept_by(verdict, self._chain.current_round, branch))

    @property
    def is_outrun(self) -> bool:
        """True if strangers went on merging while this side took over their branch.

        They see no fork, and so never hold back, until this side has merged work of its own.
        """
        head = self._chain.head_record
        if not (self._rules.distrusts_branches and head and head.record.combines):
            return False
        own = self._chain.current_round.head
        return any(supersedes(branch, own) for branch, _ in self._rivals.to_combine())

    @property
    def needs_rival_weights(self) -> bool:
        """A branch that has been downloaded is combined even if its members have left meanwhile."""
        return bool(self._rivals.members()) or self._examining.locked() or self.is_ready

    def verdict_on(self, branch: BranchHead) -> Kept | None:
        verdict = self._verdicts.get(branch.record)
        return verdict and kept_by(verdict, self._chain.current_round, branch)

    async def run(self) -> None:
        while True:
            while not self._rivals.to_combine():
                self.problem = ""
                await self._rivals.found.wait()
            while self.is_outrun:
                self._verdicts.clear()  # They compared a model that the merge is about to change.
                self._changed.notify()
                await trio.sleep(POLL_S)
            await trio.sleep(SETTLE_S)
            for branch, followers in self._rivals.to_combine():
                if self._is_due(branch, followers) and await self._offer(branch, followers):
                    self._pause(followers)
                    break

    def _is_due(self, branch: BranchHead, followers: Sequence[PeerId]) -> bool:
        if not self._rules.distrusts_branches:
            return True
        if not self._compliance.allows(branch.point):
            return False  # If its members are honest, the limit soon catches up with it.
        if self._swarm.local not in self._chain.current_round.members and self._partners():
            return False  # The voters decide.
        ends_s = [self._pauses.get(name, (0, 0.0))[1] for name in self._names_of(followers)]
        return min(ends_s) <= trio.current_time()

    def _pause(self, followers: Sequence[PeerId]) -> None:
        for name in self._names_of(followers):
            doublings, _ = self._pauses.pop(name, (0, 0.0))
            end_s = trio.current_time() + PAUSE_S * 2**doublings
            self._pauses[name] = min(doublings + 1, PAUSE_DOUBLINGS_MAX), end_s
            if len(self._pauses) > self._swarm.limits.members_max:
                del self._pauses[next(iter(self._pauses))]

    def _names_of(self, followers: Sequence[PeerId]) -> list[str]:
        """Identities are free, so all unknown members share one name."""
        head = self._chain.head_record
        known = known_members(head.record) if head else set()
        return sorted(known.intersection(followers)) or [""]

    def _partners(self) -> list[PeerId]:
        """Return the other live voters on this side."""
        voters = self._chain.current_round.members - self._rivals.members() - {self._swarm.local}
        return [peer for peer in self._swarm.alive() if peer in voters]

    async def _offer(self, branch: BranchHead, followers: Sequence[PeerId]) -> bool:
        """Prepare the combination with ``branch``, and wait until it is obsolete. Return whether it was committed."""
        if not await self._prepare(branch, followers):
            return False
        self.problem = ""
        verdict = self._verdicts.get(branch.record)
        if verdict is None and self._rules.distrusts_branches:
            return False  # A member that trains has to evaluate it.
        self._offered = branch, verdict or "both"
        self._changed.notify()
        while self.is_ready:
            with trio.move_on_after(POLL_S):
                await self._chain.extended.wait()
        self._offered = None
        return self._rivals.is_settled(branch)

    async def _prepare(self, branch: BranchHead, followers: Sequence[PeerId]) -> bool:
        """Examine ``branch``. Return False if that fails, or if a later head of it should be examined instead."""
        is_examined = False
        async with trio.open_nursery() as nursery:
            if self._restarts < RESTARTS_MAX:
                nursery.start_soon(self._cancel_if_outdated, branch, followers, nursery.cancel_scope)
            try:
                await self._examine(branch, followers)
                is_examined = True
            except (GossamerError, OSError) as error:
                self._report(error)
                if isinstance(error, ResultRefused):
                    for peer in followers:
                        self._swarm.report(peer, error.code, error.what)
            self._restarts = 0
            nursery.cancel_scope.cancel()
        return is_examined

    async def _cancel_if_outdated(
        self, branch: BranchHead, followers: Sequence[PeerId], scope: trio.CancelScope
    ) -> None:
        """The other side completes a merge that it has begun before it holds back, which can take minutes."""
        while not any(
            head.height > branch.height and set(peers).intersection(followers)
            for head, peers in self._rivals.to_combine()
        ):
            await self._rivals.found.wait()
        self._restarts += 1
        scope.cancel()

    async def _examine(self, branch: BranchHead, holders: Sequence[PeerId]) -> None:
        """Reach a verdict on ``branch``, and store its weights if they are needed. Raises GossamerError or OSError."""
        async with self._examining:
            kept = self._verdicts.get(branch.record)
            followers = self._rivals.members().intersection(holders)
            if self._rivals.is_undone(branch) or (
                kept is None and not self._host.believes(branch, followers)
            ):
                kept = "own"
            if kept != "own":
                self._wanted = branch.record
                await self._download(branch.results, holders, self._partners())
            # Strangers need a verdict, and a member that could not evaluate may since have resumed training.
            if kept is None and (self._rules.distrusts_branches or branch.record not in self._verdicts):
                weights = branch_weights(self._chain.current_round.work, branch.work, "both", self._rules)
                kept = await self._host.compare(branch, weights)
            self._verdicts[branch.record] = kept
            if len(self._verdicts) > VERDICTS_MAX:
                del self._verdicts[next(iter(self._verdicts))]

    async def _download(
        self, results: Sequence[BlobRef], holders: Sequence[PeerId], partners: Sequence[PeerId] = ()
    ) -> None:
        obtain = partial(self._host.obtain, results)
        await download_branch(results, obtain, local=self._swarm.local, partners=partners, holders=holders)

    async def proposal(self, round_: MergeRound) -> Combined | None:
        """Return the combination to propose in ``round_``, if one is ready."""
        if (combination := self._ready_combination()) is None:
            return None
        try:
            return await self._combine(round_, combination)
        except (GossamerError, OSError) as error:
            self._offered = None
            self._report(error)
            return None

    async def verify(self, round_: MergeRound, request: MergeAccept, holders: Sequence[PeerId]) -> None:
        """Compute and store the results of a proposed combination. Raises RecordRefused if they differ."""
        record = request.record
        assert record.combines
        branch = record.combines.branch
        sources = [*holders, *sorted(self._rivals.members())]
        try:
            await self._examine(branch, sources)
            if record.combines.kept != "own" and self._verdicts[branch.record] == "own":
                await self._download(branch.results, sources)  # The other voters may overrule this one.
            combined = await self._combine(round_, record.combines)
        except GossamerError:
            if record.ballot == request.ballot:
                raise
            # The record may be binding, and its acceptors have to keep only its results, not the rival's.
            return await self._download(record.results, holders)
        require(
            combined.results == record.results, "equivocation", "a combination that is not the branches' mean"
        )

    async def reproduce(self, record: MergeRecord) -> None:
        """Compute the results of a committed combination if this node has examined its branch, to save their download.

        A commit does not wait for more than a quorum.
        """
        round_ = self._chain.round_after(record.parent)
        if not record.combines or round_ is None or record.results == self._computed:
            return
        branch = record.combines.branch
        if record.combines.kept == "both" and branch.record == self._wanted:
            self._wanted = b""
            with contextlib.suppress(GossamerError, OSError):
                async with self._examining:
                    await self._download(branch.results, self._swarm.alive())
                await self._combine(round_, record.combines)

    async def _combine(self, round_: MergeRound, combination: Combination) -> Combined:
        branch = combination.branch
        own, other = branch_weights(round_.work, branch.work, combination.kept, self._rules)
        if own and other:
            self._computed = await self._host.average(round_.parent, branch, (own, other))
            return Combined(combination, self._computed)
        results = list(round_.results if own else branch.results)
        await self._download(results, self._swarm.alive())
        return Combined(combination, results)

    def _report(self, error: GossamerError | OSError) -> None:
        self.problem = f"the branch of members that trained apart cannot be combined yet: {error}; retrying"

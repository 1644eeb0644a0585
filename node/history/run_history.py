"""The history of a run as this node saw it, and its file. The file is only informative, so damage is not an error."""

import heapq
import re
from functools import cached_property

import msgspec
from msgspec.structs import replace

from gossamer.gossip.disk import Disk
from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.gossip.merge.messages import MergeRecord
from gossamer.gossip.merge.rules.record import included_members
from gossamer.gossip.presence.names import member_label, trusted_name
from gossamer.gossip.stored_file import SEALED_JSON, StoredFile
from gossamer.node.history.earlier_plans import EarlierPlans
from gossamer.node.history.loss_curves import LossCurve, add_loss, losses_in
from gossamer.node.history.tally import MEMBERS_MAX, MemberTally, MergeCounter
from gossamer.node.rules.weighting import weighting_of
from gossamer.node.status import (
    Contributions,
    DataReading,
    MemberContribution,
    NodeStatus,
    OwnReading,
    PlanChange,
)
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.schedules import Schedule

PATH = "history"
MEMBERS_LISTED_MAX = 32


class KnownMember(msgspec.Struct):
    """What a member last reported about itself. It is kept after the member has left."""

    name: str = ""
    tokens: int | None = None
    epochs: float | None = None
    epsilon: float | None = None
    """The privacy budget that it has spent."""
    reading: OwnReading | None = None
    has_left: bool = False


class RunHistory(msgspec.Struct, dict=True):
    """The fields cover the present plan. The methods for views add the earlier ones."""

    own_peer: str = ""
    members: dict[str, KnownMember] = {}
    curves: dict[str, LossCurve] = {}
    epochs: float | None = None
    """How much of this node's data has been read; None if the run does not track that."""
    data_tokens: int = 0
    """The size of the data that ``epochs`` refers to."""
    counter: MergeCounter = msgspec.field(default_factory=MergeCounter)
    finished_without: list[str] = []
    """The members that were missing, if this node finished the run alone or in a minority."""
    is_finished: bool | msgspec.UnsetType = msgspec.UNSET
    """True once the run has ended, which may be before this node has taken all of its steps."""
    progress: int = 0
    """The furthest place in the schedule that was shown. A restarted node may estimate an earlier one."""
    timed_tokens: int = 0
    timed_s: float = 0.0
    """The time in which this node trained on ``timed_tokens``, over all restarts and without pauses."""
    own_steps: int = 0

    @cached_property
    def plans(self) -> EarlierPlans:
        """It is assigned when the history is read, and is not stored."""
        return EarlierPlans()

    @property
    def whole_curves(self) -> dict[str, LossCurve]:
        return self.plans.whole_curves(self.curves) if self.plans.changes else self.curves

    def whole(self, status: NodeStatus) -> NodeStatus:
        """Return the ``status`` of the present plan as that of the whole run, with the contributions."""
        plans, contributions = self.plans, self.contributions()
        peers = [replace(each, step=each.step + plans.steps.get(each.peer, 0)) for each in status.peers]
        if contributions is not None:
            counted = [self.contribution_of(peer.peer) for peer in peers]
            peers = [
                replace(peer, merges_contributed=member.merges, merge_share=member.share)
                for peer, member in zip(peers, counted, strict=True)
            ]
        status = replace(status, contributions=contributions, peers=peers)
        if plans.spec and plans.spec.plan:
            status = replace(status, reading=status.reading and self._whole_reading(status, status.reading))
        if changes := self.changes():
            status = replace(status, changes=changes, change_marks=[each.step for each in changes])
            status = replace(
                status, changed_at=changes[-1].step / max(1, plans.last_step + status.steps_total)
            )
        if not plans.changes:
            return status
        before, reading = plans.last_step, status.reading
        if reading and not (plans.spec and plans.spec.plan):
            most = reading.epochs_max and reading.epochs_max + plans.epochs
            reading = replace(reading, epochs=reading.epochs + plans.epochs, epochs_max=most)
        return replace(
            status,
            peers=[replace(each, tokens=each.tokens + plans.credit_of(each.peer).tokens) for each in peers],
            run_step=before + min(status.progress, status.steps_total),
            steps_total=before + status.steps_total,
            earlier_steps=plans.steps.get(self.own_peer, 0),
            reading=reading,
            curve=plans.whole_held_out(status.curve),
            loss_at_start=plans.loss_at_start,
        )

    def _whole_reading(self, status: NodeStatus, reading: DataReading) -> DataReading:
        """A limit on the epochs is for the steps of the present plan."""
        assert self.plans.spec
        epochs, first = self._trained_epochs() or reading.epochs, self.plans.spec.first_step
        left = min(1.0, max(0, status.steps_total - status.progress) / max(1, status.steps_total - first))
        return replace(
            reading, epochs=epochs, epochs_max=reading.epochs_max and epochs + left * reading.epochs_max
        )

    def _trained_epochs(self, height: int | None = None) -> float | None:
        """After a change of plan, the place in the data no longer says how much the model has read."""
        if not ((spec := self.plans.spec) and spec.plan and spec.shared_data and self.data_tokens):
            return None
        members = {*self.counter.current.members, *self.plans.members}
        return sum(self.credited_tokens_of(peer, height) or 0 for peer in members) / self.data_tokens

    def changes(self) -> list[PlanChange]:
        return [
            PlanChange(each.step, each.at, self.label(each.by) if each.by else "a steward", each.what)
            for each in self.plans.all_changes
        ]

    def observe(self, status: NodeStatus) -> None:
        """Record the members' names, token counts and training losses, and how much data was read."""
        self.own_peer, self.own_steps = status.peer, status.step
        if status.phase == "finished":
            self.is_finished = True
        elif status.phase == "training":  # A run can resume when members that were apart return.
            self.progress *= self.is_finished is not True
            self.is_finished = msgspec.UNSET
        self.progress = max(self.progress, status.run_step or 0)
        if self.progress >= status.steps_total > (status.run_step or 0):  # A change has shortened the run.
            self.progress = status.run_step or 0
        if status.reading is not None:
            # A restarted node has no heartbeats of the members that have left, so it would omit what they read.
            known = self.epochs if self.data_tokens == status.reading.tokens else None
            self.epochs, self.data_tokens = max(status.reading.epochs, known or 0.0), status.reading.tokens
        epsilon = self._highest_epsilon(status.peer, status.privacy.epsilon if status.privacy else None)
        own = status.reading.own if status.reading else self.members.get(status.peer, KnownMember()).reading
        self.members[status.peer] = KnownMember(status.display_name, status.tokens, self.epochs, epsilon, own)
        for peer in status.peers:
            if peer.tokens:
                name = peer.name or self.members.get(peer.peer, KnownMember()).name
                epsilon = self._highest_epsilon(peer.peer, peer.epsilon)
                self.members[peer.peer] = KnownMember(
                    name, peer.tokens, peer.epochs, epsilon, peer.own_reading, peer.state == "left"
                )
        if len(self.members) > MEMBERS_MAX:
            kept = {self.own_peer, *heapq.nlargest(MEMBERS_MAX - 1, self.members, self._weight_of)}
            self.members = {peer: member for peer, member in self.members.items() if peer in kept}
        for loss in losses_in(status):
            add_loss(self.curves, *loss)

    def epsilon_of(self, peer: str) -> float | None:
        return self.members.get(peer, KnownMember()).epsilon

    def _highest_epsilon(self, peer: str, reported: float | None) -> float | None:
        return max((each for each in (self.epsilon_of(peer), reported) if each is not None), default=None)

    def count_merges(self, chain: MergeChain, spec: RunSpec) -> None:
        self.counter.follow(chain, weighting_of(spec))
        head = chain.head_record
        missing = [] if head is None else self._apart_from(head.record)
        is_final = missing and head and head.record.point >= len(Schedule.of(spec).merge_points)
        self.finished_without = missing[:MEMBERS_LISTED_MAX] if is_final else []

    def _apart_from(self, record: MergeRecord) -> list[str]:
        """Return the members that have trained but had no part in ``record``, unless a majority decided it."""
        present = {entry.peer for entry in record.roster}.difference(record.absent)
        present.update(included_members(record))
        if self.own_peer not in present or (len(present) > 1 and self.counter.split is None):
            return []
        missing = {*self.members, *self.counter.current.members} - present
        return sorted(peer for peer in missing if not self._has_left_nothing(peer))

    def _has_left_nothing(self, peer: str) -> bool:
        """Return whether ``peer`` has said that it leaves, and the merges hold all that it had trained by then."""
        known = self.members.get(peer, KnownMember())
        return known.has_left and (known.tokens or 0) <= self.counter.current.tokens.get(peer, 0)

    def label(self, peer: str) -> str:
        return member_label(peer, self.name_of(peer))

    def name_of(self, peer: str) -> str:
        return self.members.get(peer, KnownMember()).name or trusted_name(self.plans.credit_of(peer).name)

    def with_names(self, text: str) -> str:
        """Replace the ids of known members, which is all that the protocols know, by their labels."""
        labels = {written: self.label(peer) for peer in self.members for written in (peer, peer[-8:])}
        return re.sub(r"(?<![\w(/])\w{8,}", lambda word: labels.get(word[0], word[0]), text)

    def tokens_of(self, peer: str, height: int | None = None) -> int | None:
        """Return the tokens of ``peer`` up to the merge at ``height``, without those that were rolled back."""
        # Merge records also count the tokens of members that left before this node joined.
        counts = self.members.get(peer, KnownMember()).tokens, self.counter.current.tokens.get(peer)
        tokens = max((count for count in counts if count is not None), default=None)
        return tokens and round(tokens * self.counter.kept_share(peer, height))

    def merged_tokens_of(self, peer: str, height: int | None = None) -> int | None:
        """Like ``tokens_of``, but without those that never reached the model, as far as the records show that."""
        tally = self.counter.current
        if peer in tally.tokens:
            accepted = max(0, tally.tokens[peer] - tally.rejected.get(peer, 0))
            return round(accepted * self.counter.kept_share(peer, height))
        is_unmerged = tally.tokens or (self.plans.changes and not tally.merges)
        return 0 if is_unmerged else self.tokens_of(peer, height)

    def credited_tokens_of(self, peer: str, height: int | None = None) -> int | None:
        """Like ``merged_tokens_of``, under all plans."""
        tokens = self.merged_tokens_of(peer, height)
        return (tokens or 0) + self.plans.credit_of(peer).tokens or tokens

    def share_of(self, peer: str, height: int | None = None) -> float:
        """Return the member's part of the model, under all plans."""
        share = self.counter.share_of(peer, height)
        if not (earlier := self.plans.tokens):
            return share
        merged = sum(self.merged_tokens_of(each, height) or 0 for each in self.counter.current.members)
        return (share * merged + self.plans.credit_of(peer).tokens) / (merged + earlier)

    def epochs_of(self, peer: str, height: int | None = None) -> float | None:
        """Return how much of the data of ``peer`` the merge at ``height`` holds, by default the last."""
        known = self.members.get(peer, KnownMember())
        if known.epochs is None or known.reading is None:
            return known.epochs
        read = {
            holder: each.reading.epochs
            for holder, each in self.members.items()
            if each.reading and each.reading.data == known.reading.data
        }
        # This was read in the runs that this one continues, or by members that had left before this node joined.
        earlier = max(0.0, known.epochs - sum(read.values()))
        return earlier + sum(epochs * self._merged_share(holder, height) for holder, epochs in read.items())

    def _merged_share(self, peer: str, height: int | None) -> float:
        if not self.counter.current.merges:
            return float(peer == self.own_peer)  # The only weights are this node's own.
        trained = self.members[peer].tokens
        return min(1.0, (self.merged_tokens_of(peer, height) or 0) / trained) if trained else 0.0

    def contribution_of(self, peer: str, height: int | None = None) -> MemberContribution:
        counted, earlier = self.counter.current.members.get(peer, MemberTally()), self.plans.credit_of(peer)
        tokens, epochs = self.tokens_of(peer, height), self.epochs_of(peer, height)
        return MemberContribution(
            peer=peer,
            name=self.name_of(peer),
            tokens=(tokens or 0) + earlier.tokens or tokens,
            merges=counted.merges + earlier.merges,
            share=self.share_of(peer, height),
            epochs=self._trained_epochs(height) or (None if epochs is None else epochs + self.plans.epochs),
        )

    def contributions(self, height: int | None = None) -> Contributions | None:
        """Return the largest contributions and this node's own, or None before the first merge."""
        tally, plans = self.counter.current, self.plans
        if not (tally.merges or plans.members):
            return None
        peers = sorted(
            {*tally.members, *self.members, *plans.members}, key=lambda peer: (-self._weight_of(peer), peer)
        )
        listed = peers[:MEMBERS_LISTED_MAX]
        if self.own_peer in peers[MEMBERS_LISTED_MAX:]:
            listed[-1] = self.own_peer
        members = [self.contribution_of(peer, height) for peer in listed]
        return Contributions(
            merges=plans.merges + tally.height,
            merges_counted=plans.merges + tally.merges,
            member_count=len(peers),
            members=sorted(members, key=lambda member: -member.share) if plans.members else members,
            finished_without=[*map(self.label, self.finished_without)],
        )

    def _weight_of(self, peer: str) -> float:
        counted = self.counter.current.members.get(peer)
        return (0.0 if counted is None else counted.kept) + self.plans.credit_of(peer).tokens


HISTORY_FILE = StoredFile(PATH, RunHistory, SEALED_JSON)


async def read_history(disk: Disk) -> RunHistory:
    """Return the stored history, or an empty one if it is missing or damaged."""
    warning = "run history damaged, recounting the retained merges"
    return await HISTORY_FILE.load(disk, warning=warning) or RunHistory()

"""NodeStatus: an immutable snapshot of a node, shared by ``status``, ``--json``, the live views and tests."""

import math
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from enum import StrEnum
from typing import Literal

import msgspec

from gossamer.common.errors import GossamerError
from gossamer.common.formatting import duration, format_bytes, pluralize, rough_duration
from gossamer.gossip.presence.names import member_label
from gossamer.node.version import VERSION
from gossamer.training.devices.card_report import CardReport
from gossamer.training.privacy.spent import PrivacySpent

LABELS_MAX = 6
DEADLINE_SHARE = 0.9
"""A run that needs less of the time until a deadline is clearly not bound by it."""


class Phase(StrEnum):
    """What a node is doing."""

    STARTING = "starting"
    JOINING = "joining"
    """Only in one-byte mode."""
    TRAINING = "training"
    WAITING = "waiting"
    MERGING = "merging"
    """Never in one-byte mode."""
    FINISHED = "finished"
    STOPPING = "stopping"
    RENDEZVOUS = "rendezvous"
    IDLE = "idle"
    """Only in a run of users' programs, while none is training on this node."""
    PAUSED = "paused"


MEMBER_STATES = ("alive", "suspect", "gone", "left", "banned")
"""Values of ``PeerStatus.state``."""

WAIT_ADVICE = "invite others: gossamer invite    or start without them: gossamer start"


class MixReport(msgspec.Struct, frozen=True, kw_only=True):
    rule: str
    fragment: int
    peers: list[str]
    step: int
    variance_ratio_before: float
    """Variance of the plain mean divided by the mean variance of the input models (1.0 for identical models)."""
    variance_ratio_after: float
    """The same ratio after the rule has been applied."""


class MergeReport(msgspec.Struct, frozen=True, kw_only=True):
    """The last committed global merge known to this node."""

    record: str
    """Hash of the committed merge record, hex."""
    height: int
    contributors: list[str]
    """For a merge that combines two branches, all members that have contributed to either."""
    weights_hash: str
    """BLAKE3 of the global weights (fp32, little-endian), hex. Equal on all nodes with the same merge record."""
    contributed: bool
    """True if this node's contribution is in the merge."""
    loss_before: float | None
    """This node's held-out loss just before it adopted the global weights; None if not measured."""
    loss_merged: float | None
    """Held-out loss of the global weights."""
    duration_s: float


class CurvePoint(msgspec.Struct, frozen=True, kw_only=True):
    """The loss of one merge on this node's held-out sample."""

    step: int
    """This node's step when it adopted the merge."""
    height: int
    """The merge's number; 0 for the initial model."""
    loss: float


class HeldOutCurve(msgspec.Struct, frozen=True, kw_only=True):
    """The merged model's loss during the run, on a fixed sample of this node's held-out data.

    The points are comparable with each other, but not with losses on all of the held-out data.
    """

    points: list[CurvePoint]
    """Oldest first. Not every merge is measured, and a long curve is thinned."""
    best: CurvePoint | None
    """The merge that is kept on disk for ``export --which best``."""
    sample_size: int
    """The number of bytes, tokens or examples in the sample."""
    rising: bool
    """True if the loss is above its minimum by more than noise explains."""
    best_is_clear: bool = False
    """True if ``best`` is better than the latest point by more than noise explains."""


PaceLimit = Literal["steps", "uplink", "budget", "disk", "run_budget"]


DiscardReason = Literal["rejected", "refused", "behind", "rollback", "branch"]
DISCARD_REASONS: dict[str, str] = {
    "rejected": "rejected as outliers",
    "refused": "refused by the other members in several merges in a row",
    "behind": "trained on weights that were too old, or by a trainer that failed",
    "rollback": "undone by a rollback or a skipped merge",
    "branch": "on a branch that the swarm dropped",
}


class KeptBranch(msgspec.Struct, frozen=True, kw_only=True):
    """A branch whose weights this node keeps, because the swarm dropped it or averaged it without a check."""

    number: int
    """Selects it in ``gossamer export --branch``."""
    tokens: int
    """This node's tokens since the fork."""
    tokens_total: int
    """Tokens of all members in its weights."""
    weights_hash: str


class PaceStatus(msgspec.Struct, frozen=True, kw_only=True):
    """How often merges happen under the adaptive schedule."""

    interval_steps: float
    """The run's steps between the last two merges; 0 before the first."""
    interval_s: float
    """The shortest interval that the uplinks and data budgets of the members allow, except for slow members."""
    own_interval_s: float
    """The shortest interval that this node's uplink, data budget and budget for disk writes allow."""
    own_limit: PaceLimit
    """What limits how often this node can merge."""
    is_slow: bool
    """True if this node sits out most merges, because it needs much longer for one than the majority."""
    waits_for: str | None = None
    """The slower member with other data for which this node pauses between steps, if any."""


class LimitStatus(msgspec.Struct, frozen=True, kw_only=True):
    """One of the node's daily or monthly traffic limits."""

    setting: str
    bytes_max: int
    used: int
    renews_in_s: float


PauseStage = Literal["pausing", "paused", "resuming"]
YieldsTo = Literal["battery", "gpu"]


class PauseStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The progress of ``gossamer pause`` and ``gossamer resume``."""

    stage: PauseStage
    """The device's memory is free only while this is ``paused``."""
    resumes_in_s: float | None = None
    """None if the pause lasts until ``gossamer resume``."""
    failure: str = ""
    """Why the last attempt to resume failed; empty if it did not."""
    cause: Literal["request", "hours", "no-train", "plan"] = "request"
    yields_to: YieldsTo | None = None
    """Set if the node has requested the pause itself. It then ends by itself too."""
    reason: str = ""
    """Describes ``yields_to``."""


class FinishVotes(msgspec.Struct, frozen=True, kw_only=True):
    votes: int
    """The members that ask to end the run, at least as soon as this node does."""
    votes_needed: int
    ends_in_s: float | None = None
    """The time until the end on which enough members agree."""
    by_steward: bool = False
    """True if a steward decides alone."""
    asked_by: list[str] = []
    """The members that have asked, without those that only follow the agreed end."""


class MemberContribution(msgspec.Struct, frozen=True, kw_only=True):
    peer: str
    name: str
    """The member's display name; empty if it has none or has never been connected to this node."""
    tokens: int | None
    """The bytes, tokens or examples that it has trained on, by its own report; None if none was received."""
    merges: int
    """The counted merges that it contributed to."""
    share: float
    """Its share, from 0 to 1, of the tokens in the counted merges, after capping."""
    epochs: float | None = None
    """How much of its data the merges hold, from all members that have read it; None if unknown."""


class Contributions(msgspec.Struct, frozen=True, kw_only=True):
    """What the members, including former ones, have contributed to the merges on the current branch."""

    merges: int
    merges_counted: int
    """Fewer than ``merges`` if this node joined late or was away for long."""
    member_count: int
    members: list[MemberContribution]
    """By descending share. In a large swarm, only the largest contributors and this node."""
    finished_without: list[str] = []
    """If this node finished the run alone or in a minority, the labels of the members that were missing."""

    @property
    def scope(self) -> str:
        """Describe the merges that the figures cover."""
        merges = pluralize(self.merges, "merge")
        is_complete = self.merges_counted == self.merges
        return merges if is_complete else f"the {self.merges_counted:,} of {merges} that this node has seen"


Verdict = Literal["improved", "worse", "unclear", "unmeasured"]


class MemberPart(msgspec.Struct, frozen=True, kw_only=True):
    peer: str
    label: str
    tokens: int | None
    share: float
    """As in MemberContribution or, in a run without merges, its share of the tokens."""
    epsilon: float | None = None
    """As in PeerStatus."""


class SourceResult(msgspec.Struct, frozen=True, kw_only=True):
    """The held-out losses on one source of the data, or on the sample of general text."""

    label: str
    share: float
    loss_before: float | None
    loss_after: float | None
    bits_per_byte_before: float | None = None
    bits_per_byte_after: float | None = None
    verdict: Verdict
    text: str


class PairsResult(msgspec.Struct, frozen=True, kw_only=True):
    """The shares of the run's sentence pairs in which the model prefers the right sentence."""

    count: int
    accuracy_before: float | None
    accuracy_after: float
    margin: float | None
    """Half the width of the 95% confidence interval of the change."""
    verdict: Verdict


class Answers(msgspec.Struct, frozen=True, kw_only=True):
    asked: int
    ended_before: int
    """The answers that end in time, and without a loop."""
    ended_after: int
    looped_before: int = 0
    looped_after: int = 0
    in_language_before: int | None = None
    """The answers that are written in the taught language. None if the held-out text has no ``language``."""
    in_language_after: int | None = None
    language: str = ""
    """The English name of the language that was counted."""


class ChatResult(Answers, frozen=True, kw_only=True):
    """Whether a chat model that was taught a text still chats. The counts are for built-in English questions."""

    loss_before: float | None
    """On the untrained model's answers."""
    loss_after: float | None
    taught: Answers | None = None
    """For the founder's questions and sentences of the held-out text."""
    is_damaged: bool
    still_chats: bool = False
    """True if most answers end in both languages, and no damage was found."""


class Finding(msgspec.Struct, frozen=True):
    """One piece of a result's evidence. The terminal, the model card and the dashboard each list them all."""

    label: str
    text: str


class RunResult(msgspec.Struct, frozen=True, kw_only=True):
    """What a run has achieved, as figures and as plain sentences. A sentence is empty if there is nothing to say."""

    loss_before: float | None
    """The base model's loss on all of this node's held-out data; None if not measured."""
    loss_after: float | None
    standard_error: float | None
    """Of the difference between the two; None if it is unknown, or too little data is held out."""
    bits_per_byte_before: float | None = None
    """On the same data. None for a classifier, and for a result from before version 0.7.0."""
    bits_per_byte_after: float | None = None
    pairs: PairsResult | None = None
    chat: ChatResult | None = None
    last_run: SourceResult | None = None
    """In a continued run, the change since its own start. The other figures are since the first run's."""
    verdict: Verdict
    """It holds for the held-out data of the first source, and follows the bits per byte where they are known."""
    findings: list[Finding] = []
    also_trained: float = 0.0
    """The share of the held-out text that was also trained on."""
    sources: list[SourceResult] = []
    """Empty unless the data is a mixture or the run measures forgetting, which adds the general text at the end.

    The figures above are those of the first source, together with any text that earlier runs have taught.
    """
    members: list[MemberPart]
    """This node, then the largest other contributors."""
    member_count: int
    tokens: int
    """Of all contributors, by their own reports."""
    trained_s: float | None
    """The time that this node's own steps took. This and ``alone_s`` are None unless it trained with others."""
    alone_s: float | None
    """The time that it would have needed for ``tokens``. Alone, it might reach the same loss with fewer."""
    verdict_text: str
    loss_text: str
    members_text: str
    alone_text: str
    forgetting_text: str = ""
    """The remedy, if the loss on general text rose clearly."""
    privacy_text: str = ""
    """Each member's spent privacy budget."""
    choice_text: str = ""
    """Set if the losses are those of the best merge, because it is clearly better than the last."""

    def rows(self) -> list[tuple[str, str]]:
        """Return the labels and sentences that a terminal shows."""
        rows = [
            ("result", self.verdict_text),
            *((each.label, each.text) for each in self.findings),
            ("merge", self.choice_text),
            ("shares", self.members_text),
            ("privacy", self.privacy_text),
            ("alone", self.alone_text),
            ("note", self.forgetting_text),
        ]
        return [(label, text) for label, text in rows if text]


class InterimResult(msgspec.Struct, frozen=True, kw_only=True):
    """The latest evidence of a run that has not ended."""

    step: int
    result: RunResult

    def rows(self) -> list[tuple[str, str]]:
        findings = [
            (each.label, each.text) for each in self.result.findings if each.label not in ("loss", "scope")
        ]
        return [("so far", f"at step {self.step:,}, {self.result.verdict_text}"), *findings]


class WeightsDownload(msgspec.Struct, frozen=True, kw_only=True):
    """Progress of downloading the merged weights, on a node that has just joined or was offline."""

    received: int
    """Verified bytes so far, out of ``total``."""
    total: int
    holders: list[str]
    remaining_s: float | None = None
    """None until the rate is known."""

    @property
    def text(self) -> str:
        left = f", about {rough_duration(self.remaining_s)} left" if self.remaining_s else ""
        return f"{format_bytes(self.received)} of {format_bytes(self.total)}{left}"


class ProbeStatus(msgspec.Struct, frozen=True, kw_only=True):
    """One-byte mode: which probes are applied to the weights, and how many members agree."""

    applied: int
    """Probes from all members that are applied to the weights."""
    waiting: int
    """Probes that are stored but do not count yet."""
    unsent: int
    """This node's probes that are not in a batch yet."""
    duplicates: int
    """Batches received more than once. A few are normal; replays also appear in ``refusals``."""
    logs: int
    forked: int
    log: str
    """The id of the probe log that this node writes, hex."""
    vector: str
    """Digest of the version vector, hex. Nodes with the same digest have the same probes."""
    state: str | None
    """The state hash at that version vector, hex; None while probes are being applied."""
    agree: int
    """Number of live members that report the same version vector and state hash."""
    ceiling: float | None
    """The number of equally fast peers at which applying their probes would take as long as computing one's own."""
    per_step: int | None = None
    """With adapters, the probes that the links allowed for this node's last step."""
    forward_only: bool = False
    """True if this node trains adapters with forward passes alone."""


class LogStatus(msgspec.Struct, frozen=True, kw_only=True):
    """This node's copy of one probe log."""

    log: str
    """The log's id, hex."""
    author: str
    incarnation: int
    batches: int
    records: int
    """Probes that count."""
    waiting: int
    """Probes that are stored but do not count yet."""
    clock: int
    """Logical clock of the last batch."""
    last: str
    """The id of the last batch, hex."""
    forked: bool


class LogVerification(msgspec.Struct, frozen=True, kw_only=True):
    batches: int
    """Stored batches that were verified again."""
    records: int
    """Probes in those batches, which the check undid."""
    settled: int
    """Probes in the snapshot that the batches build on; 0 if they build on the base weights."""
    state: str
    counts_alike: bool
    """True if the same probes count when the stored batches are read again."""
    comes_back: bool
    """True if undoing the probes restores the snapshot or base weights bit for bit."""
    damaged: list[str]
    """Damaged probe files, relative to the run folder."""


class MemberStanding(msgspec.Struct, frozen=True, kw_only=True):
    """A member's standing in a run with ``merge.robust``."""

    agreement: float
    """From -1 to 1: how well its recent pseudo-gradients point the same way as the others'."""
    accepted: int
    rejected: int
    """Its contributions that robust aggregation has left out."""
    accepted_to_vote: int | None
    """The accepted contributions that it needs to get a vote; None if it has one, or need not earn it."""
    blocks: int
    """The members with a vote that block it."""
    blocks_needed: int
    full_weight: bool = True
    """False for a newcomer whose contributions count less until it has earned its weight."""


class KeptMerge(msgspec.Struct, frozen=True, kw_only=True):
    height: int
    step: int | None
    """This node's step at that merge; None if only other members have kept it."""
    voters: list[str]
    """The members that vote to return to it."""
    repair_voters: list[str] = []
    """The members that measure a loss spike, and vote to return to it with a lower rate."""


class RollbackStatus(msgspec.Struct, frozen=True, kw_only=True):
    merges: list[KeptMerge]
    votes_needed: int
    last_height: int
    """The merge that carried out the last rollback; 0 for none."""
    repairs: int = 0
    """The number of loss spikes that the run has repaired."""
    rate_factor: float = 1.0
    """The share of the spec's learning rate that is in force since."""


class StewardStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The stewards of a run, and their decisions that are in force."""

    peers: list[str]
    blocked: list[str] = []
    ends_in_s: float | None = None
    """0 once the decided end is due."""
    rollback_to: int | None = None
    """The merge to which the run has yet to return."""


class NoticeStatus(msgspec.Struct, frozen=True):
    """What a steward or the founder has last told all members. ``text`` may hold any characters."""

    peer: str
    text: str
    age_s: float


class PlanChange(msgspec.Struct, frozen=True):
    step: int
    """The steps of the whole run before it."""
    unix_s: int
    by: str
    """The label of the steward."""
    what: str
    """It may hold any characters."""

    @property
    def text(self) -> str:
        when = f"{datetime.fromtimestamp(self.unix_s, UTC):%Y-%m-%d %H:%M} UTC"
        return f"changed at step {self.step:,} by {self.by}, {when}: {self.what}"


def stewards_text(peers: Sequence[str], names: Mapping[str, str]) -> str:
    """Describe who decides about a run, for a volunteer. Returns an empty string if its members vote."""
    labels = ", ".join(member_label(peer, names.get(peer, "")) for peer in peers)
    return (
        labels
        and f"{labels} can change the plan, end the run, roll it back and block members, but not control your machine"
    )


def cannot_undo() -> GossamerError:
    return GossamerError(
        "this home lacks the plan or the weights from before that change",
        why="its node was away or no steward at the time, or the change is too long ago",
        fix="ask the steward who made the change; there: gossamer train change --undo",
    )


def cannot_roll_back() -> GossamerError:
    return GossamerError(
        "this run keeps no earlier merges to return to",
        why="its spec does not set merge.robust",
        fix="export the best merge, and start a new run from it: gossamer export --which best --out PATH",
    )


class OwnReading(msgspec.Struct, frozen=True):
    """What one member has read by itself."""

    data: str
    """Equal for members with the same data."""
    epochs: float


class PeerStatus(msgspec.Struct, frozen=True, kw_only=True):
    peer: str
    state: str
    """One of MEMBER_STATES."""
    name: str = ""
    """The member's display name; empty if it has none or has never been connected to this node."""
    is_keeper: bool = False
    """True if the member only keeps and serves the merges."""
    phase: str = ""
    """``waiting``, ``idle``, ``paused`` or ``finished`` if a live member is known not to train; otherwise empty."""
    connected: bool
    relay: str | None = None
    """The relay that carries the connection; None if it is direct."""
    addresses: list[str]
    step: int
    loss: float | None
    heard_s_ago: float
    head_height: int
    standing: float
    last_problem: str
    offences: dict[str, int] = {}
    """What this node has refused from the member since it started, counted by reason."""
    in_merges: MemberStanding | None = None
    """None unless the run sets ``merge.robust``."""
    bytes_pulled: int
    device: str = ""
    """The kind of its device. This and the next two are by its own report, and empty or 0 if it gives none."""
    version: str = ""
    tokens_per_s: float = 0.0
    tokens: int = 0
    """The bytes, tokens or examples that the member has trained on, by its own report."""
    merges_contributed: int | None = None
    """This and ``merge_share`` are as in MemberContribution. They are None before the first merge."""
    merge_share: float | None = None
    epochs: float | None = None
    """How much of the member's data has been read; None unless the run sets ``train.sampling``."""
    own_reading: OwnReading | None = None
    epsilon: float | None = None
    """The privacy budget that the member has spent, by its own report; None without differential privacy."""
    records: int | None = None
    """One-byte mode: probes of this member that are applied to our weights."""
    behind: int | None = None
    """How many fewer probes the member reports than we have; negative if it has more."""
    influence: float | None = None
    """The member's share, from 0 to 1, of the total change that probes have made to our weights."""
    agrees: bool | None = None
    """True if the member reports our state hash; None if its version vector differs from ours."""


class JoiningPeer(msgspec.Struct, frozen=True, kw_only=True):
    """A connected peer that is not ready to train yet."""

    peer: str
    name: str
    stage: str
    """``downloading`` or ``loading``."""


class WaitStatus(msgspec.Struct, frozen=True, kw_only=True):
    """Training is on hold until ``wanted`` members are ready (``--wait-for``)."""

    wanted: int
    ready: list[str]
    """Names and short peer ids of the ready members. This node comes first once it is ready."""


class DataReading(msgspec.Struct, frozen=True, kw_only=True):
    """The size of this node's training data, and how much of it has been read."""

    sequences: int
    """Sequences, or labelled examples, in one epoch."""
    tokens: int
    """The same in ``NodeStatus.unit``, including prompts."""
    epochs: float
    """Epochs read so far by all members that hold this data, including steps that are still to be merged."""
    own: OwnReading | None = None
    members: int
    """Members that hold this data, including this one."""
    step_share: float
    """The share of its steps that this node trains on. Below 1 if it has far less data than the others."""
    epochs_max: float | None = None
    """The epochs after which a run with shared data ends, even if steps are left."""
    left_out: str = ""
    """What could not be used in the shards that this node has prepared since its trainer started."""


class MergePreview(msgspec.Struct, frozen=True, kw_only=True):
    """The preview of a global merge. All losses are measured on the same held-out data."""

    losses: dict[str, float]
    """Loss of each model that could be fetched, by peer."""
    local: float
    """The mean of ``losses``."""
    merged: float
    """Loss of the average of those models."""


class NodeStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A snapshot of a running node. ``schema`` changes when a field does."""

    schema: int = 1
    peer: str
    name: str
    display_name: str = ""
    """The name that other members see; ``name`` never leaves this machine."""
    version: str
    pid: int
    uptime_s: float
    addresses: list[str]
    reach: Literal["unknown", "public", "private"] = "unknown"
    """Whether peers can dial this node, according to its neighbours' probe dials."""
    relays: list[str] = []
    """Relays through which this node is reachable if it cannot be dialled directly."""
    mapped: list[str] = []
    """External addresses that the router reports as forwarded to this node."""
    run_id: str
    first_run_id: str = ""
    """The id in invites. It differs from ``run_id`` if version 0.8 or 0.9 has changed the plan."""
    run_name: str
    model: str = ""
    """The base model's name, or the kind of a built-in model; empty until the run spec is known."""
    private: bool = False
    """True if peers need the swarm key to connect."""
    phase: str
    """A value of ``Phase``, or one that a later release adds. A rendezvous has no values about the model."""
    doing: str = ""
    """The current startup activity; empty once the node is up."""
    measuring: bool = False
    """True while the final model is being measured. The phase is then ``merging`` or ``finished``."""
    measuring_so_far: bool = False
    """True while the result is measured in the middle of the run, which leaves little time for steps."""
    waiting: WaitStatus | None = None
    pause: PauseStatus | None = None
    """None unless the node is paused. It stays paused if the run finishes in the meantime."""
    hours: str = ""
    """The local times at which the node trains; empty if it always does."""
    is_keeper: bool = False
    """True if the node was started with ``--no-train``."""
    newcomers: list[JoiningPeer] = []
    problem: str
    """The most serious current problem and its fix; empty if there is none."""
    problems: list[str] = []
    device: str
    card: CardReport | None = None
    """How the built-in trainer computes its steps, and what the checks of its GPU have found. None on a CPU."""
    parameters: int
    parameters_trained: int | None = None
    """How many parameters are trained, merged and sent; None means all."""
    chats: bool = False
    """True if the model has learned a chat template, in this run or before."""
    data: str = ""
    """One-line summary of the training data and of anything that was skipped; may be empty."""
    shares_data: bool = False
    """True if all members train on data that the run brings."""
    reading: DataReading | None = None
    """None unless the run sets ``train.sampling``."""
    privacy: PrivacySpent | None = None
    """None unless the node trains with differential privacy."""
    held_out_bytes: int | None = None
    held_out_digest: str | None = None
    """Digest of the held-out data, hex. Losses of nodes with the same digest are comparable."""
    step: int
    """May exceed ``steps_total``: a member that is done keeps training while it waits for slower ones."""
    earlier_steps: int = 0
    """This member's steps before such a change, which ``step`` does not count."""
    steps_total: int
    """0 if the run has no fixed length, because the members' own programs train it."""
    run_step: int | None = None
    """How many of ``steps_total`` the whole run has behind it, if that may differ from this member's ``step``."""
    remaining_s: float | None = None
    """Estimated seconds until the run is finished, including the wait for slower members; None if unknown."""
    loss: float | None
    """Training loss in nats per ``unit``, averaged over the latest steps."""
    learning_rate: float | None = None
    """That of the built-in trainer's latest step, without the factor of ``optimizer.scale_with_weights``."""
    gradient_norm: float | None = None
    """That of the same step, before clipping."""
    logged: dict[str, float | None] = {}
    """The latest values that a user's program has passed to ``Swarm.log``. JSON has null for non-finite ones."""
    unit: str = "byte"
    """The unit of losses and token counts: byte, token or example. In a run of users' programs, it is step.

    With differential privacy, counts are in records, and held-out losses are still per token.
    """
    tokens_per_s: float
    """Smoothed over about 20 steps; 0 while the node is not training."""
    tokens: int
    mixing: bool = True
    """True if this run exchanges weights between merges."""
    mixes: int
    mixes_failed: int
    mixes_one_sided: int
    """Pairwise exchanges that the partner may have applied but this node did not."""
    loss_at_start: float | None = None
    """Held-out loss of the pretrained model that the run started from; None if not measured."""
    curve: HeldOutCurve | None = None
    """None until the first point is measured, and in one-byte mode without adapters."""
    next_point_in_s: float = 0.0
    """The least training time before the curve gets another point. Measuring may take only a small share of it."""
    result: RunResult | None = None
    """None until the run is finished and measured. A run of users' programs has one while the node is idle."""
    interim: InterimResult | None = None
    """The latest of the measurements that a long run takes a few times a day. None once there is a ``result``."""
    stop_reason: str = ""
    """Why the run ends before ``steps_total``; empty unless it stops early."""
    finish: FinishVotes | None = None
    """The requests to end the run (``gossamer finish``); None if it takes none."""
    last_mix: MixReport | None
    last_merge: MergeReport | None
    last_merge_s_ago: float | None = None
    """Seconds since this process adopted the last merge; None if that happened before a restart."""
    merges: int
    pace: PaceStatus | None = None
    """None unless the run has the adaptive schedule."""
    contributions: Contributions | None = None
    """None before the first merge, and in one-byte mode."""
    discarded: dict[str, int] = {}
    """This node's tokens since its start that will never be merged, by reason: rejected, refused, behind, rollback.
    The reason ``branch`` covers the whole run."""
    kept_branches: list[KeptBranch] = []
    unmerged: dict[str, int] | None = None
    """Set if the last merge lacks many of this node's steps: about ``steps`` of all ``of``."""
    arrival: WeightsDownload | None = None
    """None unless merged weights are being downloaded."""
    records: ProbeStatus | None = None
    """None in gossip mode."""
    bytes_sent: int
    bytes_received: int
    bytes_sent_today: int = 0
    """Since 00:00 UTC, including earlier processes."""
    bytes_received_today: int = 0
    bytes_sent_this_month: int = 0
    """Since the last billing day."""
    bytes_received_this_month: int = 0
    traffic_limits: list[LimitStatus] = []
    peers: list[PeerStatus]
    blocked: dict[str, str] = {}
    """The peers that this node blocks, and why."""
    in_merges: MemberStanding | None = None
    """This and ``rollback`` are None unless the run sets ``merge.robust``."""
    rollback: RollbackStatus | None = None
    stewards: StewardStatus | None = None
    """None if the members decide by vote."""
    notice: NoticeStatus | None = None
    changed_at: float | None = None
    """After a change of plan, the share of the work that was done by then."""
    changes: list[PlanChange] = []
    change_marks: list[int] = []
    """The step of each change."""
    is_changing: bool = False
    """True while the node leaves a plan for the next."""
    refusals: dict[str, int]
    """Rejections by reason: malformed, signature, wrong-run, hash, non-finite, norm and so on."""
    checkpoint_step: int
    disk_bytes: int
    awaiting_restart: list[str] = []
    """The settings that have changed in config.toml, and apply only after a restart."""
    tensorboard_dir: str = ""
    """The folder to pass to ``tensorboard --logdir``; empty if the node writes none."""

    @property
    def is_steward(self) -> bool:
        return self.stewards is not None and self.peer in self.stewards.peers

    @property
    def steward_labels(self) -> str:
        return self._labels(self.stewards.peers if self.stewards else ())

    @property
    def finish_askers(self) -> str:
        return self._labels(self.finish.asked_by if self.finish else ())

    @property
    def notice_author(self) -> str:
        return self._labels([self.notice.peer]) if self.notice else ""

    @property
    def notice_text(self) -> str:
        return f"{self.notice_author}: {self.notice.text}" if self.notice else ""

    def speed_of(self, peer: PeerStatus) -> float:
        """A member that has stopped training still reports its last speed."""
        is_over = self.measuring or self.phase == "finished" or 0 < self.steps_total <= peer.step
        return 0.0 if is_over else peer.tokens_per_s

    @property
    def steward_decisions(self) -> list[str]:
        """Describe the decisions that are in force. ``stop_reason`` covers an end that is due."""
        if (stewards := self.stewards) is None:
            return []
        texts = [f"the run ends in {duration(stewards.ends_in_s)}"] if stewards.ends_in_s else []
        if self.ends_before(stewards.ends_in_s):
            texts = [f"a deadline in {duration(stewards.ends_in_s or 0)}, which cannot lengthen the run"]
        texts += [f"the run returns to merge {stewards.rollback_to}"] if stewards.rollback_to else []
        return texts + ([f"blocked: {self._labels(stewards.blocked)}"] if stewards.blocked else [])

    def ends_before(self, deadline_s: float | None) -> bool:
        return bool(deadline_s and self.remaining_s and self.remaining_s < DEADLINE_SHARE * deadline_s)

    def _labels(self, peers: Sequence[str]) -> str:
        names = {each.peer: each.name for each in self.peers}
        labels = [
            "this node" if peer == self.peer else member_label(peer, names.get(peer, "")) for peer in peers
        ]
        rest = len(labels) - LABELS_MAX
        return ", ".join(labels[:LABELS_MAX]) + (f" and {rest} more" if rest > 0 else "")

    @property
    def is_all_paused(self) -> bool:
        """True if neither this node nor any other member trains, because of pauses."""
        return self.pause is not None and all(peer.phase for peer in self.peers if peer.state == "alive")

    @property
    def is_custom(self) -> bool:
        """True if the members' own programs train the run."""
        return self.unit == "step"

    @property
    def progress(self) -> int:
        """The step that displays show: the run's, or this member's if the node reports no other."""
        return self.step if self.run_step is None else self.run_step


EMPTY_STATUS = NodeStatus(
    peer="",
    name="",
    version=VERSION,
    pid=0,
    uptime_s=0.0,
    addresses=[],
    run_id="",
    run_name="",
    phase="",
    problem="",
    device="",
    parameters=0,
    step=0,
    steps_total=0,
    loss=None,
    tokens_per_s=0.0,
    tokens=0,
    mixes=0,
    mixes_failed=0,
    mixes_one_sided=0,
    last_mix=None,
    last_merge=None,
    merges=0,
    bytes_sent=0,
    bytes_received=0,
    peers=[],
    refusals={},
    checkpoint_step=0,
    disk_bytes=0,
)
"""The template for the status of a node that has no model."""


def number_text(value: float) -> str:
    """Format a loss or a logged value. Very small and very large ones use scientific notation."""
    return f"{value:.4f}" if not value or 1e-3 <= abs(value) < 1e6 else f"{value:.2e}"


def speed_text(status: NodeStatus, peer: PeerStatus | None = None) -> str:
    speed = (peer or status).tokens_per_s
    return f"{speed:{'.2g' if speed < 10 else ',.0f'}} {status.unit}s/s"


def device_text(status: NodeStatus) -> str:
    """Spell it as the other members' devices are."""
    return status.device.replace("cpu", "CPU")


def remaining_text(status: NodeStatus) -> str:
    """Return the time remaining for users, or an empty string if it is unknown or the run is finished."""
    if status.measuring or not status.remaining_s:
        return ""
    agreed_s = status.finish.ends_in_s if status.finish else None
    return f"about {rough_duration(min(status.remaining_s, agreed_s or math.inf))} left"


def pause_text(pause: PauseStatus) -> str:
    if pause.stage == "pausing":
        return "finishing the step and writing a checkpoint"
    if pause.stage == "resuming":
        return "loading the model"
    if pause.cause == "plan":
        return "following a change of plan"
    if pause.cause == "no-train":
        return "this node keeps and serves the merges, and never trains"
    if pause.cause == "hours" and pause.resumes_in_s is not None:
        return f"outside its hours; training resumes in {rough_duration(pause.resumes_in_s)}"
    if pause.yields_to:
        when = "it is plugged in" if pause.yields_to == "battery" else "the GPU has been quiet for a while"
        return f"{pause.reason}; training resumes once {when}"
    if pause.resumes_in_s is None:
        return "the device is free until you resume"
    return f"the device is free for another {rough_duration(pause.resumes_in_s)}"


def pause_advice(pause: PauseStatus) -> str:
    """Return how to end the pause."""
    if pause.cause == "plan":
        return "it goes on by itself once it has the plan's text"
    if not pause.yields_to:
        return "to continue now: gossamer resume"
    setting = "pause_on_battery" if pause.yields_to == "battery" else "pause_for_gpu"
    return f"to train anyway: gossamer resume    or, for good, set {setting} = false in config.toml"


def phase_text(status: NodeStatus) -> str:
    if status.is_changing:
        return "changing the plan"
    if status.pause is not None and status.phase not in ("finished", "stopping"):
        return "keeping" if status.is_keeper else status.pause.stage
    if status.measuring_so_far:
        return "measuring the result so far"
    return "measuring the result" if status.measuring else status.phase


def steps_text(step: int, total: int) -> str:
    """Format the step count for users. Steps beyond the planned total are shown separately."""
    if not total:
        return f"step {step:,}"
    text = f"step {min(step, total):,} of {total:,}"
    return text if step <= total else f"{text} (+{step - total:,} while waiting for others)"


def members_by_state(status: NodeStatus) -> dict[str, int]:
    counts = dict.fromkeys(MEMBER_STATES, 0)
    for peer in status.peers:
        counts[peer.state] += 1
    return counts

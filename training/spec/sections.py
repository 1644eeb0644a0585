"""The sections of a run spec: keys, bounds, defaults and per-section validation.

The run-spec reference is generated from the docstrings of these classes and their fields, so write them for
users. Checks that span sections are in ``training.spec.run_spec``.

Some sections have several kinds, selected by one key such as ``model.kind`` or ``data.source``. A file may
omit that key to get the default kind; the canonical bytes always include it.
"""

import math
from typing import Annotated, Literal

from msgspec import UNSET, Meta, UnsetType
from msgspec.structs import replace

from gossamer.training.spec.models import Section
from gossamer.training.spec.shared_data import SOURCES_MAX, MixedSourceSpec, SharedDataSpec

SLOWDOWN_MAX = 10_000
PHASE_MERGES_MAX = 10_000
"""Limit on the merges in one phase of the schedule."""

TRAFFIC_BYTES_MIN, TRAFFIC_BYTES_MAX = 10**6, 10**15
HELD_OUT_BYTES_MAX, HELD_OUT_SHARE_MAX = 16 << 20, 0.5
RUN_PAIRS_MAX, RUN_PAIRS_BYTES_MAX = 10_000, 4 << 20

MixingRuleName = Literal["mean", "variance_corrected"]
Wire = Literal["fp32", "bf16", "int8"]
PartnerChoice = Literal["random", "fast"]
Init = Literal["per-peer", "shared"]
Outliers = Literal["leave-out", "keep"]
UpdateWire = Literal["fp32", "bf16", "int8", "e3m0", "nf2", "nf2z", "sign", "top64"]


PEER_ID_PATTERN = "12D3KooW[1-9A-HJ-NP-Za-km-z]{44}"
StewardId = Annotated[str, Meta(pattern=rf"^{PEER_ID_PATTERN}\Z")]
STEWARDS_MAX = 16
REPLAY_MAX = 0.5
QUESTIONS_MAX, QUESTION_CHARS_MAX = 8, 500
Question = Annotated[str, Meta(min_length=1, max_length=QUESTION_CHARS_MAX)]


class SentencePairsSpec(Section, frozen=True, kw_only=True):
    """`--pairs` writes this section. The pairs are never trained, and anyone who can join the run can read them."""

    hash: Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")]
    """Hash of the pairs."""
    size_bytes: Annotated[int, Meta(ge=1, le=RUN_PAIRS_BYTES_MAX)]
    """Their size, in bytes."""
    count: Annotated[int, Meta(ge=1, le=RUN_PAIRS_MAX)]
    """Their number."""
    seen: Annotated[int, Meta(ge=0, le=RUN_PAIRS_MAX)] = 0
    """The number of pairs whose right sentence was found in the founder's training data."""


class _TextSpec(Section, frozen=True, kw_only=True, tag_field="source"):
    held_out_bytes: Annotated[int, Meta(ge=4096, le=HELD_OUT_BYTES_MAX)] = 256 << 10
    """The most held-out text that one evaluation reads, in bytes."""
    measure_forgetting: Literal[True] | UnsetType = UNSET
    """The verdict also shows the loss on a small built-in sample of general English text, which is never trained
    on. It needs a pretrained model.
    """
    replay: Annotated[float, Meta(gt=0, le=REPLAY_MAX)] | UnsetType = UNSET
    """This share of the trained tokens rehearses what the untrained model writes: chats, or plain text if it cannot
    chat. They come on top of each step's data. It needs adapters, and neither privacy nor one-byte mode.
    """
    questions: Annotated[tuple[Question, ...], Meta(min_length=1, max_length=QUESTIONS_MAX)] | UnsetType = (
        UNSET
    )
    """The result shows the model's answers to these questions, before and after the run. They are never trained."""
    measure_earlier: RunId | UnsetType = UNSET
    """The id of an earlier run on plain text. The result also shows the loss on general text and, on the members of
    that run, on its held-out text.
    """
    pairs: SentencePairsSpec | UnsetType = UNSET
    """Right and wrong sentences, on which the result reports the accuracy of a Hugging Face model."""


class StdlibDataSpec(_TextSpec, frozen=True, kw_only=True, tag="stdlib"):
    """The source code of the Python standard library, which every node already has. Meant for demos and tests."""


class _OwnDataSpec(_TextSpec, frozen=True, kw_only=True):
    reader: Literal[2] = 2
    """It has only this value, which is part of the run id."""
    held_out_share: Annotated[float, Meta(ge=0, le=HELD_OUT_SHARE_MAX)] | UnsetType = UNSET
    """The share of a member's data that is held out unless it has validation files; 0.1 if omitted.
    `held_out_bytes` limits it. With 0, everything is trained on.
    """
    shared: SharedDataSpec | UnsetType = UNSET
    """Without this section, each member passes its own `--data`, which never leaves its machine."""
    mixed: (
        Annotated[tuple[MixedSourceSpec, ...], Meta(min_length=1, max_length=SOURCES_MAX - 1)] | UnsetType
    ) = UNSET
    """The sources that `--mix` adds to `data.shared`. They may not set `epochs`."""


class TextDataSpec(_OwnDataSpec, frozen=True, kw_only=True, tag="text"):
    """Plain text files."""


class JsonlDataSpec(_OwnDataSpec, frozen=True, kw_only=True, tag="jsonl"):
    """Records in .jsonl, .json, .csv, .tsv, .parquet or .arrow files, optionally compressed: texts, conversations,
    or questions with answers.
    """


class NpzDataSpec(Section, frozen=True, kw_only=True, tag_field="source", tag="npz"):
    """Labelled examples in an .npz file, for `model.kind = "mlp"`. Each node passes its own with `--data`."""

    held_out_examples: Annotated[int, Meta(ge=1, le=1 << 20)] = 10_000
    """The most held-out examples that one evaluation reads."""


type DataSpec = StdlibDataSpec | TextDataSpec | JsonlDataSpec | NpzDataSpec


type LearningRate = Annotated[float, Meta(gt=0, le=1)]
type Steps = Annotated[int, Meta(ge=0, le=1_000_000)]
type Decay = Annotated[float, Meta(ge=0, le=1)]
type ClipNorm = Annotated[float, Meta(gt=0, le=1000)]
type Fraction = Annotated[float, Meta(ge=0, le=1)]
type DecayShare = Annotated[float, Meta(gt=0, le=1)]
type Momentum = Annotated[float, Meta(ge=0, lt=1)]


class AdamWSpec(Section, frozen=True, kw_only=True, tag_field="kind", tag="adamw"):
    """AdamW with linear warm-up, a decaying rate and gradient clipping."""

    learning_rate: LearningRate = 2e-3
    """Peak learning rate. Lower it if the loss spikes or diverges."""
    warmup_steps: Steps = 20
    """Steps over which the learning rate rises linearly to its peak."""
    weight_decay: Decay = 0.1
    """Decoupled weight decay of the matrices and embeddings."""
    beta1: Momentum = 0.9
    """Decay rate of the moving average of the gradient."""
    beta2: Momentum = 0.95
    """Decay rate of the moving average of the squared gradient."""
    clip_norm: ClipNorm = 1.0
    """Gradients whose global L2 norm exceeds this value are scaled down to it."""
    min_rate_fraction: Fraction = 0.1
    """Final learning rate, as a fraction of the peak. 1 disables the decay."""
    decay_share: DecayShare | UnsetType = UNSET
    """Hold the peak rate, and let it fall linearly during this last share of the steps after the
    warm-up. If it is not set, the rate follows a cosine.
    """
    scale_with_weights: bool | UnsetType = UNSET
    """For a Hugging Face model: multiply the learning rate by a factor from 1 to 12, and log the result."""


class SgdSpec(Section, frozen=True, kw_only=True, tag_field="kind", tag="sgd"):
    """Stochastic gradient descent with momentum, with the same learning-rate schedule and clipping as AdamW."""

    learning_rate: LearningRate = 0.05
    """Peak learning rate."""
    warmup_steps: Steps = 0
    """Steps over which the learning rate rises linearly to its peak."""
    momentum: Momentum = 0.9
    """Momentum coefficient."""
    weight_decay: Decay = 0.0
    """Decoupled weight decay, as in AdamW. It bypasses the momentum."""
    clip_norm: ClipNorm = 1.0
    """Gradients whose global L2 norm exceeds this value are scaled down to it."""
    min_rate_fraction: Fraction = 0.1
    """Final learning rate of the cosine decay, as a fraction of the peak."""


class MuonSpec(Section, frozen=True, kw_only=True, tag_field="kind", tag="muon"):
    """Muon for weight matrices, and AdamW for embeddings, biases and norms."""

    learning_rate: LearningRate = 0.02
    """Peak learning rate of the weight matrices."""
    adamw_learning_rate: LearningRate = 3e-3
    """Peak learning rate of the embeddings, biases, norms and output head."""
    warmup_steps: Steps = 20
    """Steps over which both learning rates rise linearly to their peaks."""
    momentum: Momentum = 0.95
    """Muon's momentum coefficient."""
    weight_decay: Decay = 0.1
    """Decoupled weight decay of the matrices and embeddings."""
    beta1: Momentum = 0.9
    """AdamW's `beta1`."""
    beta2: Momentum = 0.95
    """AdamW's `beta2`."""
    clip_norm: ClipNorm = 1.0
    """Gradients whose global L2 norm exceeds this value are scaled down to it."""
    min_rate_fraction: Fraction = 0.1
    """Final learning rate, as a fraction of the peak. 1 disables the decay."""
    decay_share: DecayShare | UnsetType = UNSET
    """Hold the peak rate, and let it fall linearly during this last share of the steps after the
    warm-up. If it is not set, the rate follows a cosine.
    """


class WhitenedSpec(Section, frozen=True, kw_only=True, tag_field="kind", tag="whitened"):
    """Whitened gradients for LoRA adapters, and AdamW for any trained embeddings. At rank 16, its state is 2.5 times
    AdamW's.
    """

    learning_rate: LearningRate = 2e-4
    """Peak learning rate of the B matrices and of `model.lora.train_tokens`."""
    a_rate_ratio: Annotated[float, Meta(gt=0, le=1000)] = 20.0
    """The peak learning rate of the A matrices, as a multiple of `learning_rate`."""
    warmup_steps: Steps = 10
    """Steps over which the learning rates rise linearly to their peaks."""
    momentum: Momentum = 0.3
    """Decay rate of the moving average of the whitened gradient."""
    weight_decay: Decay = 0.0
    """Decoupled weight decay. Each matrix decays in proportion to its own learning rate."""
    beta1: Momentum = 0.6
    """AdamW's `beta1`."""
    beta2: Momentum = 0.999
    """AdamW's `beta2`."""
    clip_norm: ClipNorm = 1.0
    """As for AdamW. It does not affect the adapters."""
    min_rate_fraction: Fraction = 0.03
    """Final learning rate of the linear decay, as a fraction of the peak."""
    scale_with_weights: bool = True
    """Adapt the learning rates to the base model, the batch size and the length of the run, and log the result."""


type OptimizerSpec = AdamWSpec | SgdSpec | MuonSpec | WhitenedSpec


def decay_share_of(optimizer: OptimizerSpec) -> float | None:
    return (optimizer.decay_share or None) if isinstance(optimizer, AdamWSpec | MuonSpec) else None


def with_learning_rate(optimizer: OptimizerSpec, learning_rate: float) -> OptimizerSpec:
    """Return ``optimizer`` with a new learning rate. Muon's AdamW rate is scaled in proportion."""
    changed = replace(optimizer, learning_rate=learning_rate)
    if isinstance(changed, MuonSpec):
        other = changed.adamw_learning_rate * learning_rate / optimizer.learning_rate
        return replace(changed, adamw_learning_rate=min(1.0, other))
    return changed


RunId = Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")]
CONTINUED_RUNS_MAX = 16


class TrainSpec(Section, frozen=True):
    """The length of the run, the batch size and the precision."""

    steps: Annotated[int, Meta(ge=1, le=100_000_000)] = 600
    """The length of the run and of the learning-rate decay, in one member's inner (local) steps. An adaptive run
    normally ends once half of the members have taken them.
    """
    batch: Annotated[int, Meta(ge=1, le=65536)] = 8
    """Sequences, or labelled examples, per batch on each node."""
    precision: Literal["auto", "fp32"] = "auto"
    """`auto` uses bf16 autocast on GPUs that support it, and for adapters also on CPUs that do. Older NVIDIA and
    AMD GPUs use fp16 with loss scaling. `fp32` turns autocast off; try it if training is numerically unstable.
    """
    accumulate: Annotated[int, Meta(ge=1, le=4096)] | UnsetType = UNSET
    """Gradient accumulation: the number of batches per optimizer step, 1 if omitted."""
    patience: Annotated[int, Meta(ge=1, le=100_000_000)] | UnsetType = UNSET
    """Early stopping, off if omitted. The run ends with a final merge once, on a majority of members, the held-out
    loss has risen and has not improved for this many steps.
    """
    sampling: Literal["disjoint"] | UnsetType = UNSET
    """With `disjoint`, members divide the data that they have in common. Otherwise they sample independently."""
    slowdown_max: Annotated[int, Meta(ge=1, le=SLOWDOWN_MAX)] | UnsetType = UNSET
    """An adaptive run waits for a member with data of its own, unless the rest of the run would take
    more than this many times as long. If omitted, it is 10, or 4 with `merge.newcomers`. With 1, it
    never waits.
    """
    continues: Annotated[tuple[RunId, ...], Meta(min_length=1, max_length=CONTINUED_RUNS_MAX)] | UnsetType = (
        UNSET
    )
    """The ids of the runs whose data order and reading positions this run takes over, oldest first.
    `gossamer train continue` fills it in.
    """

    def reading_key(self, run: bytes) -> bytes:
        """Return the id that determines the order of the data in ``run``."""
        return bytes.fromhex(self.continues[0]) if self.continues else run


class ExchangeSpec(Section, frozen=True):
    """Gossip exchanges, in which a member pulls weights from a few peers between merges and mixes them into
    its own. `[schedule]` decides whether they happen. `every_steps` and `fragments` also apply to merges.
    """

    every_steps: Annotated[int, Meta(ge=1, le=1_000_000)] = 5
    """Inner steps between exchanges, or between merges under the `every` and `early-dense` presets (H in DiLoCo).
    Under `adaptive`, it is the shortest interval between merges, and the default grows with
    `train.steps`.
    """
    fragments: Annotated[int, Meta(ge=1, le=128)] = 1
    """Number of groups of whole layers that the model is split into. An exchange, or a streaming merge, transfers
    one fragment. At most the number of layers, and 1 for Hugging Face models.
    """
    partners: PartnerChoice = "random"
    """How a member chooses whom to pull from. `random` picks uniformly. `fast` draws two members and picks
    the one whose earlier transfers were faster.
    """
    rule: MixingRuleName = "variance_corrected"
    """How pulled weights are mixed. `mean` averages them. `variance_corrected` also rescales each tensor to undo
    the variance lost by averaging, which helps with `init = "per-peer"`.
    """
    wire: Wire = "fp32"
    """Encoding of exchanged weights: `fp32` (4 bytes per value), `bf16` (2) or `int8` (about 1)."""


class PhaseSpec(Section, frozen=True):
    """One phase of a custom schedule."""

    until: Annotated[float, Meta(gt=0, le=1)]
    """End of the phase, as a fraction of `train.steps`. Values must increase, and the last must be 1.0."""
    probability: Fraction = 1.0
    """Probability that an exchange happens each time one is due."""
    peers: Annotated[int, Meta(ge=1, le=64)] = 1
    """Number of members to pull from in each exchange."""
    merges: Annotated[int, Meta(ge=0, le=PHASE_MERGES_MAX)] = 0
    """Number of merges in this phase. They are evenly spaced, with the last at the end of the phase."""


SchedulePreset = Literal[
    "constant", "early-dense", "late-heavy", "window", "final-only", "every", "adaptive", "custom"
]


class ScheduleSpec(Section, frozen=True):
    """When members exchange weights with a few peers, and when all members merge."""

    preset: SchedulePreset = "constant"
    """A predefined schedule. H is `exchange.every_steps`.

    * `adaptive`: merge as often as the members' connections and data budgets allow, but at most every H steps,
      with no exchanges.
    * `every`: merge every H steps, with no exchanges.
    * `constant`: exchange every H steps, and merge once at the end.
    * `early-dense`: merge every H steps in the first half of the run and every 5 H steps after that, with no
      exchanges.
    * `late-heavy`: make 20% of the exchanges until the last tenth of the run and all of them from then on,
      and merge once at the end.
    * `window`: like `late-heavy`, but with the dense tenth in the middle of the run.
    * `final-only`: send nothing until a single merge at the end.
    * `custom`: follow `phases`.
    """
    phases: Annotated[tuple[PhaseSpec, ...], Meta(max_length=16)] = ()
    """The phases of a custom schedule, in order. Required with `preset = "custom"` and not allowed otherwise."""
    traffic_bytes_max: Annotated[int, Meta(ge=TRAFFIC_BYTES_MIN, le=TRAFFIC_BYTES_MAX)] | UnsetType = UNSET
    """The run's traffic budget: the bytes that a member may send and receive together in any 30 days, including its
    first download. Merges become less frequent to stay within it. `--traffic` sets it.
    It needs `preset = "adaptive"`.
    """

    def __post_init__(self) -> None:
        if self.traffic_bytes_max and self.preset != "adaptive":
            raise ValueError('traffic_bytes_max needs preset = "adaptive": remove it')
        if bool(self.phases) != (self.preset == "custom"):
            raise ValueError('phases and preset = "custom" require each other: set both or neither')
        ends = [phase.until for phase in self.phases]
        if ends != sorted(set(ends)) or (ends and ends[-1] != 1.0):
            raise ValueError("phases must be in ascending order, and the last must have until = 1.0")


class MergeSpec(Section, frozen=True):
    """Merges, in which all members average their weights and a quorum commits the result."""

    replicas: Annotated[int, Meta(ge=1, le=16)] = 1
    """Number of members that sum each partition. More than one guards against wrong sums, but adds traffic."""
    wait_s_max: Annotated[float, Meta(ge=1, le=86400)] = 60.0
    """The longest that a merge waits for stragglers after the first member is ready, in seconds."""
    period_s: Annotated[float, Meta(ge=1, le=604_800)] = 300.0
    """Liveness period, in seconds. A member that has been silent for three periods no longer counts towards the
    quorum. Raise it on unreliable networks.
    """
    newcomers: Literal["light", "earned"] | UnsetType = UNSET
    """How new members count; set it for runs that strangers can join. With `earned`, a new member gains its weight
    and its vote through accepted contributions. With `light`, it gets one eighth of the normal weight in its first
    merge. `earned` needs `robust`.
    """
    robust: bool | UnsetType = UNSET
    """Protect merges from faulty members: leave out or clip outlying pseudo-gradients, sign every sum, and let
    members vote to reject a merge, to block a member and to roll back.
    """


class PlainOuterSpec(Section, frozen=True, kw_only=True, tag_field="kind", tag="none"):
    """No outer optimizer: a merge is the exact weighted average of the members' weights, sent uncompressed."""


class NesterovSpec(Section, frozen=True, kw_only=True, tag_field="kind", tag="nesterov"):
    """DiLoCo. A merge averages the members' pseudo-gradients and applies the result with Nesterov momentum.
    With `init = "per-peer"`, the first merge averages full weights.
    """

    rate: Annotated[float, Meta(gt=0, le=2)] = 0.7
    """Outer learning rate. Must be below (2 + 2 x `momentum`) / (1 + 2 x `momentum`), where training diverges."""
    momentum: Annotated[float, Meta(ge=0, lt=1)] = 0.9
    """Outer Nesterov momentum, or its upper limit with `variance_correction = "momentum"`."""
    warmup: Annotated[float, Meta(ge=0, le=1)] = 0.0
    """Fraction of the run's merges over which `rate` and `momentum` ramp linearly from plain averaging (1 and 0) to
    their set values.
    """
    wire: UpdateWire = "e3m0"
    """The codec for pseudo-gradients (docs/ALGORITHMS.md)."""
    streaming: bool = False
    """Each merge except the first and last covers one fragment. Requires `exchange.fragments` of 2 or more."""
    shards: Annotated[int, Meta(ge=2, le=16)] | UnsetType = UNSET
    """Divide the model into this many shards, and merge one at a time, so that each merge arrives
    sooner. Unlike `streaming`, it works with any model.
    """
    variance_correction: bool | Literal["momentum"] | UnsetType = UNSET
    """Restore the length that a step loses in averaging. `true` rescales each tensor, which suits fine-tuning and
    `wire = "sign"`, but can otherwise overshoot. `"momentum"` adapts the outer momentum instead.
    """
    scale_with_swarm: bool | UnsetType = UNSET
    """Adapt the inner learning rate and both momenta to the number of contributors and the merge interval. Set
    `[optimizer]` as for a single machine.
    """

    def __post_init__(self) -> None:
        if self.shards and self.streaming:
            raise ValueError("outer.shards replaces outer.streaming: remove one of them")
        if self.rate > (most := nesterov_rate_max(self.momentum)):
            raise ValueError(
                f"outer.rate ({self.rate:g}) would make training diverge with outer.momentum = {self.momentum:g}: "
                f"set it to {most:.2f} or less"
            )


class PairsSpec(Section, frozen=True, kw_only=True, tag_field="kind", tag="pairs"):
    """Experimental: NoLoCo (docs/RESEARCH.md). Each exchange pairs two members, which both step
    towards their average. Merges average weights without an outer optimizer. Not recommended.
    """

    rate: Annotated[float, Meta(gt=0, le=2)] = 0.7
    """Outer learning rate (both beta and gamma in the paper). Must be below 2 x (1 - `momentum`^2), where
    members drift apart.
    """
    momentum: Annotated[float, Meta(ge=0, lt=1)] = 0.5
    """Outer momentum (alpha in the paper)."""

    def __post_init__(self) -> None:
        if self.rate > (most := pair_rate_max(self.momentum)):
            raise ValueError(
                f"outer.rate ({self.rate:g}) would make members drift apart with outer.momentum = {self.momentum:g}: "
                f"set it to {most:.2f} or less"
            )


type OuterSpec = PlainOuterSpec | NesterovSpec | PairsSpec


class OneByteSpec(Section, frozen=True):
    """One-byte mode, for very slow or intermittent links. With `[model.lora]`, it trains small adapters. Without,
    it trains the weights themselves with two forward passes per probe, which is far slower. Only then do `trained`,
    `halvings`, `clip`, `table` and `pool` apply.
    """

    base: Annotated[str, Meta(pattern=r"^([0-9a-f]{64})?\Z")] = ""
    """Hash of the adapters' subspace or else of the base weights. It is filled in when the run starts. If it stays
    empty, all members start from the same random weights.
    """
    trained: Annotated[
        tuple[Annotated[str, Meta(min_length=1, max_length=256)], ...], Meta(max_length=64)
    ] = ("*",)
    """Glob patterns for the names of the parameters to train, such as `*.bias`. All others stay frozen."""
    step_size: LearningRate = 1e-4
    """Learning rate. Lower it if the loss rises. With adapters, it is the peak length of a step in calibrated units,
    which suits any model. Without, each probe moves every trained parameter by this value times the measured slope.
    """
    halvings: Annotated[tuple[Annotated[int, Meta(ge=1, le=2**53)], ...], Meta(max_length=32)] = ()
    """Learning-rate decay: the swarm-wide probe counts at which `step_size` is halved, in ascending order."""
    clip: Annotated[float, Meta(ge=1e-6, le=1e6)] = 10.0
    """The largest slope that a byte can encode, in loss per unit step along a direction."""
    epsilon: Annotated[float, Meta(ge=1e-6, le=1.0)] = 1e-3
    """Perturbation size: the two forward passes of a probe shift each trained parameter, or with adapters all
    together, by plus and minus this value.
    """
    probes: Annotated[int, Meta(ge=1, le=1024)] = 1
    """Probes per step, at most `batch_records`. With adapters, members send fewer if the links are too slow. Without,
    each costs two forward passes on the same minibatch.
    """
    table: Literal["log", "sign"] = "log"
    """How a byte encodes the slope. `log` keeps its sign and its magnitude on a logarithmic scale. `sign`
    keeps only whether the loss rose or fell.
    """
    pool: Annotated[int, Meta(ge=0, le=1 << 20)] = 0
    """Size of a fixed pool of directions that all probes share, or 0 to give each probe its own. It
    bounds the cost of applying probes.
    """
    batch_records: Annotated[int, Meta(ge=1, le=4096)] = 64
    """The most probes that are signed and sent in one batch."""
    batch_s_max: Annotated[float, Meta(ge=0.1, le=3600)] = 10.0
    """The longest that a probe waits for its batch to fill before it is sent, in seconds."""
    snapshot_records: Annotated[int, Meta(ge=0, le=1 << 40)] = 65_536
    """Probes between snapshots of the weights, or 0 for no snapshots. New members start from the latest one."""
    snapshot_votes: Annotated[int, Meta(ge=1, le=1024)] = 2
    """Number of members that must compute the same snapshot before any node trusts it. Raise it in swarms
    that strangers can join.
    """
    log_allowance: Annotated[int, Meta(ge=4096, le=1 << 30)] = 65_536
    """Probes that each member's log may always hold, before `log_share_percent` applies."""
    log_share_percent: Annotated[int, Meta(ge=1, le=100)] = 100
    """Probes that a log may hold beyond `log_allowance`, as a percentage of all applied probes. 100 is no limit."""
    log_reach: Annotated[int, Meta(ge=4096, le=1 << 30)] = 65_536
    """How far a batch's clock (the number of probes its author had applied) may run ahead of the probes that count
    so far.
    """
    log_opening_cost: Annotated[int, Meta(ge=0, le=1 << 30)] = 16_384
    """The probes that the swarm must apply for each new log of a member, so that restarts cannot evade limits."""

    def __post_init__(self) -> None:
        if list(self.halvings) != sorted(set(self.halvings)):
            raise ValueError("one_byte.halvings must be in ascending order, without duplicates")


def nesterov_rate_max(momentum: float) -> float:
    """Return the largest stable Nesterov rate, to two decimals, assuming that all members head for the same point.

    Let x be the distance to that point, which the inner steps cover in full. Without gradient noise, an outer step is
    m <- momentum m + x, x <- x - rate (x + momentum m). Below this rate, both eigenvalues lie inside the unit circle.
    """
    return _below((2 + 2 * momentum) / (1 + 2 * momentum))


def pair_rate_max(momentum: float) -> float:
    """Return the largest rate at which ``pair_step`` makes randomly paired members converge, to two decimals.

    Pairing halves the variance of the members' distance from the overall mean. The second moments of distance
    and momentum shrink for rates below 2 (1 - momentum^2): 0.38 for a momentum of 0.9, and 1.5 for 0.5.
    """
    return _below(2 * (1 - momentum**2))


def _below(limit: float) -> float:
    # Round first, so that floating-point error cannot push a limit such as 1.5 just above itself.
    return max(0, math.ceil(round(100 * limit, 9)) - 1) / 100

"""The run spec: cross-section validation, serialization and the run id.

A spec has two forms. Users write TOML; homes store and peers fetch canonical CBOR, whose hash is the run id.
It holds neither code nor per-node settings (ports, devices, data paths). Bytes from a peer pass the same checks as a
local file, but the caller must compare ``run_id`` to verify that they belong to the expected run.
"""

import math
from functools import cached_property
from pathlib import Path
from typing import Annotated, Any, ClassVar, Final

import msgspec
import tomli_w
from blake3 import blake3
from msgspec import UNSET, Meta, UnsetType

from gossamer.common import cbor
from gossamer.common.errors import Fix, GossamerError, MalformedMessage
from gossamer.common.schema_errors import explain, with_default_kinds
from gossamer.common.user_text import UnreadableText, decode_text, parse_toml
from gossamer.training.spec.card import CardSpec
from gossamer.training.spec.earlier import EarlierSpec
from gossamer.training.spec.follows import FollowsSpec, PlanSpec
from gossamer.training.spec.models import (
    ONE_BYTE_RANK_MAX,
    CustomSpec,
    GptSpec,
    HuggingFaceSpec,
    LoraSpec,
    MlpSpec,
    ModelSpec,
    Section,
)
from gossamer.training.spec.privacy import PRIVATE_STEPS_MAX, PrivacySpec
from gossamer.training.spec.recommended import Table, defaults_for, with_defaults
from gossamer.training.spec.sections import (
    STEWARDS_MAX,
    AdamWSpec,
    DataSpec,
    ExchangeSpec,
    Init,
    JsonlDataSpec,
    MergeSpec,
    NesterovSpec,
    NpzDataSpec,
    OneByteSpec,
    OptimizerSpec,
    OuterSpec,
    Outliers,
    PairsSpec,
    PlainOuterSpec,
    ScheduleSpec,
    SentencePairsSpec,
    StdlibDataSpec,
    StewardId,
    TextDataSpec,
    TrainSpec,
    WhitenedSpec,
)
from gossamer.training.spec.shared_data import (
    EARLIER_TEXT,
    EXTRA_READING_POWER,
    SHARDED_READING_POWER,
    MixedSourceSpec,
    SharedDataSpec,
    check_mixture,
    first_share,
)
from gossamer.training.spec.step_plan import StepPlan
from gossamer.training.spec.withdrawals import WITHDRAWALS_MAX, WithdrawalSpec

FORMAT = 4
"""Version of the canonical form. It is part of the run id, and other versions are rejected."""

RECIPE: Final = 6
"""The number of the rules on which the members of a run must agree. CONTRIBUTING.md says when to raise it."""

SPEC_BYTES_MAX = 64 << 10
"""Size limit of a spec, both as TOML and as canonical bytes."""

FILE_BYTES_MAX = 4 * SPEC_BYTES_MAX + 4
"""Size limit of a spec file, allowing for any text encoding."""

NAME_PATTERN = "[a-z0-9][a-z0-9._-]{0,47}"

TOKENS_PER_STEP_MAX = 1 << 22

OPEN_ENDED = TrainSpec(steps=100_000_000)
"""The ``[train]`` section of a run of users' own programs, which decide for themselves when to stop."""

JOIN_WITH_PROGRAM = "get the program from a member, and pass the invite to gossamer.Swarm in it"

ACTIVATIONS_PER_STEP_MAX = 1 << 26
"""Limit on the elements in one MLP layer's output for one batch: 256 MiB in fp32."""


class SpecError(GossamerError):
    """The run spec is invalid. The message names the file, the key, the problem and the allowed values."""


class RunSpec(Section, frozen=True, dict=True):
    """Everything that the members of a run must agree on. The hash of the spec identifies the run, so
    changing any value starts a different run, and nodes with different specs never train together.
    """

    name: Annotated[str, Meta(pattern=rf"^{NAME_PATTERN}\Z")]
    """The name of the run."""
    recipe: Annotated[int, Meta(ge=1)] = RECIPE
    """The number of the rules by which members read their data and merge. A new run always gets the latest."""
    seed: Annotated[int, Meta(ge=0, le=2**53)] = 0
    """Random seed for the initial weights and the order of batches."""
    init: Init = "per-peer"
    """How weights are initialized. With `shared`, all nodes start from the same weights; with `per-peer`, each node
    draws its own. Hugging Face models, `start` and one-byte mode require `shared`.
    """
    outliers: Outliers = "leave-out"
    """With `leave-out`, weights whose size or direction differs sharply from the other members' are excluded from
    averages. Use `keep` if you trust all members and their data differs widely.
    """
    stewards: Annotated[tuple[StewardId, ...], Meta(min_length=1, max_length=STEWARDS_MAX)] | UnsetType = (
        UNSET
    )
    """The peer ids of those who alone may end the run, roll it back or block a member. `--public` names the
    founder. Without this key, the members vote. It needs `merge.newcomers = "earned"` and the adaptive schedule.
    """
    founder: StewardId | UnsetType = UNSET
    """In a run without stewards, the peer id of the member that may change the plan and post a notice. `gossamer train
    new` names the key of its home.
    """
    model: ModelSpec = GptSpec()
    """The model to train."""
    data: DataSpec = StdlibDataSpec()
    """The type of training data, and whether the run shares it."""
    optimizer: OptimizerSpec = AdamWSpec()
    """The inner optimizer, which takes each node's local steps."""
    train: TrainSpec = TrainSpec()
    """The length of the run, the batch size and the precision."""
    schedule: ScheduleSpec = ScheduleSpec()
    """When members exchange weights with peers and when they all merge."""
    exchange: ExchangeSpec = ExchangeSpec()
    """The interval between exchanges or merges, and how exchanged weights are mixed."""
    merge: MergeSpec = MergeSpec()
    """Redundancy, timeouts and weighting of merges."""
    outer: OuterSpec = PlainOuterSpec()
    """The outer optimizer, which turns the members' average into new global weights."""
    start: Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")] | UnsetType = UNSET
    """Hash of the weights that all members start from. `--base` and `train continue` fill it in."""
    privacy: PrivacySpec | UnsetType = UNSET
    """Add this section to train with differential privacy, as `--epsilon` does."""
    one_byte: OneByteSpec | UnsetType = UNSET
    """Add this section to train in one-byte mode. It replaces `optimizer`, `schedule`, `exchange`, `merge`
    and `outer`, which must then be omitted.
    """
    earlier: EarlierSpec | UnsetType = UNSET
    """Only a run that continues another, or starts from an export, has this section."""
    follows: FollowsSpec | UnsetType = UNSET
    """Only a run whose plan was changed with version 0.8 or 0.9 has this section."""
    plan: PlanSpec | UnsetType = UNSET
    """Only a later plan of a run has this section."""
    withdrawals: Annotated[tuple[WithdrawalSpec, ...], Meta(max_length=WITHDRAWALS_MAX)] | UnsetType = UNSET
    """All withdrawals of text, oldest first. Every later plan and every run that continues this one keeps them."""
    card: CardSpec | UnsetType = UNSET
    """`--language`, `--data-source` and `--data-license` write this section."""

    is_closed: ClassVar[bool] = False
    """True for a stored run of an earlier recipe, which can only be read (``node.migrate``)."""

    def __post_init__(self) -> None:
        if isinstance(self.model, MlpSpec) != isinstance(self.data, NpzDataSpec):
            raise ValueError("model.kind = mlp and data.source = npz require each other: set both or neither")
        if self.is_custom:
            self._check_custom()
        elif isinstance(self.one_byte, OneByteSpec):
            self._check_one_byte(self.one_byte)
        elif self.init != "shared" and (isinstance(self.model, HuggingFaceSpec) or self.start is not UNSET):
            raise ValueError(
                'this run starts from existing weights: set init = "shared" at the top of the file'
            )
        self._check_optimizer()
        if self.is_from_scratch and self.one_byte:
            raise ValueError("one-byte mode does not support model.from_scratch: remove one of them")
        if self.exchange.fragments > self.model.layers:
            raise ValueError(
                f"exchange.fragments ({self.exchange.fragments}) must not exceed the layers of the model "
                f"({self.model.layers}): fragments are groups of whole layers"
            )
        if isinstance(self.outer, NesterovSpec) and self.outer.streaming and self.exchange.fragments == 1:
            raise ValueError(
                "outer.streaming merges one fragment at a time and needs at least two fragments: "
                f"set exchange.fragments from 2 to {self.model.layers}"
            )
        if isinstance(self.outer, PairsSpec):
            self._check_pairs()
        if self.merge.newcomers == "earned" and self.merge.robust is not True:
            raise ValueError("merge.newcomers = earned needs merge.robust: set it to true")
        self._check_data()
        self._check_stewards()
        if self.privacy:
            self._check_privacy()
        if self.train.patience is not UNSET and self.schedule.phases and not self.schedule.phases[-1].merges:
            raise ValueError(
                "train.patience ends the run with its final merge: set merges in the last phase, or remove it"
            )
        match self.model:
            case GptSpec(context=context) | HuggingFaceSpec(context=context) if (
                self.train.batch * context > TOKENS_PER_STEP_MAX
            ):
                raise ValueError(
                    f"train.batch times model.context must not exceed {TOKENS_PER_STEP_MAX:,} tokens"
                )
            case MlpSpec(widths=widths) if self.train.batch * max(widths) > ACTIVATIONS_PER_STEP_MAX:
                raise ValueError(
                    f"train.batch times the widest layer must not exceed {ACTIVATIONS_PER_STEP_MAX:,} activations"
                )

    @cached_property
    def stored_bytes(self) -> bytes:
        return cbor.encode(_Versioned(format=FORMAT, spec=msgspec.to_builtins(self)))

    @property
    def first_step(self) -> int:
        """The step at which this plan begins."""
        return min(self.plan.step, self.train.steps - 1) if self.plan else 0

    @property
    def is_undoing(self) -> bool:
        """True if the last change of plan is an undo."""
        return bool(self.plan and self.plan.changes and self.plan.changes[-1].undoes)

    @property
    def share_left(self) -> float:
        return self.follows.share_left if self.follows else 1.0

    @property
    def large_partitions_max(self) -> int:
        """The most members that sum a large model in parallel."""
        return 16

    @property
    def even_merge_points(self) -> int:
        """The number of merge points of the presets ``every`` and ``adaptive``."""
        return max(1, round(self.train.steps / self.exchange.every_steps))

    @property
    def distrusts_branches(self) -> bool:
        """True among strangers: a branch has passed none of the defenses, and its tokens are only a claim."""
        return bool(self.merge.newcomers)

    @property
    def counts_steps_equally(self) -> bool:
        """False where only the averaging weights limit a member's influence, or no correction sets the length."""
        is_corrected = isinstance(self.outer, NesterovSpec) and bool(self.outer.variance_correction)
        is_judged = self.merge.robust is True and self.merge.newcomers != "light"
        return is_corrected and is_judged

    @property
    def model_shards(self) -> int:
        """The value of ``outer.shards``, or 1."""
        return (self.outer.shards or 1) if isinstance(self.outer, NesterovSpec) else 1

    @property
    def sends_signs(self) -> bool:
        return isinstance(self.outer, NesterovSpec) and self.outer.wire == "sign"

    @property
    def has_deadlines(self) -> bool:
        return self.coordinates_probes or self.schedule.preset == "adaptive"

    @property
    def coordinates_probes(self) -> bool:
        """True for a one-byte run whose members can share data and agree on its end."""
        return bool(self.one_byte and self.lora)

    @property
    def adapts_momentum(self) -> bool:
        """True if the outer momentum follows from how much the members' pseudo-gradients differ."""
        return isinstance(self.outer, NesterovSpec) and self.outer.variance_correction == "momentum"

    @property
    def is_custom(self) -> bool:
        """True if the members' own programs train the model, through ``gossamer.Swarm``."""
        return isinstance(self.model, CustomSpec)

    @property
    def lora(self) -> LoraSpec | None:
        return (self.model.lora or None) if isinstance(self.model, HuggingFaceSpec) else None

    @property
    def step_tokens(self) -> int:
        """The tokens in one member's step. Only for language models."""
        assert isinstance(self.model, GptSpec | HuggingFaceSpec)
        return StepPlan.of(self.train).sequences * self.model.context

    @property
    def stores_momentum(self) -> bool:
        """False if a merged state holds only the weights, because no outer optimizer would use its momentum."""
        if self.one_byte or not isinstance(self.outer, NesterovSpec):
            return False
        return self.outer.momentum > 0

    @property
    def is_from_scratch(self) -> bool:
        """True if a Hugging Face model starts from random weights."""
        return isinstance(self.model, HuggingFaceSpec) and self.model.from_scratch is True

    @property
    def starts_after_base(self) -> bool:
        """True if the initial weights are the result of an earlier run or plan, with the model's own as their base."""
        is_first = self.lora and self.lora.from_adapter and not self.earlier
        return bool(self.follows) or (
            isinstance(self.model, HuggingFaceSpec) and bool(self.start) and not is_first
        )

    @property
    def measures_start(self) -> bool:
        """True if a result compares with the initial weights as well as with the base. A change is no new start."""
        return self.starts_after_base and not self.follows

    @property
    def earlier_sources(self) -> list[int]:
        """The places in ``mixed_sources`` of the text that earlier runs have taught."""
        return [at for at, source in enumerate(self.mixed_sources) if source.label == EARLIER_TEXT]

    @property
    def may_chat(self) -> bool:
        """True if the data may hold conversations, or if ``gossamer chat`` continues texts instead."""
        has_records = isinstance(self.model, HuggingFaceSpec) and isinstance(self.data, JsonlDataSpec)
        return has_records or self.is_from_scratch

    @property
    def needs_random_weights(self) -> bool:
        """True for a run from scratch, until the founder has drawn its weights."""
        return self.is_from_scratch and not self.model.parameters

    @property
    def needs_subspace(self) -> bool:
        """True for one-byte mode with adapters, until the founder has calibrated the run."""
        return bool(self.one_byte and self.lora and not self.one_byte.base)

    @property
    def probes_weights(self) -> bool:
        """True in one-byte mode without adapters, where the base model's own weights are the integer state."""
        return self.one_byte is not UNSET and self.lora is None

    @property
    def mixed_sources(self) -> tuple[MixedSourceSpec, ...]:
        return (self.data.mixed or ()) if isinstance(self.data, TextDataSpec | JsonlDataSpec) else ()

    @property
    def pairs(self) -> SentencePairsSpec | None:
        return None if isinstance(self.data, NpzDataSpec) else self.data.pairs or None

    @property
    def measures_forgetting(self) -> bool:
        return not isinstance(self.data, NpzDataSpec) and self.data.measure_forgetting is True

    @property
    def questions(self) -> tuple[str, ...]:
        return () if isinstance(self.data, NpzDataSpec) else self.data.questions or ()

    @property
    def replay_share(self) -> float:
        return 0.0 if isinstance(self.data, NpzDataSpec) else self.data.replay or 0.0

    @property
    def measured_run(self) -> str | UnsetType:
        """The earlier run whose held-out text the result covers."""
        return UNSET if isinstance(self.data, NpzDataSpec) else self.data.measure_earlier

    @property
    def measures_general_text(self) -> bool:
        return self.measures_forgetting or bool(self.measured_run)

    @property
    def shared_sources(self) -> list[tuple[SharedDataSpec, float]]:
        """All data that the run brings, each source with its share of the tokens."""
        mixed = [(each, each.share) for each in self.mixed_sources]
        return (
            [(self.shared_data, first_share(share for _, share in mixed)), *mixed] if self.shared_data else []
        )

    @property
    def shared_data(self) -> SharedDataSpec | None:
        """The data that all members download, or None if no data travels between them."""
        return (self.data.shared or None) if isinstance(self.data, TextDataSpec | JsonlDataSpec) else None

    def epochs_for(self, machines: float) -> float:
        """Return the limit on the epochs for a swarm that is ``machines`` times as fast as its fastest member."""
        shared = self.shared_data
        if not (shared and shared.epochs and shared.epochs_max):
            return math.inf
        power = SHARDED_READING_POWER if self.model_shards > 1 else EXTRA_READING_POWER
        return min(shared.epochs * math.pow(machines, power), shared.epochs_max)

    @property
    def scales_with_weights(self) -> bool:
        return (
            isinstance(self.optimizer, AdamWSpec | WhitenedSpec) and self.optimizer.scale_with_weights is True
        )

    def _check_data(self) -> None:
        if self.mixed_sources:
            if not (self.shared_data and isinstance(self.model, HuggingFaceSpec)):
                raise ValueError("data.mixed needs data.shared and a Hugging Face model")
            check_mixture(self.shared_data, self.mixed_sources)
        has_shares = self.schedule.preset == "adaptive" and self.train.sampling
        if self.train.slowdown_max and not has_shares:
            raise ValueError("train.slowdown_max needs the adaptive schedule and train.sampling: remove it")
        if self.shared_data and not (has_shares or self.one_byte):
            raise ValueError(
                "data.shared needs the adaptive schedule and train.sampling, which divide the data"
            )
        if self.pairs and (
            self.privacy or self.probes_weights or not isinstance(self.model, HuggingFaceSpec)
        ):
            raise ValueError(
                "data.pairs needs a Hugging Face model, no [privacy] section, and adapters in one-byte mode: remove it"
            )
        if self.replay_share and (self.privacy or self.one_byte or not self.lora):
            raise ValueError("data.replay needs adapters, and no [privacy] or [one_byte] section: remove it")
        is_pretrained = isinstance(self.model, HuggingFaceSpec) and not self.is_from_scratch
        if self.measures_general_text and (self.one_byte or not is_pretrained):
            key = "measure_forgetting" if self.measures_forgetting else "measure_earlier"
            raise ValueError(f"data.{key} needs a pretrained model, and no [one_byte] section: remove it")

    def _check_stewards(self) -> None:
        if not self.stewards:
            return
        if self.founder:
            raise ValueError("a run with stewards has no founder key: remove it")
        if self.merge.newcomers != "earned" or self.schedule.preset != "adaptive" or self.is_custom:
            raise ValueError(
                "stewards need merge.newcomers = earned, the adaptive schedule and the built-in trainer: remove them"
            )
        if len(set(self.stewards)) < len(self.stewards):
            raise ValueError("stewards names a peer twice: remove one")

    def _check_privacy(self) -> None:
        """Refuse whatever would depend on a member's records without noise."""
        if not self.lora or not isinstance(self.data, JsonlDataSpec):
            raise ValueError('[privacy] needs [model.lora] and records: set data.source = "jsonl"')
        unprotected = {
            "[one_byte]": self.one_byte,
            "data.shared": self.shared_data,
            "model.lora.train_rows": self.lora.train_rows,
            "train.patience": self.train.patience,
        }
        for key, value in unprotected.items():
            if value:
                raise ValueError(f"{key} would reveal the members' records despite [privacy]: remove it")
        if self.train.steps > PRIVATE_STEPS_MAX:
            raise ValueError(
                f"[privacy] allows at most {PRIVATE_STEPS_MAX:,} steps: raise train.batch instead"
            )

    def _check_optimizer(self) -> None:
        if isinstance(self.optimizer, WhitenedSpec) and self.lora is None:
            raise ValueError("optimizer.kind = whitened needs [model.lora]: remove the [optimizer] section")
        if self.scales_with_weights and not isinstance(self.model, HuggingFaceSpec):
            raise ValueError("optimizer.scale_with_weights needs a Hugging Face model: remove it")

    def _check_custom(self) -> None:
        required = {
            "init": "per-peer",
            "data": StdlibDataSpec(),
            "optimizer": AdamWSpec(),
            "train": OPEN_ENDED,
            "schedule": ScheduleSpec(preset="adaptive"),
            "start": UNSET,
            "one_byte": UNSET,
        }
        for key, value in required.items():
            if getattr(self, key) != value:
                raise ValueError(f"model.kind = custom does not allow changing {key}")
        if not isinstance(self.outer, NesterovSpec) or self.outer.scale_with_swarm:
            raise ValueError(
                "model.kind = custom needs outer.kind = nesterov, without outer.scale_with_swarm"
            )

    def _check_pairs(self) -> None:
        if self.exchange.fragments != 1:
            raise ValueError(
                f"outer.kind = pairs sends the whole model: set exchange.fragments from {self.exchange.fragments} to 1"
            )
        if self.exchange.rule != "variance_corrected" or any(p.peers != 1 for p in self.schedule.phases):
            raise ValueError(
                "outer.kind = pairs does not support exchange.rule or peers above 1: remove them"
            )

    def _check_one_byte(self, spec: OneByteSpec) -> None:
        check_one_byte_size(self.model)
        if self.init != "shared":
            raise ValueError(
                'one-byte mode needs identical initial weights: set init = "shared" at the top of the file'
            )
        unused = {
            "optimizer": AdamWSpec(),
            "schedule": ScheduleSpec(),
            "exchange": ExchangeSpec(),
            "merge": MergeSpec(),
            "outer": PlainOuterSpec(),
        }
        for section, default in unused.items():
            if getattr(self, section) != default:
                raise ValueError(f"one-byte mode does not use the [{section}] section: remove it")
        if self.outliers != "leave-out":
            raise ValueError("one-byte mode does not use outliers: remove it")
        if self.start is not UNSET and self.lora is None:
            raise ValueError("one-byte mode takes its initial weights from one_byte.base: remove start")
        if self.train.accumulate is not UNSET:
            raise ValueError("one-byte mode has no gradients to accumulate: remove train.accumulate")
        if self.train.patience is not UNSET:
            raise ValueError("one-byte mode does not support early stopping: remove train.patience")
        if self.shared_data and not (self.lora and self.train.sampling):
            raise ValueError("in one-byte mode, data.shared needs adapters and train.sampling")
        if self.train.sampling is not UNSET and self.lora is None:
            raise ValueError("one-byte mode divides data only with adapters: remove train.sampling")
        if self.lora is not None:
            self._check_one_byte_adapters(spec, self.lora)
        elif isinstance(self.model, HuggingFaceSpec) and bool(self.model.files) != bool(spec.base):
            raise ValueError(
                "model.files and one_byte.base must match: remove both and pass the directory with --base"
            )
        if spec.probes > spec.batch_records:
            raise ValueError(
                f"one_byte.probes ({spec.probes}) must not exceed one_byte.batch_records ({spec.batch_records}): "
                "all probes of a step are sent in one batch"
            )

    def _check_one_byte_adapters(self, spec: OneByteSpec, lora: LoraSpec) -> None:
        for key in ("trained", "halvings", "clip", "table", "pool"):
            if getattr(spec, key) != getattr(OneByteSpec(), key):
                raise ValueError(f"one-byte mode with adapters does not use one_byte.{key}: remove it")
        for key in ("freeze_a", "train_tokens", "train_rows", "from_adapter"):
            if getattr(lora, key):
                raise ValueError(f"one-byte mode does not support model.lora.{key}: remove it")
        if lora.rank > ONE_BYTE_RANK_MAX:
            raise ValueError(
                f"one-byte mode trains rank x rank values per layer: set model.lora.rank to {ONE_BYTE_RANK_MAX} or less"
            )
        if spec.base and isinstance(self.model, HuggingFaceSpec) and not self.model.files:
            raise ValueError("one_byte.base is filled in when the run starts: remove it")


PAIR_BYTES_MAX = 1 << 30
"""Limit on one exchange of ``outer.kind = pairs``, whose vectors are all held in memory."""

ONE_BYTE_PARAMETERS_MAX = 1 << 28


def check_one_byte_size(model: ModelSpec) -> None:
    """Raise ValueError if all weights of ``model`` are trained, and they are too many for one snapshot."""
    has_adapters = isinstance(model, HuggingFaceSpec) and model.lora is not UNSET
    if not has_adapters and model.parameters > ONE_BYTE_PARAMETERS_MAX:
        raise ValueError(
            f"the model has {model.parameters:,} parameters; the limit in one-byte mode is {ONE_BYTE_PARAMETERS_MAX:,}"
        )


_WIRE_BYTES = {"fp32": 4, "bf16": 2, "int8": 1}
"""Bytes per value, ignoring int8's block scales."""


class _Versioned(Section, frozen=True):
    format: int
    spec: dict[str, Any]


class TooOld(SpecError):
    """A later version of Gossamer has written the spec."""


class ClosedRun(GossamerError):
    """The run has an earlier recipe, so it can be read but not trained."""


def load_run_spec(path: Path) -> RunSpec:
    return spec_in_file(read_spec_fields(path), path)


def read_spec_fields(path: Path) -> Table:
    """Return the keys of a spec file, which are not checked yet. Raises SpecError."""
    try:
        with path.open("rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise SpecError(
            f"cannot read the run spec {path}: {error.strerror}",
            why="a run is described by one TOML file",
            fix="pass an existing file, or create one: gossamer train new run.toml",
        ) from error
    if len(data) > FILE_BYTES_MAX:
        raise _too_long(str(path))
    try:
        toml = decode_text(data)
    except UnreadableText as error:
        raise _unusable(str(path), str(error), error.fix(path)) from error
    return _parse_fields(toml, str(path))


def spec_in_file(fields: Table, path: Path) -> RunSpec:
    spec = spec_from_fields(fields, origin=str(path))
    if spec.is_custom:
        raise needs_program(spec, "cannot be used from a spec file", fix=JOIN_WITH_PROGRAM)
    return spec


def check_custom(spec: RunSpec) -> CustomSpec:
    """Return the model of a run that users' programs train. Raises SpecError for any other run."""
    if not isinstance(spec.model, CustomSpec):
        raise SpecError(
            f"the run {spec.name} is not trained by its members' own programs",
            why="its spec names the model, which gossamer's built-in trainer trains",
            fix="join it from a terminal: gossamer join 'INVITE'",
        )
    return spec.model


def needs_program(spec: RunSpec, what: str, *, fix: Fix = "") -> SpecError:
    """Return the error for something that only the program of a custom run can do. ``what`` follows the run's name."""
    return SpecError(
        f"the run {spec.name} {what}",
        why="each member trains it with its own PyTorch program, and no code travels between members",
        fix=fix
        or f"load the weights in your own program; to get them: gossamer export --out {spec.name}.safetensors",
    )


def parse_run_spec(toml: str, *, origin: str = "given as text") -> RunSpec:
    """Parse a spec from TOML text. Raises SpecError, which names ``origin`` as the source."""
    return spec_from_fields(_parse_fields(toml, origin), origin=origin)


def _parse_fields(toml: str, origin: str) -> Table:
    if len(toml.encode()) > SPEC_BYTES_MAX:
        raise _too_long(origin)
    try:
        return parse_toml(toml)
    except UnreadableText as error:
        raise _unusable(origin, str(error), error.fix(Path(origin))) from error


def spec_from_fields(fields: Table, *, origin: str) -> RunSpec:
    """Return the spec with the keys in ``fields``, and the defaults for the others. Raises SpecError."""
    if isinstance(recipe := fields.get("recipe"), int) and recipe > 0:
        if recipe > RECIPE:
            raise _later_recipe(f"the run spec {origin}", recipe)
        fields = fields | {"recipe": RECIPE}
    fields = {key: value for key, value in fields.items() if key != "plan"}  # A file describes a new run.
    fields = with_default_kinds(with_defaults(fields, defaults_for(fields)), RunSpec)
    try:
        return msgspec.convert(fields, RunSpec)
    except msgspec.ValidationError as error:
        problem = explain(error, fields, RunSpec)
        raise SpecError(
            f"cannot use the run spec {origin}: {problem.what}", why=problem.why, fix=problem.fix
        ) from error


def check_startable(spec: RunSpec) -> None:
    """Raise SpecError if the spec does not identify its model, or the model is too large to exchange."""
    if isinstance(spec.model, HuggingFaceSpec) and not spec.model.files:
        raise SpecError(
            f"the run spec {spec.name} does not specify which Hugging Face model it starts from",
            why="the model is identified by hashes, which are computed from its directory when the run starts",
            fix="pass the directory: gossamer run --run SPEC.toml --base DIRECTORY",
        )
    # A NoLoCo exchange sends all trained weights in one blob.
    tuned = isinstance(spec.model, HuggingFaceSpec) and spec.model.lora is not UNSET
    if not isinstance(spec.outer, PairsSpec) or tuned:
        return
    size = 2 * _WIRE_BYTES[spec.exchange.wire] * spec.model.parameters
    if size > PAIR_BYTES_MAX:
        raise SpecError(
            f"the model of {spec.name} is too large for outer.kind = pairs: {spec.model.parameters:,} parameters",
            why=f"each exchange would send {size:,} bytes, and the limit is {PAIR_BYTES_MAX:,}",
            fix='set exchange.wire = "bf16", or remove the [outer] section',
        )


def canonical_bytes(spec: RunSpec) -> bytes:
    """Return what homes store, and what peers fetch and hash. A decoded spec keeps the bytes that it came from."""
    return spec.stored_bytes


def run_bytes(spec: RunSpec) -> bytes:
    """Return the canonical bytes of the run of which ``spec`` is a plan."""
    return spec.plan.first if spec.plan else canonical_bytes(spec)


def run_id(spec: RunSpec) -> bytes:
    return blake3(run_bytes(spec)).digest()


def plan_hash(spec: RunSpec) -> bytes:
    """That of a run's first plan is its id."""
    return blake3(canonical_bytes(spec)).digest()


def own_part(spec: RunSpec) -> RunSpec:
    """Return the steps that a later plan governs, as the spec of a run that begins with them."""
    if not spec.plan:
        return spec
    train = msgspec.structs.replace(spec.train, steps=spec.train.steps - spec.first_step)
    return msgspec.structs.replace(spec, plan=UNSET, train=train)


def first_run_id(spec: RunSpec) -> bytes:
    """Return the id under which the run is found and joined. Only with ``follows`` is that not its own."""
    return blake3(spec.follows.first).digest() if spec.follows else run_id(spec)


_SIGNS_OF_A_LATER_VERSION = ("unknown field", "Invalid enum value", "Invalid value")
"""How msgspec reports a key, a choice and a section's kind that it does not know."""


def spec_from_bytes(data: bytes) -> RunSpec:
    """Decode the spec of a run that can be trained, from untrusted bytes. Raises SpecError or ClosedRun."""
    fields = stored_fields(data)
    if not is_current(fields):
        raise ClosedRun(
            "this run was founded with an earlier version of Gossamer, and takes no new members",
            why="its rules have been replaced, so it trains on as a new run",
            fix="ask a member to update Gossamer, continue the run and send a new invite; there: gossamer invite",
        )
    return spec_with_bytes(RunSpec, fields, data)


def is_current(fields: Table) -> bool:
    """Return whether a stored spec has today's rules. No recipe has changed what one-byte members must agree on."""
    return fields.get("recipe") == RECIPE or "one_byte" in fields


def stored_fields(data: bytes) -> Table:
    """Return the keys in untrusted canonical bytes, which are not checked yet. Raises SpecError."""
    try:
        versioned = cbor.decode(data, _Versioned, bytes_max=SPEC_BYTES_MAX)
    except MalformedMessage as error:
        raise _not_a_spec(error.what) from error
    if versioned.format != FORMAT:
        raise SpecError(
            f"the run spec has format {versioned.format} but this version reads format {FORMAT}",
            why="the format is part of the run's identity",
            fix="use the version of gossamer that created the run",
        )
    if isinstance(recipe := versioned.spec.get("recipe"), int) and recipe > RECIPE:
        raise _later_recipe("its spec", recipe)
    return versioned.spec


def spec_with_bytes(kind: type[RunSpec], fields: Table, data: bytes) -> RunSpec:
    """Return the spec with ``fields``. Its id is the hash of ``data``, which may have other keys. Raises SpecError."""
    try:
        spec = msgspec.convert(fields, kind)
    except msgspec.ValidationError as error:
        if any(sign in str(error) for sign in _SIGNS_OF_A_LATER_VERSION):
            raise _too_old(f"its spec has a key or a value from a later version ({error})") from error
        raise _not_a_spec(str(error)) from error
    vars(spec)["stored_bytes"] = data
    return spec


def spec_as_toml(spec: RunSpec) -> str:
    """Return ``spec`` as TOML with every key that it uses written out. The result parses back to an equal spec."""
    fields = msgspec.to_builtins(spec)
    if spec.is_custom:
        del fields["data"], fields["optimizer"]  # These are the program's.
    return tomli_w.dumps(fields)


def _not_a_spec(reason: str) -> SpecError:
    return SpecError(
        f"these bytes are not a run spec: {reason}",
        why="a spec is accepted only in its canonical form",
        fix="ask another peer, or check that both sides run the same version of gossamer",
    )


def _later_recipe(what: str, recipe: int) -> SpecError:
    return _too_old(f"{what} has recipe = {recipe}, and the latest known recipe is {RECIPE}")


def _too_old(why: str) -> SpecError:
    return TooOld(
        "this version of Gossamer is too old for the run",
        why=why,
        fix="install the newest version, and try again: gossamer update",
    )


def _too_long(origin: str) -> SpecError:
    return _unusable(
        origin,
        f"it is longer than {SPEC_BYTES_MAX:,} bytes",
        "pass the run spec file, or create one: gossamer train new run.toml",
    )


def _unusable(origin: str, reason: str, fix: str) -> SpecError:
    return SpecError(
        f"cannot use the run spec {origin}: {reason}", why="all nodes of a run read the same spec", fix=fix
    )

"""What a user asks of a new run. This module is light, because the command line builds its options on it."""

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from msgspec import UNSET
from msgspec.structs import replace

from gossamer.common.errors import UsageError
from gossamer.node.home.folder import Home
from gossamer.training.data.evaluation.pair_columns import PairColumns
from gossamer.training.spec.card import NO_CARD, CardSpec
from gossamer.training.spec.models import ONE_BYTE_RANK_MAX, GptSpec, HuggingFaceSpec
from gossamer.training.spec.sections import HELD_OUT_BYTES_MAX, JsonlDataSpec, TextDataSpec

if TYPE_CHECKING:
    from gossamer.training.spec.run_spec import RunSpec

STEPS_MAX = 100_000_000
"""The limit of ``train.steps``."""

TRAFFIC_BYTES = 400 * 10**9
"""The default traffic budget: a third of a common monthly allowance."""

Hardware = Literal["cpu", "gpu"]


@dataclass(frozen=True, slots=True, kw_only=True)
class LengthRequest:
    """At most one of ``steps``, ``epochs`` and ``time_s`` is set."""

    steps: int | None = None
    epochs: float | None = None
    time_s: float | None = None
    members: int = 1
    patience: int | None = None
    slowdown_max: int | None = None

    @property
    def is_given(self) -> bool:
        return (self.steps, self.epochs, self.time_s) != (None, None, None)


@dataclass(frozen=True, slots=True, kw_only=True)
class DataUsage:
    context: int | None = None
    held_out: float | None = None

    def apply(self, spec: RunSpec) -> RunSpec:
        """Return ``spec`` with the options that were given. Raises UsageError."""
        if self.context is not None:
            spec = with_context(spec, self.context)
        if self.held_out is None:
            return spec
        if not isinstance(spec.data, TextDataSpec | JsonlDataSpec):
            raise UsageError("--held-out needs your own text or records: name them with --data")
        evaluated = HELD_OUT_BYTES_MAX if self.held_out else spec.data.held_out_bytes
        return replace(spec, data=replace(spec.data, held_out_share=self.held_out, held_out_bytes=evaluated))


@dataclass(frozen=True, slots=True)
class Mix:
    """The sources after the first, and their shares of the tokens."""

    paths: tuple[Path, ...] = ()
    shares: tuple[float, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class RunRequest:
    """What the run is to be. Whatever depends on this machine, such as the device, is in the settings."""

    name: str = ""
    model: str | None = None
    """A Hugging Face model's name or folder. Without one, a small built-in model is trained from scratch."""
    data: Path | None = None
    mix: Mix = Mix()
    pairs: Path | None = None
    """A table of sentence pairs for the result."""
    pair_columns: PairColumns | None = None
    questions: tuple[str, ...] = ()
    """For the result to answer."""
    card: CardSpec = NO_CARD
    length: LengthRequest = LengthRequest()
    usage: DataUsage = DataUsage()
    lora: bool = False
    full: bool = False
    from_scratch: bool = False
    size: int | None = None
    """The parameters of a model from scratch, which then takes only the tokenizer of ``model``."""
    rank: int | None = None
    learning_rate: float | None = None
    traffic: int | None = None
    """The run's traffic budget in bytes, or 0 for none. None selects the default."""
    epsilon: float | None = None
    """Trains with differential privacy."""
    home: Home | None = None
    """The home that plans the run."""
    one_byte: bool = False
    public: bool = False
    stewards: tuple[str, ...] = ()
    """The stewards of a public run besides its founder."""
    share_data: bool = False
    sized_for: Hardware | None = None
    cards: str | None = None
    """The crowd for which the time is estimated. It does not change the spec."""
    starts_here: bool = False
    """True if this machine is about to train the run. Otherwise the spec may be meant for others."""
    testnet_nodes: int = 0
    """The number of nodes that will share this machine in a testnet. It does not change the spec."""

    def __post_init__(self) -> None:
        tuning = {
            "--rank": self.rank,
            "--lora": self.lora,
            "--cards": self.cards,
            "--sized-for": self.sized_for,
            "--one-byte": self.one_byte,
            "--pairs": self.pairs,
            "--question": self.questions,
            "--language": self.card.languages,
            "--data-source": self.card.data_source,
            "--data-license": self.card.data_license,
        }
        for flag, value in tuning.items():
            if value and self.model is None:
                raise UsageError(f"{flag} needs a pretrained model: name one with --model")
        if self.cards and (self.epsilon or self.one_byte):
            raise UsageError("steps with --epsilon or --one-byte cannot be estimated: leave out --cards")
        if self.epsilon:
            self._check_privacy()
        if self.mix.paths and not (self.model and self.share_data):
            raise UsageError("--mix needs --model and --share-data: all members train on the same mixture")
        if self.pair_columns and not self.pairs:
            raise UsageError("--pair-columns describes a table of sentence pairs: add --pairs FILE")
        if self.pairs and self.usage.held_out == 0:
            raise UsageError("--pairs are scored together with the held-out data: leave out --held-out none")
        if self.questions and (self.epsilon or self.usage.held_out == 0):
            raise UsageError("a run without held-out data shows no answers: leave out --question")
        if self.stewards and not self.public:
            raise UsageError("--steward is for public runs, because friends decide by vote: add --public")
        if self.size and not self.from_scratch:
            raise UsageError("--size describes a new model: add --from-scratch")
        if self.asks_for_all_weights:
            self._check_all_weights()
        if self.one_byte:
            self._check_one_byte()

    @property
    def runs_folder(self) -> Path | None:
        """The records that the run shares are kept there."""
        return self.home.runs_folder if self.home else None

    @property
    def ledger(self) -> Path | None:
        """The folder with what this machine's data has spent of its privacy budget."""
        return self.home.privacy_folder if self.home else None

    def _check_privacy(self) -> None:
        conflicts = {
            "--share-data": (self.share_data, "gives the records to all members"),
            "--full": (self.full, "trains all weights, and private training needs adapters"),
            "--from-scratch": (self.from_scratch, "trains all weights, and private training needs adapters"),
            "--one-byte": (self.one_byte, "sends gradients without noise"),
            "--pairs": (self.pairs, "is for the model card, and that of a private run has no result"),
            "--patience": (self.length.patience, "reveals the loss on held-out records"),
            "--for": (self.length.time_s, "derives the run's steps from the lengths of your records"),
            "--public": (self.public, "checks strangers by their updates' directions, which the noise hides"),
        }
        for flag, (is_given, reason) in conflicts.items():
            if is_given:
                raise UsageError(f"{flag} cannot be combined with --epsilon, because it {reason}")

    def _check_one_byte(self) -> None:
        if self.public:
            raise UsageError(
                "--one-byte is only for members whom you trust, because nobody can check a probe: leave out --public"
            )
        if self.length.patience:
            raise UsageError("--one-byte does not support early stopping: leave out --patience")
        if self.traffic:
            raise UsageError("--one-byte sends too little to need a budget: leave out --traffic")
        if self.learning_rate:
            raise UsageError("--one-byte calibrates its own steps: leave out --learning-rate")
        if self.rank and self.rank > ONE_BYTE_RANK_MAX:
            raise UsageError(
                f"--one-byte trains rank x rank values per layer: use --rank {ONE_BYTE_RANK_MAX} or less"
            )

    @property
    def asks_for_all_weights(self) -> bool:
        return self.full or self.from_scratch

    def _check_all_weights(self) -> None:
        flag = "--from-scratch" if self.from_scratch else "--full"
        if self.model is None:
            raise UsageError(f"{flag} needs a Hugging Face model: name one with --model")
        if self.full and self.from_scratch:
            raise UsageError(
                "--full starts from the model's weights, and --from-scratch from random ones: give only one"
            )
        for other, is_given in {
            "--rank": self.rank,
            "--lora": self.lora,
            "--one-byte": self.one_byte,
        }.items():
            if is_given:
                raise UsageError(f"{flag} trains all weights: leave out {other}")


def with_traffic_budget(spec: RunSpec, asked: int | None) -> RunSpec:
    """Return ``spec`` with the budget that was ``asked`` for, or else with the default. Raises UsageError."""
    if spec.one_byte or spec.schedule.preset != "adaptive":
        if asked:
            raise UsageError("--traffic needs a run that merges with the adaptive schedule: leave it out")
        return spec
    budget = TRAFFIC_BYTES if asked is None else asked or UNSET
    return replace(spec, schedule=replace(spec.schedule, traffic_bytes_max=budget))


def with_context(spec: RunSpec, context: int) -> RunSpec:
    """Return ``spec`` with ``context``, and with about as many tokens per step as before. Raises UsageError."""
    if not isinstance(spec.model, GptSpec | HuggingFaceSpec):
        raise UsageError("--context is only for language models")
    batch = max(1, round(spec.train.batch * spec.model.context / context))
    try:
        return replace(
            spec, model=replace(spec.model, context=context), train=replace(spec.train, batch=batch)
        )
    except ValueError as error:
        raise UsageError(f"--context {context} does not suit this model: {error}") from error

"""The options that describe a new run, for ``gossamer run``, ``train new`` and ``testnet up``."""

import contextlib
import os
import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Literal

import typer

from gossamer.cli.common import parse_path
from gossamer.cli.inputs.data_options import SHARE_DATA_HELP, DataOptions, PairColumnsOption
from gossamer.cli.inputs.durations import time_argument
from gossamer.cli.inputs.length_options import LengthOptions
from gossamer.common.units import parse_bytes
from gossamer.common.visible_text import check_visible, visible
from gossamer.node.planning.request import Mix, RunRequest
from gossamer.training.spec.card import (
    LANGUAGE_PATTERN,
    LANGUAGES_MAX,
    LICENSE_CHARS_MAX,
    SOURCE_CHARS_MAX,
    CardSpec,
)
from gossamer.training.spec.models import RANK_MAX, SIZE_MAX, SIZE_MIN
from gossamer.training.spec.privacy import EPSILON_MAX, EPSILON_MIN
from gossamer.training.spec.sections import (
    PEER_ID_PATTERN,
    QUESTION_CHARS_MAX,
    QUESTIONS_MAX,
    STEWARDS_MAX,
    TRAFFIC_BYTES_MAX,
    TRAFFIC_BYTES_MIN,
)
from gossamer.training.spec.sizes import parse_size, size_text


def _checked_size(text: str) -> int:
    size = parse_size(text)
    if size is None or not SIZE_MIN <= size <= SIZE_MAX:
        raise typer.BadParameter(
            f"{text!r} is not a number of parameters from {size_text(SIZE_MIN)} to {size_text(SIZE_MAX)}, such as 360M"
        )
    return size


def checked_learning_rate(text: str) -> float:
    with contextlib.suppress(ValueError):
        if 0 < (rate := float(text)) <= 1:
            return rate
    raise typer.BadParameter(f"{text!r} is not a learning rate above 0 and up to 1, such as 2e-4")


def _checked_stewards(peers: list[str] | None) -> list[str] | None:
    for peer in peers or ():
        if not re.fullmatch(PEER_ID_PATTERN, peer):
            raise typer.BadParameter(f"{peer!r} is not a peer id, as printed by: gossamer keys show")
    if len(peers or ()) >= STEWARDS_MAX:
        raise typer.BadParameter(f"a run starts with at most {STEWARDS_MAX} stewards, including its founder")
    return peers


def _checked_questions(questions: list[str] | None) -> list[str] | None:
    given = questions or []
    if len(given) > QUESTIONS_MAX or not all(0 < len(each) <= QUESTION_CHARS_MAX for each in given):
        raise typer.BadParameter(
            f"give up to {QUESTIONS_MAX} questions of 1 to {QUESTION_CHARS_MAX} characters"
        )
    try:
        check_visible(" ".join(" ".join(given).split()), "a question")
    except ValueError as error:
        raise typer.BadParameter(str(error)) from error
    return questions


def _checked_languages(codes: list[str] | None) -> list[str] | None:
    for code in codes or ():
        if not re.fullmatch(LANGUAGE_PATTERN, code):
            raise typer.BadParameter(
                f"{code!r} is not an ISO 639 code of two or three letters, such as cy or cym"
            )
    if len(codes or ()) > LANGUAGES_MAX:
        raise typer.BadParameter(f"a run names at most {LANGUAGES_MAX} languages")
    return codes


def _checked_line(characters_max: int) -> Callable[[str], str]:
    def checked(text: str) -> str:
        if len(text) > characters_max or visible(text) != text:
            raise typer.BadParameter(f"write one line of at most {characters_max} characters")
        return text

    return checked


def _checked_traffic(text: str) -> int:
    if text.lower() in ("none", "unlimited"):
        return 0
    try:
        size = parse_bytes(text, "month")
    except ValueError as error:
        raise typer.BadParameter(f"{error}, or none") from error
    if size and not TRAFFIC_BYTES_MIN <= size <= TRAFFIC_BYTES_MAX:
        raise typer.BadParameter(f"{text!r} is not from 1 MB to 1000 TB; write for example 200GB, or none")
    return size


def _checked_epsilon(text: str) -> float:
    with contextlib.suppress(ValueError):
        if EPSILON_MIN <= (epsilon := float(text)) <= EPSILON_MAX:
            return epsilon
    raise typer.BadParameter(f"{text!r} is not a number from {EPSILON_MIN:g} to {EPSILON_MAX:g}, such as 8")


def _size_argument(size: int) -> str:
    rounded = size_text(size)
    return rounded if parse_size(rounded) == size else str(size)


def _option(flag: str, text: str, **settings: Any) -> Any:
    return typer.Option(flag, help=text, rich_help_panel="New run", **settings)


_MODEL = typer.Option(
    "--model",
    metavar="NAME|DIR",
    help="Hugging Face model to train: a Hub name or a local directory, which may hold peft adapters to train further.",
)
DataOption = Annotated[
    list[str] | None,
    typer.Option(
        "--data",
        metavar="PATH",
        help="Training data: a file or folder with text, JSON Lines, CSV, Parquet or .npz,"
        " or the name of a data set on the Hugging Face Hub.",
    ),
]
EpsilonOption = Annotated[
    float | None,
    typer.Option(
        "--epsilon",
        metavar="NUMBER",
        help="Train with differential privacy, and let your records spend at most this much in all runs together."
        " Lower is more private, and 8 is common. A run without differential privacy is refused.",
        parser=_checked_epsilon,
    ),
]
_MIX = _option(
    "--mix",
    "Mix several --data in these shares of the tokens, such as 80,20. A source with a weight of 0 is only measured."
    " Needs --model and --share-data.",
    metavar="WEIGHTS",
)
_PAIRS = _option(
    "--pairs",
    "Table of right and wrong sentences, on which the result reports the accuracy before and after the run. It is"
    " never trained, and every member receives it. Needs --model.",
    metavar="FILE",
    parser=parse_path,
)
_QUESTION = _option(
    "--question",
    "A question that the result shows the model's answers to, before and after the run. Every member receives it."
    " Can be repeated. Needs --model.",
    metavar="TEXT",
    callback=_checked_questions,
)
_LANGUAGE = _option(
    "--language",
    "ISO 639 code of the data's language, such as cy, for the model card. Can be repeated.",
    metavar="CODE",
    callback=_checked_languages,
)
_DATA_SOURCE = _option(
    "--data-source",
    "Where the data comes from, for the model card.",
    metavar="TEXT",
    parser=_checked_line(SOURCE_CHARS_MAX),
)
_DATA_LICENSE = _option(
    "--data-license",
    "License of the data, such as CC-BY-4.0, for the model card.",
    metavar="TEXT",
    parser=_checked_line(LICENSE_CHARS_MAX),
)
_NAME = _option(
    "--name",
    "Name of the run. Defaults to the name of the model or the spec file.",
    metavar="NAME",
)
_STEWARD = _option(
    "--steward",
    "With --public, the peer id of someone who may, like you, end the run, roll it back or block a member. Can be"
    " repeated.",
    metavar="PEER",
    callback=_checked_stewards,
)
_LORA = _option(
    "--lora",
    "Train LoRA adapters and keep --model frozen. This is the default, except in `gossamer train new`. On plain"
    " text, some embeddings are trained too.",
)
_RANK = _option(
    "--rank",
    "Rank of the LoRA adapters, which implies --lora. Usually 16, and up to 128 for much plain text.",
    metavar="N",
    min=1,
    max=RANK_MAX,
)
_LEARNING_RATE = _option(
    "--learning-rate",
    "Peak learning rate, instead of the planned one. For adapters and fine-tunes, give it as for a large model,"
    " where 0.0002 is usual with LoRA: the node scales it to the model.",
    metavar="RATE",
    parser=checked_learning_rate,
)
TrafficOption = Annotated[
    int | None,
    _option(
        "--traffic",
        "The most that a member may send and receive together in 30 days, such as 200GB, or none. Defaults"
        " to 400GB, or to the budget of the run that is continued.",
        metavar="SIZE",
        parser=_checked_traffic,
    ),
]
_FULL = _option(
    "--full",
    "Train all weights of --model instead of LoRA adapters.",
)
_FROM_SCRATCH = _option(
    "--from-scratch",
    "Pretrain a new model on plain text, with only the config and tokenizer of --model. By default, one machine"
    " reads 20 tokens per parameter, and a swarm more.",
)
_SIZE = _option(
    "--size",
    "With --from-scratch, keep only the tokenizer of --model, and train a Qwen3 with about this many parameters,"
    " such as 360M or 1.7B.",
    metavar="NUMBER",
    parser=_checked_size,
)
_ONE_BYTE = _option(
    "--one-byte",
    "Train small adapters in one-byte mode, for very slow links or very little memory. Needs --model.",
)
_CARDS = _option(
    "--cards",
    "Estimate the time for members with these RTX cards, such as 2x4090,10x3060. Implies --sized-for gpu.",
    metavar="CARDS",
)
_SIZED_FOR = _option(
    "--sized-for",
    "What the members will train on. Defaults to gpu if this machine has one or the model has over 900M parameters."
    " Needs --model.",
)


LanguageOption = Annotated[list[str] | None, _LANGUAGE]
DataSourceOption = Annotated[str | None, _DATA_SOURCE]
DataLicenseOption = Annotated[str | None, _DATA_LICENSE]
PairsOption = Annotated[Path | None, _PAIRS]
QuestionOption = Annotated[list[str] | None, _QUESTION]


def card_of(languages: list[str] | None, source: str | None, data_license: str | None) -> CardSpec:
    return CardSpec(
        languages=tuple(languages or ()), data_source=source or "", data_license=data_license or ""
    )


@dataclass(frozen=True, kw_only=True)
class NewRunOptions:
    model: Annotated[str | None, _MODEL] = None
    data: DataOption = None
    epsilon: EpsilonOption = None
    name: Annotated[str | None, _NAME] = None
    share_data: Annotated[bool, _option("--share-data", SHARE_DATA_HELP)] = False
    mix: Annotated[str | None, _MIX] = None
    pairs: PairsOption = None
    pair_columns: PairColumnsOption = None
    question: QuestionOption = None
    language: LanguageOption = None
    data_source: DataSourceOption = None
    data_license: DataLicenseOption = None
    steward: Annotated[list[str] | None, _STEWARD] = None
    lora: Annotated[bool, _LORA] = False
    rank: Annotated[int | None, _RANK] = None
    learning_rate: Annotated[float | None, _LEARNING_RATE] = None
    full: Annotated[bool, _FULL] = False
    from_scratch: Annotated[bool, _FROM_SCRATCH] = False
    size: Annotated[int | None, _SIZE] = None
    traffic: TrafficOption = None
    one_byte: Annotated[bool, _ONE_BYTE] = False
    sized_for: Annotated[Literal["cpu", "gpu"] | None, _SIZED_FOR] = None
    cards: Annotated[str | None, _CARDS] = None
    length: LengthOptions
    usage: DataOptions

    def request(self, data: Path | None, mix: Mix, *, public: bool, starts_here: bool) -> RunRequest:
        """Return the run that the options describe. Raises UsageError or BadParameter.

        The command chooses ``data``, because a setting may stand in for the option. If a model's run ``starts_here``,
        it needs data, and trains adapters by default.
        """
        model = self.model
        lora = self.lora or bool(self.rank and not self.one_byte)
        if starts_here and model is not None:
            if not model.strip() or data is None:
                raise typer.BadParameter("a new run needs a model and your data: --model NAME --data PATH")
            if os.path.isdir(folder := os.path.expanduser(model)):
                model = os.path.abspath(folder)
            lora = lora or not (self.full or self.from_scratch or self.one_byte)
        return RunRequest(
            name=self.name or "",
            model=model,
            data=data,
            mix=mix,
            pairs=self.pairs,
            pair_columns=self.pair_columns,
            questions=tuple(self.question or ()),
            card=card_of(self.language, self.data_source, self.data_license),
            length=self.length,
            usage=self.usage,
            lora=lora,
            rank=self.rank,
            learning_rate=self.learning_rate,
            full=self.full,
            from_scratch=self.from_scratch,
            size=self.size,
            traffic=self.traffic,
            epsilon=self.epsilon,
            one_byte=self.one_byte,
            public=public,
            stewards=tuple(self.steward or ()),
            share_data=self.share_data,
            sized_for=self.sized_for or ("gpu" if self.cards else None),
            cards=self.cards,
            starts_here=starts_here,
        )

    def check_without_spec(self, spec: object) -> None:
        if self.model is not None and spec is not None:
            raise typer.BadParameter("--model writes its own run spec: leave out --run or --model")

    def arguments(self) -> list[str]:
        """Return the command-line arguments that give these options."""
        length = self.length
        values = [
            ("--model", self.model),
            ("--lora", self.lora),
            ("--rank", self.rank),
            ("--learning-rate", self.learning_rate),
            ("--full", self.full),
            ("--from-scratch", self.from_scratch),
            ("--size", self.size and _size_argument(self.size)),
            ("--one-byte", self.one_byte),
            *(("--data", each) for each in self.data or ()),
            ("--epsilon", self.epsilon),
            ("--mix", self.mix),
            ("--pairs", self.pairs),
            ("--pair-columns", self.pair_columns),
            *(("--question", each) for each in self.question or ()),
            *(("--language", each) for each in self.language or ()),
            ("--data-source", self.data_source),
            ("--data-license", self.data_license),
            ("--share-data", self.share_data),
            ("--name", self.name),
            *(("--steward", each) for each in self.steward or ()),
            ("--sized-for", self.sized_for),
            ("--cards", self.cards),
            ("--traffic", "none" if self.traffic == 0 else self.traffic),
            ("--steps", length.steps),
            ("--epochs", length.epochs),
            ("--for", length.time_s and time_argument(length.time_s)),
            ("--members", length.members > 1 and length.members),
            ("--patience", length.patience),
            ("--slowdown-max", length.slowdown_max),
            ("--context", self.usage.context),
            ("--held-out", self.usage.held_out),
        ]
        return as_arguments(*values)


def as_arguments(*options: tuple[str, object]) -> list[str]:
    """Turn flags and their values into arguments. True stands for a switch, and None or False for an absent option."""
    arguments = []
    for flag, value in options:
        if value is True:
            arguments.append(flag)
        elif isinstance(value, float):
            arguments += [flag, f"{value:.12g}"]
        elif value is not None and value is not False:
            arguments += [flag, str(value)]
    return arguments

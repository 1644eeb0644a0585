"""The model card (README.md) of a trained model, in the format of the Hugging Face Hub.

User-supplied text, such as file names and display names, is escaped in both the YAML front matter and the Markdown.
"""

import json
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from msgspec import UNSET

from gossamer.common.coverage import apart_text, epochs_text
from gossamer.common.formatting import pluralize
from gossamer.common.visible_text import visible
from gossamer.training.privacy.spent import epsilon_text
from gossamer.training.spec.card import NO_CARD, CardSpec
from gossamer.training.spec.earlier import (
    EarlierMember,
    EarlierSource,
    EarlierSpec,
    PrivateRun,
    total_epsilon,
)
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.privacy import DELTA_MAX
from gossamer.training.spec.shared_data import SharedDataSpec

TAG = "gossamer"
CHART = "loss_curves.png"
CURVE_ROWS_MAX = 12
UNSTATED = "not stated"

_SPECIAL = re.compile(r"([\\`*_{}\[\]<>#|~&$@]|:(?! ))")
"""Characters that are special in Markdown or HTML. A colon starts a link or an emoji only if no space follows."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberRow:
    label: str
    tokens: int | None
    merges: int
    share: float
    epochs: float | None = None
    epsilon: float | None = None


@dataclass(frozen=True, slots=True)
class TrainingCurve:
    label: str
    steps: Sequence[int]
    losses: Sequence[float]


@dataclass(frozen=True, slots=True, kw_only=True)
class HeldOutPoint:
    merge: int
    """0 for the initial model."""
    step: int
    loss: float


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingRecord:
    """The course of the run, as the exporting member saw it."""

    members: Sequence[MemberRow] = ()
    members_left_out: int = 0
    merges: int = 0
    merges_counted: int = 0
    """The merges that ``members`` covers."""
    tokens: int = 0
    """The tokens that the contributors report having trained on, as far as the exported weights hold them."""
    earlier_plans: int = 0
    """The same under the plans before the last change. ``tokens`` and the numbers of merges cover only the last."""
    changes: Sequence[str] = ()
    change_marks: Sequence[int] = ()
    """The places of the changes in the curves."""
    rollbacks: Sequence[tuple[int, int]] = ()
    """The merges that were rollbacks, each with the merge to which it returned."""
    earlier: EarlierSpec | None = None
    """The runs before this one. ``members`` covers them, and the other fields do not."""
    credited: Sequence[EarlierMember] = ()
    """This run's members, for the history that an export carries."""
    curves: Sequence[TrainingCurve] = ()
    held_out: Sequence[HeldOutPoint] = ()
    best: HeldOutPoint | None = None
    sample_tokens: int = 0
    """The size of the sample on which ``held_out`` was measured."""
    epochs: float | None = None
    """How much of the exporting member's data was read, by all members that hold it."""
    finished_without: Sequence[str] = ()

    @property
    def has_chart(self) -> bool:
        return bool(self.curves or self.held_out)

    def without_measurements(self) -> TrainingRecord:
        """Return what a run with differential privacy may show. Any new field is left out."""
        return TrainingRecord(
            members=self.members,
            members_left_out=self.members_left_out,
            merges=self.merges,
            merges_counted=self.merges_counted,
            tokens=self.tokens,
            earlier_plans=self.earlier_plans,
            changes=self.changes,
            rollbacks=self.rollbacks,
            earlier=self.earlier,
            finished_without=self.finished_without,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelCard:
    run: str
    run_id: str
    data: str
    tokens: int
    """The sum of the weights that members declared in merges, which is a lower bound on their tokens."""
    loss_before: float | None = None
    """Held-out loss per token, or None if it was not measured."""
    loss_after: float | None = None
    bits_before: float | None = None
    """Bits per byte on the same data."""
    bits_after: float | None = None
    sentences: Sequence[str] = ()
    """The result in plain text, without capitals or periods."""
    has_start: bool = False
    has_withdrawn_text: bool = False
    """True if the run began with weights that were trained before."""
    merge: int | None = None
    """The number of the exported merge; None for a member's own weights."""
    record: TrainingRecord = TrainingRecord()
    plain_completions: bool = False
    """True if prompts and completions were trained without the model's chat template."""
    shared: SharedDataSpec | None = None
    """Set if all members trained on the same data, which ``data`` then describes."""
    about: CardSpec = NO_CARD
    sources: Sequence[tuple[str, EarlierSource]] = ()
    """The parts of the shared data that differ in their origin or their license."""
    epsilon_max: float | None = None
    """Set for a run with differential privacy, whose counts are of records."""
    private_runs: Sequence[PrivateRun] = ()
    """All runs with differential privacy behind the weights, oldest first. This run may be the last of them."""

    @property
    def unit(self) -> str:
        return "records" if self.epsilon_max else "tokens"


def private_card(card: ModelCard, epsilon_max: float) -> ModelCard:
    """Return the card of a run with differential privacy. It lists what to keep, so any new field is left out."""
    return ModelCard(
        run=card.run,
        run_id=card.run_id,
        data="private records",
        tokens=card.tokens,
        has_start=card.has_start,
        has_withdrawn_text=card.has_withdrawn_text,
        merge=card.merge,
        plain_completions=card.plain_completions,
        about=card.about,
        epsilon_max=epsilon_max,
        private_runs=card.private_runs,
        record=card.record.without_measurements(),
    )


@dataclass(frozen=True, slots=True)
class BaseModel:
    """What the run spec does not say about the base model."""

    folder: Path | None = None
    license: Mapping[str, str] = field(default_factory=dict)
    """The license entries of its card's front matter."""
    is_multimodal: bool = False
    is_included: bool = False
    """True if it lies next to the exported adapters."""


def write_card(
    card: ModelCard, model: HuggingFaceSpec, base: BaseModel, *, adapter: bool, chats: bool, gguf: str = ""
) -> str:
    """``gguf`` is the name of the file, if the card describes one. Such a card has no chart next to it."""
    is_plain = chats and card.plain_completions
    example = _CHAT_EXAMPLE if chats and not is_plain else _TEXT_EXAMPLE
    if adapter:
        example = _peft_example(model, base)
    syntax, library = "python", "peft" if adapter else "transformers"
    if gguf:
        syntax, library, example = "sh", "gguf", _gguf_example(gguf, chats=chats and not is_plain)
    notes = [_WITH_BASE] if base.is_included else []
    notes += [_WITH_ROWS] if adapter and model.lora and model.lora.trains_embeddings else []
    notes += [_PLAIN_COMPLETIONS] if is_plain else []
    notes += [_WITHDRAWN_TEXT] * card.has_withdrawn_text
    if missing := card.record.finished_without:
        notes.append(f"The exporting member {_escaped(apart_text(missing))}.")
    how = "from scratch " if model.from_scratch else ""
    front = "\n".join(_front_matter(model, base, card, library))
    rows = "\n".join(f"| {name} | {value} |" for name, value in _facts(card, model, base))
    sections = "".join(
        f"\n{part}\n"
        for part in (
            *notes,
            *_privacy_section(card),
            *_changes_section(card.record),
            *_earlier_section(card.record.earlier, card.unit),
            *(() if gguf else _loss_section(card.record, has_result=card.loss_after is not None)),
            *_members_section(card),
        )
    )
    result = "".join(f"{part}\n\n" for part in _result_section(card))
    return f"""---
{front}
---

# {_escaped(card.run)}

{"A LoRA adapter" if adapter else "A language model"}, trained {how}by a swarm of Gossamer nodes.

{result}| | |
|---|---|
{rows}

```{syntax}
{example}
```
{sections}"""


_WITH_ROWS = "These adapters have trained embeddings, so SGLang, vLLM and llama.cpp refuse them."

_WITHDRAWN_TEXT = "This model was trained on text that was withdrawn later, which its weights may recall."
_PLAIN_COMPLETIONS = (
    "Prompts and completions were trained as plain text, so pass a prompt without the chat template."
)

_CHAT_EXAMPLE = """from transformers import pipeline

chat = pipeline("text-generation", "PATH/OF/THIS/FOLDER")
print(chat([{"role": "user", "content": "Hello!"}])[0]["generated_text"][-1]["content"])"""

_TEXT_EXAMPLE = """from transformers import pipeline

write = pipeline("text-generation", "PATH/OF/THIS/FOLDER")
print(write("Once upon a time")[0]["generated_text"])"""

_PEFT_EXAMPLE = """from peft import PeftModel
from transformers import {auto}, GenerationConfig

model = {auto}.from_pretrained({base})
model.generation_config = GenerationConfig.from_pretrained("PATH/OF/THIS/FOLDER")
model = PeftModel.from_pretrained(model, "PATH/OF/THIS/FOLDER")"""


_WITH_BASE_EXAMPLE = """import peft  # Without it, transformers would load only the base model.
from transformers import {auto}

model = {auto}.from_pretrained("PATH/OF/THIS/FOLDER")"""

_WITH_BASE = (
    "This folder also holds the unchanged base model, to which transformers applies the adapter."
    " A program that ignores adapters gets only the base model."
)


def _gguf_example(name: str, *, chats: bool) -> str:
    program = "llama-cli" if chats else 'llama-completion -p "Once upon a time" -n 100'
    return f"{program} -m {shlex.quote(_printable(name).replace('`', ''))}"


def _peft_example(model: HuggingFaceSpec, base: BaseModel) -> str:
    auto = "AutoModelForImageTextToText" if base.is_multimodal else "AutoModelForCausalLM"
    if model.name is UNSET or base.is_included:
        example = _WITH_BASE_EXAMPLE if base.is_included else _PEFT_EXAMPLE
        return example.format(auto=auto, base='"PATH/OF/THE/BASE/MODEL"')
    revision = "" if model.revision is UNSET else f', revision="{model.revision}"'
    return _PEFT_EXAMPLE.format(auto=auto, base=json.dumps(model.name, ensure_ascii=False) + revision)


def _front_matter(model: HuggingFaceSpec, base: BaseModel, card: ModelCard, library: str) -> Iterator[str]:
    shared, adapter = card.shared, library == "peft"
    if languages := card.about.languages:
        yield f"language: {json.dumps(languages)}"  # Without quotes, the code of Norwegian would be false.
    for key, value in base.license.items():
        yield f"{key}: {json.dumps(value)}"
    if model.name is not UNSET:
        yield f"base_model: {json.dumps(_printable(model.name), ensure_ascii=False)}"  # YAML accepts JSON.
        yield f"base_model_relation: {'adapter' if adapter else 'finetune'}"
    if shared and shared.name:
        yield f"datasets: [{json.dumps(shared.name)}]"
    yield f"library_name: {library}"
    yield "pipeline_tag: text-generation"
    yield "tags:"
    yield f"- {TAG}"
    if model.lora is not UNSET:
        yield "- lora"


def _origin(model: HuggingFaceSpec, base: BaseModel) -> Iterator[tuple[str, str]]:
    if model.from_scratch:
        yield "Initial weights", f"random, {model.parameters:,} parameters"
        if model.config_from:
            yield "Tokenizer" if model.size else "Config and tokenizer", f"from {_escaped(model.config_from)}"
        yield "Trained context", f"{model.context:,} tokens"
        return
    folder = "a model from a folder" if base.folder is None else f"the folder {_escaped(base.folder.name)}"
    name = folder if model.name is UNSET else _escaped(model.name)
    yield "Base model", name if model.revision is UNSET else f"{name}, revision {model.revision}"


def _facts(card: ModelCard, model: HuggingFaceSpec, base: BaseModel) -> Iterator[tuple[str, str]]:
    yield from _origin(model, base)
    if card.about.languages:
        yield "Languages", ", ".join(card.about.languages)
    if model.lora is not UNSET:
        yield "Adapters", f"rank {model.lora.rank}, alpha {model.lora.alpha:g}"
        if rows := model.lora.row_ids:
            yield "Trained embeddings", f"{len(rows):,} frequent tokens"
    yield "Run", f"{_escaped(card.run)}, {_escaped(card.run_id)}"
    yield from _data_facts(card)
    yield from _training_facts(card)
    for name, bits in (("before", card.bits_before), ("after", card.bits_after)):
        if bits is not None:
            yield f"Held-out bits per byte {name}", f"{bits:.4f}"
    for name, loss in (("before", card.loss_before), ("after", card.loss_after)):
        if loss is not None:
            yield f"Held-out loss {name}", f"{loss:.4f} per token"
    if card.merge is not None:
        merge = f"{card.merge:,} of {max(card.merge, card.record.merges):,}"
        since = " since the last change" * bool(card.record.earlier_plans)
        yield "Exported merge", f"{merge}{since}" if card.merge else "the best one before the last change"
    if (best := card.record.best) is not None:
        which = "the exported one" if best.merge == card.merge else "not the exported model"
        yield "Best merge", f"{best.merge:,}, at step {best.step:,} ({which})"


def _data_facts(card: ModelCard) -> Iterator[tuple[str, str]]:
    """If only earlier data has a source or a license, the card says so, lest a reader take them for all of it."""
    stated = EarlierSource(card.about.data_source, card.about.data_license)
    sources, earlier = card.sources or [(card.data, stated)], card.record.earlier
    others = [each for each in (earlier and earlier.sources) or () if each not in dict(sources).values()]
    for data, own in sources:
        yield "Data of all members" if card.shared else "Data of the exporting member", _escaped(data)
        for name, text in (("Source", own.source), ("License", own.license)):
            if text or others or len(sources) > 1:
                yield f"{name} of that data", _escaped(text or UNSTATED)
    if card.shared and card.shared.revision:
        yield "Revision of that data", card.shared.revision
    if (epochs := card.record.epochs) is not None:
        yield f"Amount of {'the first' if len(card.sources) > 1 else 'that'} data read", epochs_text(epochs)
    for each in others:
        yield (
            "Earlier data",
            _escaped(f"source: {each.source or UNSTATED}; license: {each.license or UNSTATED}"),
        )


def _training_facts(card: ModelCard) -> Iterator[tuple[str, str]]:
    earlier, tokens = card.record.earlier, card.record.earlier_plans + _tokens_of(card)
    yield f"Training {card.unit} of all members", f"{tokens + (earlier.tokens if earlier else 0):,}"
    if earlier:
        is_counted = earlier.tokens or not earlier.runs
        yield "Of those, in earlier runs", f"{earlier.tokens:,}" if is_counted else "not counted"
    elif card.has_start:
        yield (
            "Earlier training",
            "not included: the run began with trained weights, of which it has no record",
        )
    if rollbacks := card.record.rollbacks:
        spans = ", ".join(f"{restored + 1:,} to {height:,}" for height, restored in rollbacks)
        yield "Rolled back, and not counted", f"merges {spans}"


def _privacy_section(card: ModelCard) -> Iterator[str]:
    has_others = any(run.id != card.run_id for run in card.private_runs)
    if not (card.epsilon_max or has_others):
        return
    yield "## Privacy"
    if has_others:
        yield from _private_runs(card.private_runs)
    else:
        yield (
            f"Each member trained with DP-SGD, within a total ε of {card.epsilon_max:g} and a δ of at most"
            f" {DELTA_MAX:g}."
        )
    scope = (
        "Held-out losses are not protected, and so are not shown."
        if card.epsilon_max
        else "**The last run had no differential privacy,** so no record that it trained on is protected."
    )
    yield (
        "The guarantee is for adding or removing one record, so a person with many records is protected less. It does"
        f" not cover what the weights have learned in any other training. {scope}"
    )


def _private_runs(runs: Sequence[PrivateRun]) -> Iterator[str]:
    count, total = sum(run.count for run in runs), total_epsilon(runs)
    if total is UNSET:
        yield "These weights have **no known overall guarantee,** because an earlier run's budget was not recorded."
    else:
        yield (
            f"The weights hold {pluralize(count, 'run')} with DP-SGD, within a total ε of {total:g} and a δ of at most"
            f" {count * DELTA_MAX:g}. A record that only one run trained on has that run's ε."
        )
    rows = [
        (
            f"{_escaped(run.name)} ({run.id[:16]})"
            + (f" and {run.count - 1:,} before it" if run.count > 1 else ""),
            "unknown" if run.epsilon is UNSET else f"{run.epsilon:g}",
        )
        for run in runs
    ]
    yield _table(("Run", "ε at most"), rows)


def _changes_section(record: TrainingRecord) -> Iterator[str]:
    if record.changes:
        yield "## Changes of plan"
        yield "\n".join(f"* {_escaped(text[0].upper() + text[1:])}." for text in record.changes)


def _earlier_section(earlier: EarlierSpec | None, unit: str) -> Iterator[str]:
    if earlier and earlier.runs:
        yield "## Earlier runs"
        yield "The model was trained in these runs first. The curve covers only the last run."
        yield "\n".join(
            f"* {_escaped(run.name)} ({run.id[:16]}): {f'{run.tokens:,} {unit}. ' if run.tokens else ''}"
            f"Data: {_escaped(run.data)}."
            for run in earlier.runs
        )


def _tokens_of(card: ModelCard) -> int:
    """Return this run's tokens behind the exported weights. The sum that merges declare includes rollbacks."""
    if card.record.rollbacks:
        return card.record.tokens
    return max(card.tokens, card.record.tokens) if card.merge == card.record.merges else card.tokens


def _result_section(card: ModelCard) -> Iterator[str]:
    if card.sentences:
        yield "## Result"
        yield "\n".join(f"* {_escaped(text[0].upper() + text[1:])}." for text in card.sentences)
        yield "## Model"


def _loss_section(record: TrainingRecord, *, has_result: bool) -> Iterator[str]:
    """Yield the paragraphs about the loss curves. The sample's figures are listed only for lack of a result."""
    if record.has_chart:
        yield "## Loss"
        yield f"![Loss by step]({CHART})"
    if record.held_out:
        yield (
            f"The held-out curve is the {'merged ' if record.merges else ''}model's loss"
            f" on a fixed sample of {record.sample_tokens:,} tokens"
            " from the exporting member's held-out data."
            " It can differ from the losses above, which cover all of that data."
        )
    if record.held_out and not has_result:
        rows = [
            (
                f"{point.merge:,}{' (best)' if point == record.best else ''}",
                f"{point.step:,}",
                f"{point.loss:.4f}",
            )
            for point in _points_to_list(record)
        ]
        first = 0 if record.merges else 1  # One-byte mode has no merges.
        yield _table(("Merge", "Step", "Held-out loss")[first:], [row[first:] for row in rows])


def _points_to_list(record: TrainingRecord) -> list[HeldOutPoint]:
    """Return evenly spaced points, including the first, the last and the best."""
    last, gaps = len(record.held_out) - 1, CURVE_ROWS_MAX - 2
    points = {record.held_out[round(row * last / gaps)] for row in range(gaps + 1)}
    return sorted(
        points if record.best is None else {*points, record.best}, key=lambda point: (point.step, point.merge)
    )


def _members_section(card: ModelCard) -> Iterator[str]:
    record = card.record
    if not record.members:
        return
    yield "## Contributions"
    rows = [
        (
            _escaped(m.label),
            "unknown" if m.tokens is None else f"{m.tokens:,}",
            f"{m.merges:,}",
            f"{m.share:.1%}",
            _last_cell(m, is_private=bool(card.epsilon_max)),
        )
        for m in record.members
    ]
    rows += [(f"{record.members_left_out:,} more", "", "", "", "")] if record.members_left_out else []
    last = "ε spent" if card.epsilon_max else "Data read"
    titles = (
        "Member",
        f"{card.unit.capitalize()} trained",
        "Merges",
        "Share",
        *([] if card.shared else [last]),
    )
    yield _table(titles, [row[: len(titles)] for row in rows])
    scope = "the whole run"
    if record.merges_counted < record.merges:
        scope = f"the {record.merges_counted:,} of {record.merges:,} merges that the exporting member saw"
    reported = "record counts and ε" if card.epsilon_max else "token counts and data read"
    yield (
        f"Members report their own names, {reported}. Share is a member's part of the merged"
        f" {card.unit}. Merges and shares cover {scope}{', and the earlier runs' if record.earlier else ''}."
    )


def _last_cell(member: MemberRow, *, is_private: bool) -> str:
    if is_private:
        return "unknown" if member.epsilon is None else epsilon_text(member.epsilon)
    return "unknown" if member.epochs is None else epochs_text(member.epochs)


def _table(titles: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    alignments = ["---", *["--:"] * (len(titles) - 1)]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in (titles, alignments, *rows))


def _escaped(text: str) -> str:
    return _SPECIAL.sub(r"\\\1", _printable(text)).replace("www.", r"www\.")


def _printable(text: str) -> str:
    return " ".join(visible(text, " ").split())

"""Writes a commented run spec that holds only what a user may want to edit. The other keys have their defaults."""

import re
from collections.abc import Iterator
from pathlib import Path

import msgspec
import tomli_w

from gossamer.common.errors import GossamerError
from gossamer.node.downloads.hub_data import HubName
from gossamer.training.spec.models import HuggingFaceSpec, MlpSpec
from gossamer.training.spec.pretraining import is_pretraining
from gossamer.training.spec.recommended import Table
from gossamer.training.spec.run_spec import (
    RunSpec,
    SpecError,
    parse_run_spec,
    spec_from_fields,
)

HEADER = """\
# A run spec. Nodes with the same spec form one swarm, so make any changes before the run starts.
# The manual's run spec reference lists the other keys, for example to merge less often."""

ALWAYS_WRITTEN = {
    "": ("recipe",),
    "model": ("kind", "layers", "width", "heads", "hidden", "context"),
    "lora": ("rank", "alpha", "target_modules"),
    "data": ("source",),
    "optimizer": ("kind", "learning_rate", "warmup_steps"),
    "train": ("steps", "batch"),
    "privacy": ("epsilon", "clip_norm"),
    "one_byte": ("step_size", "probes"),
}
"""Other keys are written only if they differ from their defaults."""

# The comment above each section. The other ABOUT_ tables override these.
ABOUT = {
    "model": "A byte-level GPT. Every member holds the full model.",
    "data": 'The source of Python\'s standard library. For your own text, set source = "text" and pass --data PATH.',
    "data.pairs": "Sentence pairs for the result, which this home keeps. Anyone who can join the run can read them.",
    "optimizer": "The inner optimizer. Set learning_rate as for a single machine.",
    "train": "The length of the schedule in local steps, and the batch size.",
    "schedule": "When members merge.",
    "exchange": "The steps between merges or exchanges.",
    "merge": "How merges are checked, and how long they wait for stragglers.",
    "outer": "The outer optimizer, which applies the members' average.",
    "card": "What the model card says about the data. Every member can read it.",
    "earlier": "The training behind the initial weights, for the model card. Every member can read it.",
}
ABOUT_OWN_DATA = {
    "text": "Each member supplies its own text with --data PATH (a file or a folder). It never leaves the machine.",
    "jsonl": "Each member supplies its own examples with --data PATH. In chats, only the answers are trained on.",
    "npz": "Each member supplies its own labelled examples with --data FILE.npz. They never leave the machine.",
}
ABOUT_TUNING = {
    "model": "A Hugging Face model, pinned to a commit of its repository. context: the sequence length in tokens.",
    "model.lora": "Only the LoRA adapters are trained, merged and sent. To train the full model, remove this section\n"
    "# and [optimizer].",
    "optimizer": "The inner optimizer. Set learning_rate as for one machine and a large model: the node scales it.",
    "train": "The length of the schedule in local steps. A step reads `batch` sequences of `context` tokens.",
}
ABOUT_SHARED_DATA = {
    "data": "Every member trains on the data below.",
    "data.shared": "Anyone who can join the run can download this data. To keep it private, remove this section.\n"
    "# People see the description before they join. The run ends early once all members have read `epochs`.",
}
ABOUT_ONE_BYTE = {
    "model.lora": "Each adapter has rank x rank trained values. A higher rank learns more, but needs more traffic.",
    "one_byte": "Members send one-byte probes instead of merging. step_size is calibrated, so it suits any model.\n"
    "# probes: the most that a member sends per step. Train only with people you trust.",
}
ABOUT_PRIVACY = {
    "model.lora": "Only the LoRA adapters are trained, merged and sent.",
    "train": "The length of the schedule in local steps. A step samples `batch` records on average.",
    "privacy": "Differential privacy. epsilon: the most that a member's records spend, including earlier runs.",
}
ABOUT_MLP = "A multi-layer perceptron. Every member holds the full model."
ABOUT_DIRECTORY = "A Hugging Face model in a local directory. Start the run with --base DIRECTORY."
ABOUT_KEYS = {
    "from_scratch": "only the config and the tokenizer are used. The weights start at random.",
    "train_rows": "the text's most frequent tokens, packed. Their embeddings and rows of the output head learn too.",
    "measure_forgetting": "the verdict also shows the loss on general text.",
    "replay": "the share of the tokens that rehearse what the untrained model writes. Remove it to train without.",
    "questions": "the result shows the model's answers to these, before and after the run.",
    "measure_earlier": "the verdict also shows the loss on this run's held-out text, and on general text.",
    "accumulate": "the number of such batches that make one step.",
    "recipe": "the version of the rules for which this file was written.",
    "stewards": "the peer ids of those who may end the run, roll it back or block a member (gossamer keys show).",
    "slowdown_max": "how many times as long the run may take to wait for a slow member with its own data.",
    "traffic_bytes_max": "what a member may send and receive together in 30 days. Remove it to lift the budget.",
    "patience": "stop early once the held-out loss has risen and has not improved for this many steps.",
}
"""The comment above a key, wherever it is written."""


def default_name(file: Path, model: str | None, shared_data: Path | None) -> str:
    """Return the file's name, unless that says nothing and the run shares a data set from the Hub."""

    def plain(text: str) -> str:
        return re.sub(r"[^a-z0-9._-]+", "-", text.lower()).strip("-._")

    on_hub = shared_data and HubName.of(shared_data)
    if not on_hub or plain(file.stem) != "run":
        return plain(file.stem)
    data = Path(on_hub.repository).name
    return plain(f"{plain(Path(model or 'gpt').name)[:28]}-{plain(data)}"[:48]) or "run"


def check_not_exists(file: Path) -> None:
    """Raise GossamerError if ``file`` exists. Call this before any slow inspection."""
    if file.exists():
        raise GossamerError(
            f"cannot write {file}: it exists",
            why="existing files are never overwritten",
            fix="name another file",
        )


def write_run(file: Path, spec: RunSpec) -> None:
    """Write ``spec`` with comments. Raises GossamerError, and writes nothing, if it could not be parsed back."""
    text = _with_comments(tomli_w.dumps(_fields_to_write(spec)), _section_comments(spec))
    parse_run_spec(text, origin=f"called {spec.name}")
    try:
        with file.open("x", encoding="utf-8") as out:
            out.write(text)
    except OSError as error:
        raise GossamerError(
            f"cannot write {file}: {error.strerror}",
            why="the run spec must be a new file",
            fix="name a new file in an existing folder that you can write to",
        ) from error


def _fields_to_write(spec: RunSpec) -> Table:
    """Return the fields of ``spec`` without those that make no difference when they are parsed."""
    fields: Table = msgspec.to_builtins(spec)
    if spec.one_byte:
        del fields["optimizer"]
    for table, key in list(_optional_keys(fields, "")):
        before = dict(table)
        if isinstance(table[key], dict) and table[key]:
            continue
        del table[key]
        if not _describes(fields, spec):
            table.clear()  # Keeps the order of the keys.
            table.update(before)
    return fields


def _optional_keys(table: Table, name: str) -> Iterator[tuple[Table, str]]:
    """Yield each key that may be omitted, with its table. A section follows its own keys."""
    for key, value in table.items():
        if isinstance(value, dict):
            yield from _optional_keys(value, key)
        if key not in ALWAYS_WRITTEN.get(name, ()):
            yield table, key


def _describes(fields: Table, spec: RunSpec) -> bool:
    try:
        return spec_from_fields(fields, origin="") == spec
    except SpecError:
        return False


def _section_comments(spec: RunSpec) -> dict[str, str]:
    about = ABOUT | {"data": ABOUT_OWN_DATA.get(str(spec.data.__struct_config__.tag), ABOUT["data"])}
    if spec.shared_data:
        about |= ABOUT_SHARED_DATA
    if isinstance(spec.model, MlpSpec):
        about["model"] = ABOUT_MLP
    if isinstance(spec.model, HuggingFaceSpec):
        about |= ABOUT_TUNING
        if is_pretraining(spec) and not spec.lora:
            about["optimizer"] = ABOUT["optimizer"]
        if not spec.model.name:
            about["model"] = ABOUT_DIRECTORY
    if spec.privacy:
        about |= ABOUT_PRIVACY
    return about | ABOUT_ONE_BYTE if spec.one_byte else about


def _with_comments(toml: str, about: dict[str, str]) -> str:
    lines = [HEADER]
    for line in toml.splitlines():
        if (section := line.strip("[]")) in about and line.startswith("["):
            lines.append(f"# {about[section]}")
        if (key := line.partition(" = ")[0]) in ABOUT_KEYS:
            lines.append(f"# {key}: {ABOUT_KEYS[key]}")
        lines.append(line)
    return "\n".join(lines) + "\n"

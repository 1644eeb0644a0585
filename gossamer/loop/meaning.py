"""Compares the settings that give the weights their meaning, such as the order of the classes. No I/O.

Only known settings count, because most of a config may differ between machines and library versions. Each is one line
of the run spec: its name, and its value in JSON or a hash of that.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from blake3 import blake3
from torch import nn

from gossamer.loop.discovery import ModelError, named_modules
from gossamer.training.spec.models import COMPARED_MAX

CONFIG_KEYS = ("id2label", "hidden_act", "activation_function", "num_attention_heads")
ADAPTER_KEYS = ("lora_alpha", "alpha_pattern", "use_rslora")
NAME_CHARS_MAX, VALUE_CHARS_MAX = 96, 144


def describe_settings(model: nn.Module, shared: Sequence[str], given: Mapping[str, object]) -> list[str]:
    """Return the ``given`` settings, and those of the modules that have a tensor whose name is in ``shared``."""
    values = dict(given)
    seen: set[int] = set()
    for prefix, module in named_modules(model):
        for attribute, source in vars(module).items():
            is_new = attribute in _READERS and id(source) not in seen
            if is_new and any(name.startswith(prefix) for name in shared):
                seen.add(id(source))
                for key, value in _READERS[attribute](source):
                    values.setdefault(f"{prefix}{attribute}.{key}", value)
    return [_line(name, value) for name, value in values.items() if value is not None][:COMPARED_MAX]


def check_settings(own: Sequence[str], theirs: Sequence[str], run: str) -> None:
    """Raise ModelError for the first setting that both have, with different values."""
    expected = dict(line.split("=", 1) for line in theirs)
    for name, value in (line.split("=", 1) for line in own):
        if expected.get(name, value) != value:
            raise ModelError(
                f"{name} is {value} here, and {expected[name]} in the run {run}",
                why="the same weights would mean something else to this member, so merging would harm the model",
                fix=[
                    "use the same value as the other members",
                    f"or, if the difference is harmless, pass compare={{{name!r}: None}}",
                ],
            )


def vocabulary_of(tokenizer: Any) -> object:
    """Return the tokens of a tokenizer or a processor with their ids, or None for anything else."""
    tokenizer = getattr(tokenizer, "tokenizer", tokenizer)
    try:
        return tokenizer.get_vocab()
    except AttributeError, NotImplementedError:
        return None


def _read_config(config: object) -> Iterator[tuple[str, object]]:
    for key in CONFIG_KEYS:
        value = getattr(config, key, None)
        if key == "id2label" and isinstance(value, Mapping):
            labels = {str(number): str(label) for number, label in value.items()}
            if any(
                label != f"LABEL_{number}" for number, label in labels.items()
            ):  # Placeholders say nothing.
                yield key, labels
        elif isinstance(value, str | int):
            yield key, value


def _read_adapters(configs: object) -> Iterator[tuple[str, object]]:
    for adapter, config in configs.items() if isinstance(configs, Mapping) else ():
        for key in ADAPTER_KEYS:
            yield f"{adapter}.{key}", getattr(config, key, None)


_READERS = {"config": _read_config, "peft_config": _read_adapters}


def _line(name: str, value: object) -> str:
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    try:
        text = json.dumps(value, sort_keys=True, default=lambda array: array.tolist())
    except (AttributeError, TypeError, ValueError) as error:
        raise ModelError(
            f"{name} cannot be compared with the other members' value",
            fix="pass numbers, strings, arrays, lists and dicts in compare",
        ) from error
    if len(text) > VALUE_CHARS_MAX:
        text = f"a value with the hash {blake3(text.encode()).hexdigest(8)}"
    return f"{json.dumps(str(name))[1:-1].replace('=', ' ')[-NAME_CHARS_MAX:]}={text}"

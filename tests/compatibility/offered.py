"""This version's public interface as plain data. ``python -m tests.compatibility.offered`` stores it.

``offered.json`` is a stored snapshot. Later versions may add to it, but never remove anything.
"""

import ast
import json
import re
from collections.abc import Iterator
from inspect import getsource
from pathlib import Path
from typing import Any, Literal, get_args, get_origin

import typer
from msgspec import inspect

from gossamer.cli.checks.finding import Finding
from gossamer.cli.exit_codes import ExitCode
from gossamer.cli.main import app
from gossamer.node.daemon.control.socket import METHODS
from gossamer.node.daemon.monitoring import metrics, series
from gossamer.node.home.config import NodeConfig
from gossamer.node.status import LogStatus, LogVerification, MergePreview, MergeReport, NodeStatus
from gossamer.training.spec.run_spec import RunSpec, parse_run_spec, run_id
from scripts.reference import python_api
from tests.compatibility.breaking import all_breaking_changes

LIST = Path(__file__).with_name("offered.json")
ANSWERS = {
    "status": NodeStatus,
    "merge now": MergeReport,
    "merge preview": MergePreview,
    "log show": LogStatus,
    "log verify": LogVerification,
    "doctor": Finding,
}
"""The types of the ``--json`` output, for the commands that have one."""

SPECS = tuple(
    f'name = "a"\nrecipe = 6\n{length}{keys}'
    for length in ("", "train.steps = 90000\n")
    for keys in (
        "",
        'schedule.preset = "every"\nouter = { kind = "nesterov", wire = "e3m0" }',
        'schedule.preset = "constant"\nouter.kind = "pairs"\noptimizer.kind = "sgd"',
        'data.source = "text"\none_byte = { pool = 64 }',
        'model = { kind = "mlp", inputs = 4, hidden = [4], classes = 2 }\ndata.source = "npz"',
        'model.kind = "huggingface"\ndata.source = "text"',
        'model = { kind = "huggingface", from_scratch = true }',
        'model = { kind = "huggingface", from_scratch = true }\nouter = { kind = "nesterov", shards = 4 }',
        'model = { kind = "huggingface", lora = {} }\ndata.source = "jsonl"',
        'model = { kind = "huggingface", lora = {} }\ndata.source = "jsonl"\nprivacy.epsilon = 3',
        'model = { kind = "huggingface", lora = {} }\ndata.source = "jsonl"\none_byte = {}',
    )
    if not (length and "privacy" in keys)
)
"""Specs whose run ids must never change. The id covers every default, and peers of all versions must agree on it."""


def offered() -> dict[str, Any]:
    return {
        "commands": dict(commands(typer.main.get_command(app), "gossamer")),
        "settings": keys(NodeConfig),
        "run spec": keys(RunSpec),
        "json": {command: keys(answer) for command, answer in ANSWERS.items()},
        "control socket": {method: keys(params) for method, params in METHODS.items()},
        "metrics": dict.fromkeys(
            re.findall(r'"(gossamer_\w+)"', getsource(series) + getsource(metrics)), True
        ),
        "exit codes": {code.name: code.value for code in ExitCode},
        "run ids": {toml: run_id(parse_run_spec(toml)).hex() for toml in SPECS},
        "python": dict(python_signatures()),
    }


def python_signatures() -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield each public class, method and property. ``arguments`` may be positional, and ``options`` may be named."""
    for name in python_api.PUBLIC:
        yield name, {}
        for path, function in python_api.members(name).items():
            arguments, options = [], {}
            for kind, each, default in python_api.parameters(function):
                if kind == "**":
                    options[kind] = {}
                    continue
                options[each.arg] = (
                    {"required": True} if default is None else {"default": ast.unparse(default)}
                )
                if kind == "positional":
                    arguments.append({"name": each.arg, "keyword": each.arg} | options[each.arg])
            is_property = python_api.is_property(function)
            yield path, {"property": True} if is_property else {"arguments": arguments, "options": options}


def commands(command: Any, path: str) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield each command with its arguments and options. ``takes`` is the number of values, or 0 for a flag."""
    for name, inner in getattr(command, "commands", {}).items():
        yield from commands(inner, f"{path} {name}")
    options, arguments = {}, []
    for each in command.params:
        description = {"takes": 0 if getattr(each, "is_flag", False) else each.nargs}
        if getattr(each, "multiple", False):
            description["often"] = True
        if each.required:
            description["required"] = True
        if choices := _choices(each):
            description["choices"] = choices
        if each.param_type_name == "argument":
            arguments.append({"name": each.name} | description)
        else:
            options |= dict.fromkeys([*each.opts, *each.secondary_opts], description)
    yield path, {"arguments": arguments, "options": options}


def _choices(parameter: Any) -> list[str]:
    """Return a parameter's choices, which typer stores in one of two places."""
    annotation = getattr(getattr(parameter, "type_descriptor", None), "annotation", None)
    named = get_args(annotation) if get_origin(annotation) is Literal else ()
    return [str(each) for each in getattr(getattr(parameter, "type", None), "choices", named)]


def keys(struct: Any) -> dict[str, Any]:
    """Return the allowed values of each key of a struct, by path. Tagged sections appear as ``outer[pairs].rate``."""
    return dict(_keys(inspect.type_info(struct), ""))


def _keys(node: Any, path: str) -> Iterator[tuple[str, dict[str, Any]]]:
    match node:
        case inspect.Metadata(type=inner):
            yield from _keys(inner, path)
        case inspect.StructType():
            if node.tag is not None:
                path = f"{path}[{node.tag}]"
            for field in node.fields:
                inner = f"{path}.{field.encode_name}".lstrip(".")
                yield inner, _allowed_values(field.type) | ({"required": True} if field.required else {})
                yield from _keys(field.type, inner)
        case inspect.UnionType(types=types):
            for each in types:
                yield from _keys(each, path)
        case inspect.ListType(item_type=item) | inspect.VarTupleType(item_type=item):
            yield from _keys(item, path)


def _allowed_values(node: Any) -> dict[str, Any]:
    """Return the types, choices and bounds of a field."""
    if isinstance(node, inspect.Metadata):
        return _allowed_values(node.type)
    if isinstance(node, inspect.UnionType):
        merged: dict[str, Any] = {}
        for each in node.types:
            for key, value in _allowed_values(each).items():
                merged[key] = sorted({*merged.get(key, []), *value}) if isinstance(value, list) else value
        return merged
    if isinstance(node, inspect.LiteralType):
        return {"choices": [str(value) for value in node.values]}
    kind = type(node).__name__.removesuffix("Type").lower()
    bounds = {key: getattr(node, key, None) for key in ("gt", "ge", "lt", "le", "min_length", "max_length")}
    return {"kinds": [kind]} | {key: value for key, value in bounds.items() if value is not None}


def as_text(interface: dict[str, Any]) -> str:
    """Format JSON with one entry per line, to keep diffs readable."""
    sections = []
    for name, entries in interface.items():
        lines = [f"  {json.dumps(key)}: {json.dumps(value)}" for key, value in entries.items()]
        sections.append(f" {json.dumps(name)}: {{\n" + ",\n".join(lines) + "\n }")
    return "{\n" + ",\n".join(sections) + "\n}"


if __name__ == "__main__":
    text = as_text(offered())
    if changes := all_breaking_changes(json.loads(LIST.read_text()), json.loads(text)):
        raise SystemExit("\n".join(["these changes would break existing users:", *changes]))
    LIST.write_text(text + "\n")

"""Load built-in and user scenarios, write them as TOML, and apply ``--set`` overrides and experiment variants.

This module checks scenarios only against their schema. ``netsim.plan.validation`` checks whether they can run.
"""

import re
import tomllib
from collections.abc import Iterable, Mapping
from importlib import resources
from pathlib import Path
from typing import Any

import msgspec
import tomli_w
from msgspec.structs import replace

from gossamer.common.errors import GossamerError
from gossamer.common.schema_errors import explain, fields_of, nearest, with_default_kinds
from gossamer.netsim.scenario import Scenario
from gossamer.training.spec.recommended import Table, defaults_for, with_defaults

SCENARIO_BYTES_MAX = 256 << 10

_BARE_WORD = re.compile(r"[A-Za-z0-9_./ +:-]*")
_INDEX = re.compile(r"\[(\d+)\]")


class ScenarioError(GossamerError):
    """A scenario is invalid or cannot be run."""


def builtin_names() -> list[str]:
    names = [path.relative_to(_folder()).with_suffix("").as_posix() for path in _folder().rglob("*.toml")]
    return sorted(names, key=lambda name: ("/" in name, name))


def load_scenario(name: str) -> Scenario:
    """Load the built-in scenario or the file called ``name``. Raises ScenarioError."""
    if name in builtin_names():
        return parse_scenario((_folder() / f"{name}.toml").read_text("utf-8"), origin=name)
    path = Path(name)
    if path.suffix != ".toml" and not path.is_file():
        near = nearest(name, builtin_names())
        raise ScenarioError(
            f"there is no scenario {name}",
            why=f"gossamer comes with {', '.join(builtin_names())}; anything else is the path of a TOML file",
            fix=f"did you mean {near}?" if near else "gossamer sim ls",
        )
    try:
        with path.open("rb") as file:
            toml = file.read(SCENARIO_BYTES_MAX + 1).decode()
    except OSError as error:
        raise ScenarioError(
            f"cannot read the scenario {name}: {error.strerror}",
            why="a scenario is one TOML file, or the name of one that comes with gossamer",
            fix=_did_you_mean(path) or "gossamer sim ls",
        ) from error
    except UnicodeDecodeError as error:
        raise _unusable(name, "it is not UTF-8 text") from error
    return parse_scenario(toml, origin=name)


def parse_scenario(toml: str, *, origin: str = "given as text") -> Scenario:
    """Parse a scenario from TOML. ``origin`` identifies it in errors. Raises ScenarioError."""
    if len(toml.encode()) > SCENARIO_BYTES_MAX:
        raise _unusable(origin, f"it is longer than {SCENARIO_BYTES_MAX:,} bytes")
    try:
        return _to_scenario(tomllib.loads(toml), origin)
    except tomllib.TOMLDecodeError as error:
        raise _unusable(origin, f"it is not TOML: {error}") from error


def scenario_as_toml(scenario: Scenario) -> str:
    """Return ``scenario`` as TOML with every key explicit, so that later changes to defaults do not affect it."""
    return tomli_w.dumps(_without_none(msgspec.to_builtins(scenario)))


def parse_changes(settings: Iterable[str]) -> dict[str, Any]:
    """Parse ``--set a.b.c=value`` arguments. Values are TOML, and bare words are strings. Raises ScenarioError."""
    changes: dict[str, Any] = {}
    for setting in settings:
        key, equals, text = setting.partition("=")
        key = key.strip()
        if not equals or not key:
            raise ScenarioError(
                f"cannot use --set {setting}",
                why="a change names a key of the scenario and its value",
                fix="for example --set churn.per_hour=0.8 or --set fault.0.at_s=5",
            )
        changes[key] = _parse_value(text.strip(), setting)
    return changes


def with_changes(scenario: Scenario, changes: Mapping[str, Any]) -> Scenario:
    """Return ``scenario`` with the given dotted keys overridden. Raises ScenarioError."""
    if not changes:
        return scenario
    data = _without_defaults(scenario)
    data["run"] = _relative_to_defaults(data["run"], msgspec.to_builtins(scenario.run))
    for key, value in changes.items():
        _set_key(data, key, value)
    return _to_scenario(data, f"{scenario.name} with {', '.join(changes)} changed")


def variant_of(scenario: Scenario, name: str) -> Scenario:
    """Return the experiment's variant ``name``, or ``scenario`` itself if ``name`` is empty. Raises ScenarioError."""
    if not name:
        return scenario
    variants = scenario.experiment.variants if scenario.experiment else ()
    for variant in variants:
        if variant.name == name:
            return with_changes(scenario, variant.change)
    names = [variant.name for variant in variants]
    raise ScenarioError(
        f"the scenario {scenario.name} has no variant {name}",
        why=f"its variants are {', '.join(names)}" if names else "it compares no variants",
        fix=f"use --variant {nearest(name, names) or names[0]}" if names else "leave out --variant",
    )


def small_form(scenario: Scenario) -> Scenario:
    """Return the scenario with its ``--small`` overrides, and only the small variants. Raises ScenarioError."""
    assert scenario.experiment is not None, "only experiments have a small form"
    small = with_changes(scenario, scenario.experiment.small)
    assert small.experiment is not None
    variants = tuple(variant for variant in small.experiment.variants if variant.small)
    if not variants:
        raise ScenarioError(
            f"no variant of {scenario.name} belongs to its small form",
            why="an experiment without variants compares nothing",
            fix="remove small = false from at least one cheap variant",
        )
    return replace(small, experiment=replace(small.experiment, variants=variants))


def _folder() -> Path:
    # The package is always installed as a directory, because it is not marked zip-safe.
    return Path(str(resources.files("gossamer.netsim"))) / "scenarios"


def _to_scenario(data: dict[str, Any], origin: str) -> Scenario:
    if isinstance(run := data.get("run"), dict):
        data = data | {"run": with_defaults(run, defaults_for(run))}
    data = with_default_kinds(data, Scenario)
    try:
        return msgspec.convert(data, Scenario)
    except msgspec.ValidationError as error:
        problem = explain(error, data, Scenario)
        raise ScenarioError(
            f"cannot use the scenario {origin}: {problem.what}", why=problem.why, fix=problem.fix
        ) from error


def _unusable(origin: str, reason: str) -> ScenarioError:
    return ScenarioError(
        f"cannot use the scenario {origin}: {reason}",
        why="a scenario is one TOML file",
        fix="correct the file, or start from one that comes with gossamer: gossamer sim ls",
    )


def _did_you_mean(path: Path) -> str:
    near = nearest(path.stem, [name.rpartition("/")[2] for name in builtin_names()])
    sibling = nearest(path.name, [other.name for other in path.parent.glob("*.toml")])
    suggestion = str(path.parent / sibling) if sibling else near
    return f"did you mean {suggestion}?" if suggestion else ""


def _parse_value(text: str, setting: str) -> Any:
    try:
        document = tomllib.loads(f"value = {text}")
        if len(document) > 1:
            raise tomllib.TOMLDecodeError("it is more than one value")
    except tomllib.TOMLDecodeError as error:
        if _BARE_WORD.fullmatch(text):
            return text
        raise ScenarioError(
            f"cannot use --set {setting}: {error}",
            why="the value is read as TOML, bare words as text",
            fix="""quote the whole argument, for example --set 'network.latency_s=[0.01, 0.2]'""",
        ) from error
    return document["value"]


def _set_key(data: dict[str, Any], key: str, value: Any) -> None:
    """Set the dotted ``key`` in ``data``. Unknown keys are rejected later, during conversion."""
    container: Any = data
    *sections, last = steps = _INDEX.sub(r".\1", key).split(".")
    for number, step in enumerate(sections):
        missing: list[Any] | dict[str, Any] = [] if steps[number + 1].isdecimal() else {}
        if isinstance(container, list):
            container = container[_list_index(container, step, key)]
        else:
            container = container.setdefault(step, missing)
        if not isinstance(container, dict | list):
            raise ScenarioError(
                f"cannot set {key}: {'.'.join(sections[: number + 1])} is a value",
                why="only sections and lists contain keys",
                fix=f"set {'.'.join(sections[: number + 1])} as a whole",
            )
    if isinstance(container, list):
        container[_list_index(container, last, key)] = value
    else:
        container[last] = value


def _list_index(items: list[Any], step: str, key: str) -> int:
    if step.isdecimal() and int(step) < len(items):
        return int(step)
    raise ScenarioError(
        f"cannot set {key}: there is no {step} in that list",
        why=f"its indices are 0 to {len(items) - 1}" if items else "the list is empty",
        fix="use an existing index, or set the whole list",
    )


def _without_defaults(value: Any) -> Any:
    """Convert ``value`` to builtins without default values, so that changing a ``kind`` leaves no stale keys."""
    if isinstance(value, tuple | list):
        return [_without_defaults(item) for item in value]
    if not isinstance(value, msgspec.Struct):
        return msgspec.to_builtins(value)
    config = value.__struct_config__
    plain = {config.tag_field: config.tag} if config.tag_field is not None else {}
    for field in fields_of(type(value)):
        if (inner := getattr(value, field.name)) != field.default:
            plain[field.encode_name] = _without_defaults(inner)
    return plain


def _relative_to_defaults(short: Table, full: Table) -> Table:
    """Return the run ``short`` with exactly those keys of ``defaults_for`` that have other values in ``full``."""
    run = dict(short)
    for name, defaults in defaults_for(full).items():
        if not isinstance(defaults, dict):
            run[name] = full[name]
            continue
        own = run.get(name, {})
        same_kind = full[name].get("kind") == defaults.get("kind")
        run[name] = {
            key: own.get(key, value)
            for key, value in full[name].items()
            if key == "kind" or (value != defaults[key] if same_kind and key in defaults else key in own)
        }
    return run


def _without_none(value: Any) -> Any:
    """Drop keys whose value is None, because TOML has no null."""
    if isinstance(value, dict):
        return {key: _without_none(inner) for key, inner in value.items() if inner is not None}
    if isinstance(value, list | tuple):
        return [_without_none(inner) for inner in value]
    return value

"""Loads settings from config.toml, the environment and command-line flags, in increasing order of precedence."""

import difflib
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import get_args

import msgspec

from gossamer.common.system import shell
from gossamer.common.units import Period, parse_bytes
from gossamer.common.user_text import UnreadableText, decode_text, parse_toml
from gossamer.node.home.config import (
    SETTING_TYPES,
    ConfigError,
    NodeConfig,
    describe_settings,
    parse_part,
)

ENVIRONMENT_PREFIX = "GOSSAMER_"
_NOT_SETTINGS = frozenset({"GOSSAMER_HOME"})
_MAY_BE_EMPTY = ("name", "display_name", "announce", "allow", "swarms", "advertise", "measure")
"""Settings for which an empty string is a valid value. For all others, an empty environment variable is ignored."""
_PERIODS: dict[str, Period] = {"per_s_max": "second", "per_day_max": "day", "per_month_max": "month"}
_OPTIONAL = (Path | None, str | None, tuple[int, int] | None)
"""Types of the settings without a default. An empty string in the file leaves them unset, as in ``config show``."""


@dataclass(frozen=True, slots=True)
class LoadedConfig:
    config: NodeConfig
    origins: Mapping[str, str]

    @property
    def may_change_port(self) -> bool:
        """Whether the user has neither chosen a port nor, as ``announce`` implies, forwarded the default one."""
        return self.origins["listen"] == "default" and not self.config.announce


def load_config(
    file: Path, environ: Mapping[str, str], flags: Mapping[str, object | None] | None = None
) -> LoadedConfig:
    """Return the effective settings. Flags that are None are ignored, and ``file`` need not exist.

    Raises ConfigError for invalid TOML, an unknown key or an out-of-range value.
    """
    values: dict[str, object] = {}
    origins = dict.fromkeys(NodeConfig.__struct_fields__, "default")
    for key, origin, value in [
        *_from_file(file),
        *_from_environment(environ),
        *(
            (key, "--" + key.removesuffix("_path").replace("_", "-"), value)
            for key, value in (flags or {}).items()
        ),
    ]:
        if value is None:
            continue
        if key not in origins:
            raise _unknown_key(key, origin)
        if value == "" and key not in _MAY_BE_EMPTY:
            if origin.startswith("--"):
                raise ConfigError(
                    f"{origin} is empty",
                    why="the command may use a shell variable that is not set",
                    fix=[f"give it a value: {origin} VALUE", f"or leave {origin} out"],
                )
            if origin in environ or SETTING_TYPES[key].__origin__ in _OPTIONAL:
                continue
        values[key] = _convert(key, value, origin)
        origins[key] = origin
    return LoadedConfig(NodeConfig(**values), origins)  # type: ignore[arg-type]


def _from_file(file: Path) -> list[tuple[str, str, object]]:
    try:
        text = decode_text(file.read_bytes())
        table = parse_toml(text)
    except FileNotFoundError:
        return []
    except OSError as error:
        raise _unreadable(
            file, error.strerror or str(error), f"check its owner and permissions: {shell.permissions(file)}"
        ) from error
    except UnreadableText as error:
        raise _unreadable(file, str(error), error.fix(file)) from error
    entries: list[tuple[str, str, object]] = []
    for name, value in table.items():
        origin = f"{file}:{_line_number(name, text)}"
        if isinstance(value, dict):
            entries += [(f"{name}_{key}", origin, inner) for key, inner in value.items()]
        else:
            entries.append((name, origin, value))
    return entries


def _unreadable(file: Path, reason: str, fix: str) -> ConfigError:
    return ConfigError(
        f"cannot read {file}: {reason}", why="the node cannot start without its settings", fix=fix
    )


def _from_environment(environ: Mapping[str, str]) -> list[tuple[str, str, object]]:
    # Kubernetes sets GOSSAMER_SERVICE_HOST, GOSSAMER_PORT and so on in every pod if a service is named gossamer.
    services = [name.removesuffix("_SERVICE_HOST") for name in environ if name.endswith("_SERVICE_HOST")]
    injected = tuple(f"{service}_{word}" for service in services for word in ("SERVICE_", "PORT"))
    return [
        (name.removeprefix(ENVIRONMENT_PREFIX).lower(), name, environ[name])
        for name in sorted(environ)
        if name.startswith(ENVIRONMENT_PREFIX) and name not in _NOT_SETTINGS and not name.startswith(injected)
    ]


def _convert(key: str, written: object, origin: str) -> object:
    value = written
    try:
        if isinstance(value, str):
            if "bytes" in key:
                value = parse_bytes(value, _PERIODS.get(key.partition("_bytes_")[2]))
            elif key == "part":
                value = parse_part(value)
            elif Ellipsis in get_args(SETTING_TYPES[key].__origin__):
                value = [item.strip() for item in value.split(",") if item.strip()]
        converted = msgspec.convert(
            value, SETTING_TYPES[key], strict=False, dec_hook=lambda kind, plain: kind(plain)
        )
        NodeConfig(**{key: converted})  # Runs the checks in __post_init__.
        return converted.expanduser() if isinstance(converted, Path) else converted
    except (msgspec.ValidationError, ValueError, RuntimeError) as error:
        raise ConfigError(
            f"{origin}: {key} = {written!r}: {error}",
            why=describe_settings()[key][0],
            fix="see every setting with its value: gossamer config show",
        ) from error


def _unknown_key(key: str, origin: str) -> ConfigError:
    near = difflib.get_close_matches(key, NodeConfig.__struct_fields__, n=1)
    return ConfigError(
        f"{origin}: unknown setting {key!r}",
        why="unknown settings are rejected so that typos do not go unnoticed",
        fix=f"did you mean {near[0]}?" if near else "list all settings: gossamer config show",
    )


def _line_number(key: str, text: str) -> int:
    pattern = re.compile(rf"\s*(\[+\s*)?[\"']?{re.escape(key)}\b")
    return next((number for number, line in enumerate(text.splitlines(), 1) if pattern.match(line)), 1)

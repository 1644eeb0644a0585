"""Removes the paths that libraries leave in a model's configs. They reveal login names, and work nowhere else."""

import json
import re
from typing import Any

from gossamer.training.models.definition.pretrained_config import as_json

_PATH_KEY = re.compile(r"(^|_)(file|path|dir|directory|folder|model|name|checkpoint|tower)s?$", re.IGNORECASE)
_ROOT = re.compile(r"/|~[/\\]|[A-Za-z]:[/\\]|\\\\")
_DEEP_PATH = re.compile(r"(/|~/|[A-Za-z]:[/\\]|\\\\)[\w.-]+([/\\][\w .@-]+){2,}[/\\]?")
_TOKEN_KEY = re.compile("token$|tokens|^content$|template")


def without_paths(config: str) -> str:
    """Return the JSON object ``config`` without the keys whose values are absolute paths."""
    fields = json.loads(config)
    kept = _without_paths(fields)
    return config if json.dumps(kept) == json.dumps(fields) else as_json(kept)


def _without_paths(value: Any) -> Any:
    if isinstance(value, list):
        return [_without_paths(item) for item in value]
    if isinstance(value, dict):
        return {key: _without_paths(item) for key, item in value.items() if not _is_path(key, item)}
    return value


def _is_path(key: str, value: object) -> bool:
    """A token or a prompt may start with a slash too."""
    if isinstance(value, list):
        return any(_is_path(key, item) for item in value if isinstance(item, str))
    if not isinstance(value, str) or _TOKEN_KEY.search(key):
        return False
    return bool(_DEEP_PATH.fullmatch(value) or (_PATH_KEY.search(key) and _ROOT.match(value)))

"""Specs for tests of the methods that the defaults replace, such as exchanges, fixed schedules and plain merges."""

import tomllib

import msgspec

from gossamer.common.schema_errors import with_default_kinds
from gossamer.training.spec.run_spec import RunSpec


def plain_spec(toml: str) -> RunSpec:
    """Return what ``RunSpec(...)`` would for these keys: whatever ``toml`` does not turn on is off."""
    return msgspec.convert(with_default_kinds(tomllib.loads(toml), RunSpec), RunSpec)

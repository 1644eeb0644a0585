"""Generate docs/SETTINGS.md from the node's settings and limits."""

import dataclasses
import inspect
import re
from collections.abc import Iterator

from msgspec import inspect as schema

from gossamer.common.limits import Limits
from gossamer.node.home.config import LIVE_NOTE, LIVE_SETTINGS, NodeConfig, describe_settings
from gossamer.node.home.config_file import ENVIRONMENT_PREFIX
from scripts.reference.rendering import attribute_docs, page, prose, table, type_text

INTRODUCTION = f"""
Settings belong to one machine: ports, disk, device and bandwidth. Everything that the members of a swarm must agree on
is in the [run spec](RUN-SPEC.md) instead.

A command-line option overrides the environment variable, which overrides `config.toml`, which overrides the default.
A run [remembers its options](JOINING.md#resuming), until you change the corresponding setting.
A node rejects unknown settings. It follows changes to those marked *live* while it runs.
Other changes await a restart, as `gossamer status` and `gossamer config show` then say.

```sh
gossamer init            # writes a config.toml with every setting commented out
gossamer config paths    # shows where that file is
gossamer config show     # shows each setting's value and where it comes from
```

* A size is in bytes and a rate in bytes per second, unless it has a unit, as in `"20 GiB"` or `"8 Mbit/s"`.
* A setting's environment variable is `{ENVIRONMENT_PREFIX}` and its name in capitals.
  In a variable, separate the items of a list with commas.
* Settings that share their first word can be grouped in a table: `listen` under `[metrics]` is `metrics_listen`.
* `GOSSAMER_HOME`, like `--home`, selects the node's home directory. It cannot be set in the file.
"""
LIMITS = """
These bounds cap what a peer can make a node store, send or wait for. They are fixed: no setting changes them.
`gossamer config limits` prints them. Names that end in `_s` or `_s_max` are in seconds.
"""


def render() -> str:
    return page(
        "Settings reference",
        INTRODUCTION,
        "## Settings",
        table(["Setting", "Type", "Default", "Description"], _settings()),
        "## Limits",
        LIMITS,
        *_limits(),
    )


def _settings() -> Iterator[list[str]]:
    info = schema.type_info(NodeConfig)
    assert isinstance(info, schema.StructType)
    descriptions = describe_settings()
    for field in info.fields:
        description, value = descriptions[field.name]
        default = f"`{value}`"
        if field.name == "name":
            default = "the host name"
        elif field.default is None:
            default, description = "not set", f"{description} Example: `{value}`."
        name = f"`{field.name}`" + (" (live)" if field.name in LIVE_SETTINGS else "")
        yield [name, _kind(field), default, prose(description.replace(LIVE_NOTE, ""))]


def _kind(field: schema.Field) -> str:
    if "bytes" in field.name:
        return "rate" if "bytes_per_s" in field.name else "size"
    return "string" if field.name == "part" else type_text(field.type)


def _limits() -> Iterator[str]:
    """Yield a heading and a table for each group of limits; comments in the class separate the groups."""
    docs = attribute_docs(Limits)
    defaults = dataclasses.asdict(Limits())
    _, *parts = re.split(r"\n\n    # (.+)\n", inspect.getsource(Limits))
    for heading, body in zip(parts[::2], parts[1::2], strict=True):
        names = [name for name in re.findall(r"^    (\w+):", body, re.MULTILINE) if name in defaults]
        yield f"### {heading[0].upper()}{heading[1:].rstrip('.')}"
        # Later paragraphs explain the values to readers of the code.
        summaries = {name: docs[name].split("\n\n")[0] for name in names}
        rows = ([f"`{name}`", _limit(name, defaults[name]), prose(summaries[name])] for name in names)
        yield table(["Limit", "Value", "Description"], rows)


def _limit(name: str, value: float) -> str:
    for unit, size in (("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)):
        if "bytes" in name and value % size == 0:
            return f"{value // size} {unit}"
    return f"{value:,g}"

"""Remembers what each form of the base model costs on this node, so that it is measured once."""

from contextlib import suppress
from pathlib import Path

import msgspec

from gossamer.node.home import run_files
from gossamer.training.inner.checks.rounding_cost import is_costly
from gossamer.training.models.formats.table import BaseDtype

FILE = run_files.ROUNDING

type Costs = dict[BaseDtype, float]


def rounding_costs(run_folder: Path, device_type: str) -> Costs:
    try:
        stored = msgspec.json.decode((run_folder / FILE).read_bytes(), type=dict[str, Costs])
    except OSError, ValueError, msgspec.DecodeError:
        return {}
    return stored.get(device_type, {})


def remember_costs(run_folder: Path, device_type: str, costs: Costs) -> None:
    with suppress(OSError):  # A node must start on a full disk, which it reports by itself.
        (run_folder / FILE).write_bytes(msgspec.json.encode({device_type: costs}))


def costly_forms(costs: Costs) -> frozenset[BaseDtype]:
    return frozenset(form for form, cost in costs.items() if is_costly(form, cost))

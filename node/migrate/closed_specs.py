"""Decodes the specs of closed runs, with the few rules that reading their merges needs."""

from typing import ClassVar

from msgspec.structs import replace

from gossamer.training.spec.models import UNCHECKED_GROUP, CustomSpec
from gossamer.training.spec.recommended import Table
from gossamer.training.spec.run_spec import RunSpec, is_current, spec_with_bytes, stored_fields

FIRST = 1
"""The recipe of a spec that names none."""


class ClosedSpec(RunSpec, frozen=True):
    is_closed: ClassVar[bool] = True

    @property
    def large_partitions_max(self) -> int:
        return 8 if self.recipe == FIRST else super().large_partitions_max

    @property
    def even_merge_points(self) -> int:
        return min(super().even_merge_points, 10_000) if self.recipe <= 2 else super().even_merge_points

    @property
    def counts_steps_equally(self) -> bool:
        return self.recipe >= 4 and super().counts_steps_equally


def stored_spec(data: bytes) -> RunSpec:
    """Decode the spec of any release. Raises SpecError."""
    fields = stored_fields(data)
    kind = RunSpec if is_current(fields) and not has_split_recipe(fields) else ClosedSpec
    return spec_with_bytes(kind, {"recipe": FIRST} | without_split_recipe(fields), data)


def has_split_recipe(fields: Table) -> bool:
    """Return whether a continued run has kept the reader of an earlier recipe."""
    return isinstance(data := fields.get("data"), dict) and "split_recipe" in data


def without_split_recipe(fields: Table) -> Table:
    if not has_split_recipe(fields):
        return fields
    return fields | {"data": {key: value for key, value in fields["data"].items() if key != "split_recipe"}}


def for_replay(spec: RunSpec) -> RunSpec:
    """Return a spec whose outer steps are those that ``spec`` took. In recipe 1, no newcomer scaled them."""
    if spec.recipe == FIRST and spec.merge.newcomers:
        return replace(spec, merge=replace(spec.merge, newcomers="light"))
    return spec


def with_usable_fingerprints(spec: RunSpec) -> RunSpec:
    """Recipe 1 hashed a program's frozen tensors, and a hash cannot be compared with a projection."""
    if spec.recipe == FIRST and isinstance(model := spec.model, CustomSpec):
        return replace(spec, model=replace(model, frozen=(UNCHECKED_GROUP,) * len(model.frozen)))
    return spec

"""Finds the tensors of a user's model, and compares them with a run's. Names omit the wrappers around modules."""

import fnmatch
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import cast

import torch
from torch import Tensor, nn
from torch.nn.parallel import DataParallel, DistributedDataParallel

from gossamer.common.errors import GossamerError
from gossamer.loop.ranks import local_part
from gossamer.training.layout import kind_of
from gossamer.training.spec.tensor_table import COUNTER, Kind, TensorEntry

_WRAPPED = ("_orig_mod", "_checkpoint_wrapped_module")
"""The attributes under which ``torch.compile`` and activation checkpointing keep the module that they wrap."""
OUTSIDE = "optimizer_params."
"""The parameters that an optimizer has and the model lacks are numbered under this name."""
LEADING_VALUES = 16
MASK_VALUE_MIN = 1e15
"""A buffer with a value this large is a mask or an unset bound, and cannot be averaged."""


class ModelError(GossamerError):
    """The user's model cannot be merged, or is not the run's model."""


@dataclass(slots=True, eq=False)
class FoundTensor:
    name: str
    owner: nn.Module
    attribute: str
    kind: Kind
    aliases: list[str] = field(default_factory=list)

    @property
    def tensor(self) -> Tensor:
        """The tensor that the module has now. A module may replace its buffers, and moving it replaces them all."""
        owner = self.owner
        tensor = (
            owner._buffers[self.attribute] if self.kind == "buffer" else owner._parameters[self.attribute]
        )
        assert tensor is not None
        return tensor

    @property
    def entry(self) -> TensorEntry:
        shape = (*self.tensor.shape, *([2] if self.tensor.is_complex() else []))
        return TensorEntry(self.name, shape, self.kind, tuple(self.aliases))


@dataclass(frozen=True, slots=True)
class FoundTensors:
    merged: list[FoundTensor]
    """The trainable parameters, followed by the buffers."""
    frozen: list[FoundTensor]
    unaveraged: list[FoundTensor]
    """The other buffers: indices, flags and masks."""


def find_tensors(model: nn.Module, local: Sequence[str], optimized: Sequence[Tensor] = ()) -> FoundTensors:
    """Return the tensors whose names match none of the ``local`` patterns. Raises ModelError."""
    found: dict[int, FoundTensor] = {}
    unused = set(local)
    for each in (*_walk(model, ""), *_walk(_outside(model, optimized), OUTSIDE)):
        if (known := found.get(id(each.tensor))) is not None:
            known.aliases.append(each.name)
        else:
            found[id(each.tensor)] = each
    kept = []
    for each in found.values():
        matched = {pattern for pattern in local if fnmatch.filter([each.name, *each.aliases], pattern)}
        unused -= matched
        kept += [] if matched else [each]
    if unused:
        raise ModelError(
            f"the pattern {min(unused)!r} in local matches no tensor of the model",
            fix="use shell patterns on the names in model.state_dict(), such as 'teacher.*'",
        )
    for each in kept:
        _check_materialized(each)
    kept = [each for each in kept if each.tensor.numel()]
    parameters = [each for each in kept if each.kind != "buffer"]
    trained = [each for each in parameters if each.tensor.requires_grad]
    if not trained:
        raise ModelError(
            "the model has no trainable parameters", fix="set requires_grad on the ones to train"
        )
    buffers = [each for each in kept if each.kind == "buffer" and _can_average(each)]
    frozen = [each for each in parameters if not each.tensor.requires_grad]
    unaveraged = [each for each in kept if each.kind == "buffer" and each not in buffers]
    return FoundTensors(trained + buffers, frozen, unaveraged)


def _outside(model: nn.Module, optimized: Sequence[Tensor]) -> nn.Module:
    """Return a module with the trainable tensors that ``model`` lacks, such as the parameters of a loss."""
    own, holder = set(map(id, (*model.parameters(), *model.buffers()))), nn.Module()
    others = {id(each): each for each in optimized if id(each) not in own and each.requires_grad}
    for number, tensor in enumerate(others.values()):
        holder._parameters[str(number)] = cast(nn.Parameter, tensor)
    return holder


def named_modules(module: nn.Module, prefix: str = "") -> Iterator[tuple[str, nn.Module]]:
    """Yield each module with the prefix of its tensors' names."""
    yield prefix, module
    is_parallel = isinstance(module, DataParallel | DistributedDataParallel)
    for name, child in module._modules.items():
        if child is not None:
            yield from named_modules(child, prefix if is_parallel or name in _WRAPPED else f"{prefix}{name}.")


def _walk(model: nn.Module, root: str) -> Iterator[FoundTensor]:
    for prefix, module in named_modules(model, root):
        yield from _own_tensors(module, prefix)


def _own_tensors(module: nn.Module, prefix: str) -> Iterator[FoundTensor]:
    if type(module).__name__ == "FullyShardedDataParallel":
        raise ModelError(
            "the model is wrapped in FullyShardedDataParallel",
            why="it hides the parameters in flat shards",
            fix="use FSDP2 instead: torch.distributed.fsdp.fully_shard",
        )
    for name, parameter in module._parameters.items():
        if parameter is not None:
            kind = "weight" if nn.parameter.is_lazy(parameter) else kind_of(module, parameter)
            yield FoundTensor(prefix + name, module, name, kind)
    for name, buffer in module._buffers.items():
        if buffer is not None and name not in module._non_persistent_buffers_set:
            yield FoundTensor(prefix + name, module, name, "buffer")


def _check_materialized(found: FoundTensor) -> None:
    if nn.parameter.is_lazy(found.tensor) or found.tensor.is_meta:
        raise ModelError(
            f"{found.name} has no values yet",
            why="it belongs to a lazy module, or is on the meta device",
            fix="load the model, and run it once if it has lazy modules, before it joins the swarm",
        )


def _can_average(buffer: FoundTensor) -> bool:
    """Return False for indices, flags and masks, whose mean makes no sense."""
    tensor = buffer.tensor
    if tensor.is_floating_point():
        return tensor.layout == torch.strided and bool(tensor.abs().max().float() < MASK_VALUE_MIN)
    return buffer.attribute == COUNTER


def copies_of(trained: list[FoundTensor], frozen: list[FoundTensor]) -> set[str]:
    """Return the names of the ``frozen`` parameters that equal a trained one, like a new EMA or target network."""

    def key(each: FoundTensor) -> tuple[object, ...]:
        return each.tensor.shape, *local_part(each.tensor).flatten()[:LEADING_VALUES].tolist()

    shapes = {each.tensor.shape for each in frozen} & {each.tensor.shape for each in trained}
    originals = {key(each) for each in trained if each.kind != "buffer" and each.tensor.shape in shapes}
    varied = {original for original in originals if len(set(original[1:])) > 1 or len(original) == 2}
    return {each.name for each in frozen if each.tensor.shape in shapes and key(each) in varied}


def in_order_of(entries: Sequence[TensorEntry], merged: Sequence[FoundTensor], run: str) -> list[FoundTensor]:
    """Return ``merged`` in the order of the run's ``entries``. Raises ModelError, which names the first difference."""
    by_name = {each.name: each for each in merged}
    for entry in entries:
        if (own := by_name.get(entry.name)) is None or (own.kind == "buffer") != (entry.kind == "buffer"):
            what = "buffer" if entry.kind == "buffer" else "trainable parameter"
            raise _differs(run, f"the run has a {what} {entry.name}, and this model does not")
        if own.entry.shape != entry.shape:
            raise _differs(
                run, f"{entry.name} has the shape {own.entry.shape} here, and {entry.shape} in the run"
            )
    ordered = [by_name.pop(entry.name) for entry in entries]
    if by_name:
        raise _differs(run, f"this model has {next(iter(by_name))}, and the run does not merge it")
    return ordered


def _differs(run: str, difference: str) -> ModelError:
    return ModelError(
        f"this is not the model of the run {run}: {difference}",
        why="members merge their tensors by name, so all need the same names, shapes and requires_grad",
        fix=["build the model as the other members do", "or start a new run, under another name"],
    )

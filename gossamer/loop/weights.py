"""Copies a user's tensors to and from the flat fp32 vector that the node works on. All changes are in place."""

import bisect
import contextlib
import itertools
import struct
from collections.abc import Collection, Sequence

import torch
from torch import Tensor, nn

from gossamer.loop.discovery import OUTSIDE, FoundTensor, ModelError, copies_of, find_tensors, in_order_of
from gossamer.loop.ranks import Order, RankLost, Ranks, fsdp_modules, is_sharded, local_part
from gossamer.training.spec.tensor_table import TensorEntry

_HALF = (torch.bfloat16, torch.float16)
EVERYTHING = slice(None)
_TENSOR_RANGE = struct.Struct("<QQ")
"""The indices of the merged tensors that an order to the other ranks is for."""
BUFFER_FLOOR = 0.1
"""A merge leaves a non-negative buffer at least this share of its value, so that a variance stays positive."""


class ModelWeights:
    """The merged and the frozen tensors of ``model``. Its optimizers have ``optimized``. Raises ModelError."""

    def __init__(
        self, model: nn.Module, local: Sequence[str], ranks: Ranks, optimized: Sequence[Tensor] = ()
    ) -> None:
        self._model = model
        self._ranks = ranks
        self._fsdp_modules = fsdp_modules(model)
        self.reshard()
        found = find_tensors(model, local, optimized)
        self._optimized = set(map(id, optimized))
        self.untrained: set[str] = set()
        """The names of the parameters that count as frozen although they require gradients."""
        self.merged = found.merged
        self.frozen = found.frozen
        self.unaveraged = found.unaveraged
        self.is_sharded = any(is_sharded(each.tensor) for each in self.merged)
        self._parameters = dict(model.named_parameters())
        self._remainders: dict[FoundTensor, Tensor] = {}
        """What rounding has removed from 16-bit tensors. Without it, they would undo every small change."""
        self._entries = [each.entry for each in self.merged]
        self._plan: _CopyPlan | None = None

    @property
    def device(self) -> str:
        device = self.merged[0].tensor.device
        return f"{self._ranks.count} x {device.type}" if self._ranks.count > 1 else str(device)

    @property
    def has_sharded_frozen(self) -> bool:
        return any(is_sharded(each.tensor) for each in self.frozen)

    def trained(self) -> list[FoundTensor]:
        """Return the merged tensors that an optimizer has."""
        return [each for each in self.merged if id(each.tensor) in self._optimized]

    def count_unknown(self, tensors: Sequence[Tensor]) -> int:
        """Return how many of ``tensors`` are neither in the model nor in an earlier optimizer."""
        return len(set(map(id, tensors)) - self._optimized - set(map(id, self._model.parameters())))

    def add_optimized(self, tensors: Sequence[Tensor]) -> None:
        """Note the tensors of another optimizer. Raises ModelError if it trains one that counts as frozen."""
        added = set(map(id, tensors))
        for each in self.frozen:
            if each.name in self.untrained and id(each.tensor) in added and each.tensor.requires_grad:
                raise ModelError(
                    f"another optimizer trains {each.name}, which the run does not merge",
                    why="no optimizer had it when the run began, so it counts as frozen",
                    fix="pass all optimizers to Swarm as a list, in a new run",
                )
        self._optimized |= added

    def unwanted(self, entries: Sequence[TensorEntry] | None) -> list[str]:
        """Return the trainable parameters that a run with these ``entries``, or a new one, does not merge.

        A new run omits target networks. Under several ranks it also omits what is outside the model, which may differ
        between them.
        """
        idle = [e for e in self.merged if e.kind != "buffer" and id(e.tensor) not in self._optimized]
        if entries is None:
            copies = copies_of(self.trained(), idle)
            modules = {id(each.owner) for each in idle if each.name in copies}
            names = [each.name for each in idle if id(each.owner) in modules]
            has_outside = not self._ranks.are_several
        else:
            listed = {entry.name for entry in entries}
            names = [each.name for each in idle if each.name not in listed]
            has_outside = any(name.startswith(OUTSIDE) for name in listed)
        return names + [e.name for e in self.merged if e.name.startswith(OUTSIDE) and not has_outside]

    def exclude(self, names: Collection[str]) -> None:
        """Stop merging the result of ``unwanted``. The model's parameters among them count as frozen."""
        self.untrained = {name for name in names if not name.startswith(OUTSIDE)}
        self.frozen += [each for each in self.merged if each.name in self.untrained]
        self.merged = [each for each in self.merged if each.name not in names]
        self._plan = None
        self._entries = [each.entry for each in self.merged]

    def follow(self, entries: Sequence[TensorEntry], run: str) -> None:
        """Use the order of the run's tensors. Raises ModelError if they are not this model's."""
        self.merged = in_order_of(entries, self.merged, run)
        self._plan = None
        self._entries = [each.entry for each in self.merged]

    def reshard(self) -> None:
        """Remove the copies that FSDP2 leaves in place of parameters after a forward pass without a backward pass.

        All ranks must call this before the methods below. Otherwise only some would gather in their next pass.
        """
        for module in self._fsdp_modules:
            module.reshard()

    def check_unchanged(self) -> None:
        """Raise ModelError if the model now trains parameters that are not merged."""
        now = dict(self._model.named_parameters())
        replaced = (
            name for name in self._parameters | now if self._parameters.get(name) is not now.get(name)
        )
        if name := next(replaced, None):
            raise _changed(f"the parameter {name} was replaced, added or removed")
        trainable = (each.name for each in self.frozen if each.tensor.requires_grad)
        if name := next((name for name in trainable if name not in self.untrained), None):
            raise _changed(f"the frozen parameter {name} became trainable")

    @torch.no_grad()
    def execute(self, order: Order, flat: Tensor, span: slice = EVERYTHING) -> None:
        """Read, write or add ``flat`` on rank 0, which makes the other ranks call ``obey``.

        A read or an addition may be limited to ``span``. The rest of ``flat`` is then scratch memory.
        """
        start, stop, _ = span.indices(len(flat))
        bounds = [0, *itertools.accumulate(entry.size for entry in self._entries)]
        tensors = range(bisect.bisect_right(bounds, start) - 1, bisect.bisect_left(bounds, stop))
        if order == Order.ADD:  # The first and the last tensor may extend beyond the span.
            flat[bounds[tensors.start] : start].zero_()
            flat[stop : bounds[tensors.stop]].zero_()
        self._execute_on(tensors, order, flat)

    def _execute_on(self, tensors: range, order: Order, flat: Tensor) -> None:
        plan = self._plan_for(flat, tensors)
        data = _TENSOR_RANGE.pack(tensors.start, tensors.stop)
        others = [(each, _checked_data(each, view), view) for each, view in plan.others]
        plan.execute_batch(order)
        apply = {Order.READ: self._read, Order.WRITE: self._write, Order.ADD: self._add}[order]
        if self.is_sharded:
            self._ranks.broadcast_order(order, data)
        for each, tensor, view in others:
            apply(each, values := self._ranks.gather(tensor), view)
            if self.is_sharded and order != Order.READ:
                self._ranks.store(tensor, values)
        if self._ranks.are_several and not self.is_sharded and order != Order.READ:
            # Rank 0 has all weights, so the command has succeeded. The next order raises the error again.
            with contextlib.suppress(RankLost):
                self._ranks.broadcast_order(order, data)
                self.obey(order, data)

    @torch.no_grad()
    def obey(self, order: Order, data: bytes) -> None:
        """Send this rank's shards to rank 0, and receive any new values from it. ``data`` came with the order."""
        start, stop = _TENSOR_RANGE.unpack(data)
        for each in self.merged[start:stop]:
            values = self._ranks.gather(tensor := _data_of(each.tensor))
            if order != Order.READ:
                self._ranks.store(tensor, values)

    @torch.no_grad()
    def share_buffers(self) -> None:
        """Give all ranks the buffers of rank 0, which a merge that changes nothing does not do. All must call this."""
        for each in self.merged:
            if each.kind == "buffer" and not is_sharded(tensor := _data_of(each.tensor)):
                self._ranks.store(tensor, tensor)

    def share(self, names: Collection[str]) -> None:
        """Give all ranks these unmerged tensors of rank 0. All must call this."""
        for each in self.unaveraged + self.frozen:
            if each.name in names:
                self._ranks.store(each.tensor.data, each.tensor.data)

    def sums(self) -> dict[str, str]:
        """Return a checksum of this rank's part of each buffer and trained parameter."""
        buffers = [each for each in self.merged if each.kind == "buffer"]
        return {
            each.name: float(local_part(each.tensor).sum(dtype=torch.float32)).hex()
            for each in self.trained() + buffers
        }

    def snapshot(self) -> dict[str, Tensor]:
        """Return a copy of the merged tensors in fp32, under all of their names. It is a read, as in ``execute``."""
        sizes = [entry.size for entry in self._entries]
        tensors = {}
        self.execute(Order.READ, flat := torch.empty(sum(sizes), dtype=torch.float32, device="cpu"))
        self._plan = None
        for entry, part in zip(self._entries, torch.split(flat, sizes), strict=True):
            tensors[entry.name] = values = part.view(entry.shape)
            tensors.update({alias: values.clone() for alias in entry.aliases})
        return tensors

    def _plan_for(self, flat: Tensor, tensors: range) -> _CopyPlan:
        if self._plan is None or self._plan.tensors != tensors or not self._plan.is_valid_for(flat):
            plan = _CopyPlan(flat, tensors)
            parts = torch.split(flat, [entry.size for entry in self._entries])
            for index in tensors:
                each = self.merged[index]
                is_special = self.is_sharded or each.kind == "buffer" or each in self._remainders
                plan.add(each, parts[index].view(self._entries[index].shape), may_batch=not is_special)
            self._plan = plan
        return self._plan

    # Conversions happen on the tensor's device. A CPU is slow at them, and MPS gets a converting copy of a view wrong.

    def _read(self, each: FoundTensor, values: Tensor, out: Tensor) -> Tensor:
        out.copy_(values if values.is_cpu else values.float())
        return out if (remainder := self._remainders.get(each)) is None else out.add_(remainder)

    def _write(self, each: FoundTensor, values: Tensor, new: Tensor) -> None:
        if values.dtype in _HALF or not values.is_floating_point():
            self._remainders[each] = _round_into(values, new.to(values.device, copy=True)).cpu()
        else:
            values.copy_(new)
            self._remainders.pop(each, None)

    def _add(self, each: FoundTensor, values: Tensor, change: Tensor) -> None:
        if each.kind == "buffer":
            old = self._read(each, values, torch.empty_like(change))
            # The change is relative to an earlier snapshot, and the buffer may have fallen since.
            floor = BUFFER_FLOOR * old if old.min() >= 0 else old + change
            self._write(each, values, torch.maximum(old + change, floor))
        elif values.dtype in _HALF:
            remainder = self._remainders.get(each)
            total = change.clone() if remainder is None else remainder.add_(change)
            self._remainders[each] = _round_into(values, total.to(values.device).add_(values)).cpu()
        else:
            values.add_(change.to(values.device))


def _round_into(values: Tensor, exact: Tensor) -> Tensor:
    """Copy ``exact`` to ``values``, and turn it into what rounding has removed."""
    values.copy_(exact if values.is_floating_point() else exact.round())
    return exact.sub_(values)


class _CopyPlan:
    """Pairs tensors with their views of ``flat``.

    Those in fp32 on the CPU form a batch, because a call for each takes longer than the arithmetic on small ones.
    """

    def __init__(self, flat: Tensor, tensors: range) -> None:
        self.tensors = tensors
        self._flat = flat
        self._batch: dict[FoundTensor, Tensor] = {}
        self._views: list[Tensor] = []
        self.others: list[tuple[FoundTensor, Tensor]] = []

    def add(self, each: FoundTensor, view: Tensor, *, may_batch: bool) -> None:
        if may_batch and type(each.tensor) is nn.Parameter and _is_cpu_fp32(each.tensor):
            self._batch[each] = _checked_data(each, view)
            self._views.append(view)
        else:
            self.others.append((each, view))

    def is_valid_for(self, flat: Tensor) -> bool:
        """Return False if the buffer is new, or if the program has moved or converted a tensor of the batch."""
        return flat is self._flat and all(
            (tensor := each.tensor).is_cpu and data.is_set_to(tensor) for each, data in self._batch.items()
        )

    def execute_batch(self, order: Order) -> None:
        if not (tensors := list(self._batch.values())):
            return
        if order == Order.READ:
            torch._foreach_copy_(self._views, tensors)
        elif order == Order.WRITE:
            torch._foreach_copy_(tensors, self._views)
        else:
            torch._foreach_add_(tensors, self._views)


def _is_cpu_fp32(tensor: Tensor) -> bool:
    return tensor.is_cpu and tensor.dtype == torch.float32


def _checked_data(each: FoundTensor, view: Tensor) -> Tensor:
    if (tensor := _data_of(each.tensor)).shape != view.shape:
        raise _changed(f"the shape of {each.name} has changed")
    return tensor


def _data_of(tensor: Tensor) -> Tensor:
    """Return the values without their version counter, so that a change never invalidates an autograd graph."""
    return torch.view_as_real(tensor.data) if tensor.is_complex() else tensor.data


def _changed(what: str) -> ModelError:
    return ModelError(
        f"{what} while the model was in the swarm",
        why="the swarm merges the tensors that the model had when it joined",
        fix="change the model before it joins",
    )

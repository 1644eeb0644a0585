"""Copies a user's tensors to and from the flat fp32 vector that the node works on. All changes are in place."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence

import torch
from torch import Tensor, nn

from gossamer.loop.discovery import FoundTensor, ModelError, find_tensors, in_order_of
from gossamer.loop.ranks import Order, RankLost, Ranks, fsdp_modules, is_sharded
from gossamer.training.spec.tensor_table import TensorEntry

_HALF = (torch.bfloat16, torch.float16)
BUFFER_FLOOR = 0.1
"""A merge leaves a non-negative buffer at least this share of its value, so that a variance stays positive."""


class ModelWeights:
    """The merged and the frozen tensors of ``model``. Raises ModelError."""

    def __init__(self, model: nn.Module, local: Sequence[str], ranks: Ranks) -> None:
        self._model = model
        self._ranks = ranks
        self._fsdp_modules = fsdp_modules(model)
        self.reshard()
        found = find_tensors(model, local)
        self.merged, self.frozen = found.merged, found.frozen
        self.is_sharded = any(is_sharded(each.tensor) for each in self.merged)
        self.has_sharded_frozen = any(is_sharded(each.tensor) for each in self.frozen)
        self._parameters = dict(model.named_parameters())
        self._remainders: dict[FoundTensor, Tensor] = {}
        """What rounding has removed from 16-bit tensors. Without it, they would undo every small change."""
        self._views: tuple[Tensor, list[Tensor]] | None = None

    @property
    def device(self) -> str:
        device = self.merged[0].tensor.device
        return f"{self._ranks.count} x {device.type}" if self._ranks.count > 1 else str(device)

    def follow(self, entries: Sequence[TensorEntry], run: str) -> None:
        """Use the order of the run's tensors. Raises ModelError if they are not this model's."""
        self.merged, self._views = in_order_of(entries, self.merged, run), None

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
        if name := next((each.name for each in self.frozen if each.tensor.requires_grad), None):
            raise _changed(f"the frozen parameter {name} became trainable")

    @torch.no_grad()
    def execute(self, order: Order, flat: Tensor) -> None:
        """Read, write or add ``flat`` on rank 0, which makes the other ranks call ``obey``."""
        views = self._views_of(flat)
        tensors = [_data_of(each.tensor) for each in self.merged]
        for each, tensor, view in zip(self.merged, tensors, views, strict=True):
            if tensor.shape != view.shape:
                raise _changed(f"the shape of {each.name} has changed")
        apply = {Order.READ: self._read, Order.WRITE: self._write, Order.ADD: self._add}[order]
        if self.is_sharded:
            self._ranks.broadcast_order(order)
        for each, tensor, view in zip(self.merged, tensors, views, strict=True):
            apply(each, values := self._ranks.gather(tensor), view)
            if self.is_sharded and order != Order.READ:
                self._ranks.store(tensor, values)
        if self._ranks.are_several and not self.is_sharded and order != Order.READ:
            # Rank 0 has all weights, so the command has succeeded. The next order raises the error again.
            with contextlib.suppress(RankLost):
                self._ranks.broadcast_order(order)
                self.obey(order)

    @torch.no_grad()
    def obey(self, order: Order) -> None:
        """Send this rank's shards to rank 0, and receive any new values from it."""
        for each in self.merged:
            values = self._ranks.gather(tensor := _data_of(each.tensor))
            if order != Order.READ:
                self._ranks.store(tensor, values)

    @torch.no_grad()
    def share_buffers(self) -> None:
        """Give all ranks the buffers of rank 0, which a merge that changes nothing does not do. All must call this."""
        for each in self.merged:
            if each.kind == "buffer" and not is_sharded(tensor := _data_of(each.tensor)):
                self._ranks.store(tensor, tensor)

    def _views_of(self, flat: Tensor) -> list[Tensor]:
        if self._views is None or self._views[0] is not flat:
            entries = [each.entry for each in self.merged]
            parts = torch.split(flat, [entry.size for entry in entries])
            self._views = flat, [part.view(entry.shape) for part, entry in zip(parts, entries, strict=True)]
        return self._views[1]

    def _read(self, each: FoundTensor, values: Tensor, out: Tensor) -> Tensor:
        out.copy_(values)
        return out if (remainder := self._remainders.get(each)) is None else out.add_(remainder)

    def _write(self, each: FoundTensor, values: Tensor, new: Tensor) -> None:
        values.copy_(new if values.is_floating_point() else new.round())
        if values.dtype in _HALF or not values.is_floating_point():
            self._remainders[each] = new - values.cpu()
        else:
            self._remainders.pop(each, None)

    def _add(self, each: FoundTensor, values: Tensor, change: Tensor) -> None:
        if each.kind != "buffer" and values.dtype not in _HALF:
            values.add_(change.to(values.device))
            return
        old = self._read(each, values, torch.empty_like(change))
        new = old + change
        if each.kind == "buffer" and old.min() >= 0:
            # The change is relative to an earlier snapshot, and the buffer may have fallen since.
            new = torch.maximum(new, BUFFER_FLOOR * old)
        self._write(each, values, new)


def _data_of(tensor: Tensor) -> Tensor:
    """Return the values without their version counter, so that a change never invalidates an autograd graph."""
    return torch.view_as_real(tensor.data) if tensor.is_complex() else tensor.data


def _changed(what: str) -> ModelError:
    return ModelError(
        f"{what} while the model was in the swarm",
        why="the swarm merges the tensors that the model had when it joined",
        fix="change the model before it joins    or change values in place, as load_state_dict does",
    )

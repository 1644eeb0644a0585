"""Stores and restores the tensors that merges do not carry (``node.runs.program_state``)."""

import time
from collections.abc import Collection
from pathlib import Path

import torch
from torch import Tensor

from gossamer.common.errors import GossamerError
from gossamer.common.formatting import format_bytes
from gossamer.loop.discovery import FoundTensor, copies_of
from gossamer.loop.errors import describe, log
from gossamer.loop.ranks import is_sharded, local_part
from gossamer.loop.weights import ModelWeights
from gossamer.node.runs.program_state import (
    FILE,
    ProgramPosition,
    ProgramState,
    encode_state,
    read_state,
    tensor_bytes_max,
)
from gossamer.training.publish.unfinished import replacing_file

SAMPLED_VALUES = 1024
SAVE_S_MIN, SAVE_SHARE = 5.0, 0.002
"""The state is stored at most this often, and for at most this share of the time."""
SAVE_BYTES_PER_S = 250_000
"""About 20 GB a day, to spare the disk."""


class UnmergedTensors:
    """The buffers that cannot be averaged, and the frozen parameters that follow the trained ones. For rank 0."""

    def __init__(self, weights: ModelWeights) -> None:
        self._buffers = [each for each in weights.unaveraged if _is_plain(each.tensor)]
        self._frozen = [each for each in weights.frozen if _is_plain(local_part(each.tensor))]
        self._frozen = [each for each in self._frozen if each.tensor.is_floating_point()]
        self._bytes_max = tensor_bytes_max(sum(each.entry.size for each in weights.merged))
        self._samples = {each.name: _sample(each.tensor) for each in self._frozen}
        self.following = copies_of(weights.merged, self._frozen)
        """The names of the frozen parameters that change, or that began as copies of trained ones."""
        self._warnings: set[str] = set()
        self.due_s = 0.0

    @property
    def buffer_names(self) -> list[str]:
        return [each.name for each in self._buffers]

    def stored_names(self, folder: Path) -> Collection[str]:
        return state.tensors.keys() if self._frozen and (state := read_state(folder)) else ()

    def load(self, state: ProgramState) -> list[str]:
        """Give the model the tensors of ``state`` that fit it, and return their names."""
        loaded = []
        for each in self._buffers + self._frozen:
            stored = state.tensors.get(each.name)
            if stored is None or is_sharded(each.tensor):
                continue
            matches = (stored.shape, stored.is_floating_point()) == (
                each.tensor.shape,
                each.tensor.is_floating_point(),
            )
            if (
                matches
                and not stored.is_complex()
                and (each.kind == "buffer" or stored.float().isfinite().all())
            ):
                each.tensor.data.copy_(stored)
                loaded.append(each.name)
            else:
                self._warn(f"{each.name} keeps its own values, because the run's do not fit it")
        self.following |= self._samples.keys() & loaded
        return loaded

    def save(self, folder: Path, position: ProgramPosition) -> None:
        began_s = time.perf_counter()
        self.following |= {
            each.name
            for each in self._frozen
            if each.name not in self.following and _has_changed(each.tensor, self._samples[each.name])
        }
        tensors = {
            each.name: each.tensor.detach().to("cpu", memory_format=torch.contiguous_format, copy=True)
            for each in self._storable()
        }
        try:
            with replacing_file(folder / FILE) as partial:
                partial.write_bytes(encode_state(ProgramState(position, tensors)))
        except OSError as error:
            self._warn(f"cannot write {folder / FILE}: {error.strerror}. A restart will find an older state")
        except GossamerError as error:
            self._warn(describe(error))
        now_s, size = time.perf_counter(), sum(each.nbytes for each in tensors.values())
        self.due_s = now_s + max(SAVE_S_MIN, (now_s - began_s) / SAVE_SHARE, size / SAVE_BYTES_PER_S)

    def _storable(self) -> list[FoundTensor]:
        storable, room = [], self._bytes_max
        for each in self._buffers + [each for each in self._frozen if each.name in self.following]:
            if is_sharded(each.tensor) or each.tensor.nbytes > room:
                self._warn(
                    f"{each.name} is neither stored nor passed to newcomers, because it is sharded or such tensors"
                    f" exceed {format_bytes(self._bytes_max)}. Save it yourself, and list it in local=[...]",
                    kind="not stored",
                )
            else:
                storable.append(each)
                room -= each.tensor.nbytes
        return storable

    def _warn(self, text: str, *, kind: str = "") -> None:
        if (kind or text) not in self._warnings:
            self._warnings.add(kind or text)
            log.warning("%s", text)


def _is_plain(tensor: Tensor) -> bool:
    is_dense = tensor.layout == torch.strided and not (tensor.is_quantized or tensor.is_complex())
    return type(tensor.data) is Tensor and is_dense


def _sample(tensor: Tensor) -> Tensor:
    values = local_part(tensor).flatten()
    return values[:: 1 + 2 * (len(values) // (2 * SAMPLED_VALUES))].cpu().to(torch.float32, copy=True)


def _has_changed(tensor: Tensor, earlier: Tensor) -> bool:
    """Ignore rounding, as from merging an adapter into the weights and taking it out again."""
    now, rounding = _sample(tensor), 4 * torch.finfo(tensor.dtype).eps
    return now.shape != earlier.shape or bool((now - earlier).norm() > rounding * earlier.norm())

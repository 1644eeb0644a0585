"""A second torch device for machines without a GPU. It computes real values, using the CPU's kernels.

It is as strict as the strictest GPU, Apple's:

* An operation cannot mix its tensors with the CPU's, and ``.numpy()`` fails.
* It has no fp64.
* Once a node's training thread has used a tensor, no other thread may.
* Its memory is counted and can be limited, and its data pointers cannot be dereferenced.

It has no streams and no rounding of its own, so it cannot reveal a race or a faulty GPU kernel. It can
imitate faults instead: see ``Faults``.

The device is registered as torch's PrivateUse1 backend, through private APIs. That cannot be undone, it replaces
CUDA or MPS as ``torch.accelerator``, and it must precede the first backward pass. It therefore gets a pytest
process of its own: see ``--stand-in`` in ``tests/conftest.py``.
"""

import gc
import random
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache, partial
from itertools import compress
from types import SimpleNamespace

import torch
from torch import Tensor
from torch.utils import backend_registration

NAME = "standin"
TRAINING_THREAD = "train"
UNMAPPED = 1 << 62
"""Added to the address of the real memory, so that compiled code that is given ``data_ptr()`` crashes."""

aten = torch.ops.aten
CPU = torch.device("cpu")
CPU_KERNELS = torch._C.DispatchKeySet(torch._C.DispatchKey.CPU)
VIEWS = [aten.as_strided.default, aten.view.default, aten._reshape_alias.default, aten.unfold.default]
"""These only compute strides, so the CPU's kernels work on any tensor."""
NOT_REACHING_THE_FALLBACK = [
    aten.copy_.default,
    aten.native_layer_norm.default,
    aten.convolution.default,
    aten.convolution_backward.default,
]
"""These have a default kernel, which expects a backend that is written in C++."""
FOUR_BIT_KERNELS = ["dequantize_4bit", "dequantize_blockwise"]
"""For a device that it has no kernels for, bitsandbytes would spend a minute in torch.compile."""
INDEXING = {aten.index, aten.index_put_, aten._index_put_impl_}
AUTOCAST = [
    aten.linear.default,
    aten.matmul.default,
    aten.addmm.default,
    aten.scaled_dot_product_attention.default,
]
PRODUCTS = {aten.mm, aten.addmm, aten.bmm}
UUID = "5f1d0c3a-0000-4000-8000-000000000001"


_spoiling = random.Random(0)


@dataclass
class Faults:
    wrong_sums_from: int | None = None
    """Matrix products that sum over at least this many values are wrong, as on M1 and M2 GPUs."""
    finite_passes: int | None = None
    """After this many more backward passes through a loss, gradients are NaN. The loss stays correct."""
    spoiled_from: int | None = None
    """After this many more backward passes through a loss, one in ten gets the gradients of other tokens."""
    claimed_free: int | None = None
    """The free memory that the device reports, whatever it has."""
    zero_rows_from: int | None = None
    """Lookups give zeros for rows that begin at this element or later, as on Macs from 2**31."""
    lost_writes: str = ""
    """This operator writes nothing to an ``out`` in the middle of a storage, as ``bmm`` on macOS 14."""
    eigenvectors: str = ""
    """``nan``, ``skewed``, ``swapped`` or ``error``."""

    def redirect(self, operator, kwargs) -> None:
        if (
            operator.overloadpacket.__name__ == self.lost_writes
            and "out" in kwargs
            and kwargs["out"].storage_offset()
        ):
            kwargs["out"] = kwargs["out"].clone()

    def apply(self, operator, args, result) -> None:
        kind = operator.overloadpacket
        if kind in PRODUCTS and self.wrong_sums_from and args[-1].shape[-2] >= self.wrong_sums_from:
            result.add_(result.roll(1, -1))
        elif kind is aten._log_softmax_backward_data and self.finite_passes is not None:
            self.finite_passes -= 1
            if self.finite_passes < 0:
                result.fill_(torch.nan)
        elif kind is aten._log_softmax_backward_data and self.spoiled_from is not None:
            self.spoiled_from -= 1
            if self.spoiled_from < 0 and _spoiling.random() < 0.1:
                result.copy_(result.roll(1, 0))
        elif kind is aten.index_select and self.zero_rows_from and args[0].dim() == 2:
            result[_cpu_alias(args[2]) * args[0].shape[1] >= self.zero_rows_from] = 0
        elif kind is aten._linalg_eigh and self.eigenvectors:
            if self.eigenvectors == "error":
                raise torch.linalg.LinAlgError("the algorithm failed to converge")
            last = result[1][-1]
            last.copy_(
                {"nan": last * torch.nan, "skewed": last * 1.1, "swapped": last.flip(1)}[self.eigenvectors]
            )


class Backend(backend_registration._DummyBackendModule):
    """The module ``torch.standin``."""

    def __init__(self) -> None:
        self.capacity = 8 << 30
        self.allocated = 0
        self.peak = 0
        self.operators = 0
        """The kernels that were launched. As a clock, they imitate a GPU that waits for its host."""
        self.faults = Faults()
        self.threads: set[threading.Thread] = set()
        """The Python threads that have used the device."""

    def mem_get_info(self, device: object = None) -> tuple[int, int]:
        if claimed := self.faults.claimed_free:
            return claimed, claimed
        return self.capacity - self.allocated, self.capacity

    def get_device_properties(self, device: object = None) -> SimpleNamespace:
        return SimpleNamespace(uuid=UUID)

    @contextmanager
    def with_free_memory(self, size: int) -> Iterator[None]:
        gc.collect()  # Garbage would otherwise be freed in the block.
        capacity, self.capacity = self.capacity, self.allocated + size
        try:
            yield
        finally:
            self.capacity = capacity

    def get_amp_supported_dtype(self) -> list[torch.dtype]:
        return [torch.bfloat16, torch.float16]

    # Activation checkpointing selects the device, and saves and restores its generator. Ours is the CPU's.

    @contextmanager
    def device(self, device: object) -> Iterator[None]:
        yield

    def get_rng_state(self, device: object = None) -> Tensor:
        return torch.get_rng_state()

    def set_rng_state(self, state: Tensor, device: object = None) -> None:
        torch.set_rng_state(state)


BACKEND = Backend()
_libraries: list[torch.library.Library] = []
"""Kernels are unregistered when their library is garbage collected."""


class Allocation:
    """The real memory behind one storage of the device."""

    size = 0

    def __init__(self, memory: torch.UntypedStorage) -> None:
        if BACKEND.allocated + memory.nbytes() > BACKEND.capacity:
            raise RuntimeError(f"{NAME} backend out of memory: tried to allocate {memory.nbytes()} bytes")
        self.memory, self.size = memory, memory.nbytes()
        self.owner: threading.Thread | None = None
        BACKEND.allocated += self.size
        BACKEND.peak = max(BACKEND.peak, BACKEND.allocated)

    def __del__(self) -> None:
        BACKEND.allocated -= self.size

    def note_use(self) -> None:
        thread = threading.current_thread()
        if isinstance(thread, threading._DummyThread):
            return  # Autograd's thread for the device, which runs only while the caller of backward waits.
        BACKEND.threads.add(thread)
        if self.owner not in (None, thread):
            raise RuntimeError(f"the thread {thread.name} used a {NAME} tensor of the training thread")
        if thread.name == TRAINING_THREAD:
            self.owner = thread


def register() -> None:
    backend_registration._setup_privateuseone_for_python_backend(NAME, BACKEND)
    default, specific = torch.library.Library("_", "IMPL"), torch.library.Library("aten", "IMPL")
    four_bit = torch.library.Library("bitsandbytes", "IMPL")
    _libraries.extend([default, specific, four_bit])
    default.fallback(_run_on_cpu, "PrivateUse1")
    for operator in NOT_REACHING_THE_FALLBACK:
        specific.impl(operator, partial(_run_on_cpu, operator), "PrivateUse1")
    for name in FOUR_BIT_KERNELS:
        four_bit.impl(name, partial(_run_four_bit_kernel, name), "PrivateUse1")
    specific.impl(aten.histc.default, _histogram, "PrivateUse1")
    default.fallback(torch.library.fallthrough_kernel, "AutocastPrivateUse1")
    for operator in AUTOCAST:
        specific.impl(operator, partial(_run_in_half_precision, operator), "AutocastPrivateUse1")
    for operator in VIEWS:
        specific.impl(operator, partial(operator.redispatch, CPU_KERNELS), "PrivateUse1")


def _run_four_bit_kernel(name, *args):
    return _run_on_cpu(getattr(torch.ops.bitsandbytes, name).default, *args)


def _histogram(values, *args):
    """MoE models count integers, which CUDA supports and the CPU does not."""
    return _run_on_cpu(aten.histc.default, values.float(), *args).to(values.dtype)


def _run_in_half_precision(operator, *args, **kwargs):
    def cast(value):
        is_float = isinstance(value, Tensor) and value.is_floating_point()
        return value.to(torch.get_autocast_dtype(NAME)) if is_float else value

    with torch.autocast(NAME, enabled=False, dtype=torch.get_autocast_dtype(NAME)):
        return operator(*map(cast, args), **kwargs)


def _run_on_cpu(operator, *args, **kwargs):
    """Run ``operator`` on CPU aliases of its arguments, and return its results as tensors of the device."""
    originals: dict[int, tuple[Tensor, Tensor]] = {}
    accepts_cpu = operator is aten.copy_.default or (
        operator.overloadpacket in INDEXING and not args[0].is_cpu
    )

    def to_cpu(value):
        if isinstance(value, torch.device):
            return CPU
        if not isinstance(value, Tensor):
            return value
        if value.is_cpu and value.dim() and not accepts_cpu:
            raise RuntimeError(
                f"Expected all tensors to be on the same device, but {operator} got {NAME} and cpu"
            )
        alias = value if value.is_cpu else _cpu_alias(value)
        originals[id(alias)] = alias, value
        return alias

    def to_device(value):
        if not isinstance(value, Tensor):
            return value
        if id(value) not in originals:
            return _attach(torch._C._acc.create_empty_tensor((0,), value.dtype), value)
        original = originals[id(value)][1]
        return original if original.shape == value.shape else _attach(original, value)  # A resized output.

    # A Python number in a tensor's place, as in x + 1, is accepted only if torch chooses the overload itself.
    has_number = any(isinstance(value, int | float) for value in compress(args, _takes_tensors(operator)))
    call = operator.overloadpacket if has_number else operator
    BACKEND.operators += 1
    BACKEND.faults.redirect(operator, kwargs)
    results = call(*_map(to_cpu, args), **{name: _map(to_cpu, value) for name, value in kwargs.items()})
    BACKEND.faults.apply(operator, args, results)
    return _map(to_device, results)


@cache
def _takes_tensors(operator) -> list[bool]:
    return [isinstance(parameter.type, torch.TensorType) for parameter in operator._schema.arguments]


def _map(function, value):
    if isinstance(value, list | tuple):
        return type(value)([_map(function, item) for item in value])
    return function(value)


def _cpu_alias(tensor: Tensor) -> Tensor:
    allocation = tensor.untyped_storage().allocation
    allocation.note_use()
    alias = torch.empty(0, dtype=tensor.dtype, device=CPU)
    return alias.set_(allocation.memory, tensor.storage_offset(), tensor.shape, tensor.stride())


def _attach(tensor: Tensor, values: Tensor) -> Tensor:
    """Give the device's ``tensor`` the memory and shape of the CPU tensor ``values``."""
    if values.dtype == torch.float64:
        raise TypeError(f"Cannot convert a {NAME} Tensor to float64 dtype")
    allocation = Allocation(values.untyped_storage())
    allocation.note_use()
    address = UNMAPPED + allocation.memory.data_ptr()
    storage = torch._C._construct_storage_from_data_pointer(address, tensor.device, allocation.size)
    storage.allocation = allocation
    geometry = values.storage_offset(), values.shape, values.stride()
    aten.set_.source_Storage_storage_offset.redispatch(CPU_KERNELS, tensor, storage, *geometry)
    return tensor

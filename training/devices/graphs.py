"""Records work as CUDA graphs, which the host launches with a single call each.

A graph repeats its kernels on the same memory, with every value of the host as it was. Whatever changes must therefore
arrive in a tensor. No other thread may wait for the whole GPU during a recording.
"""

import contextlib
import gc
import weakref
from collections.abc import Callable, Hashable, Iterator
from functools import cache
from typing import Any

import structlog
import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_flatten, tree_leaves, tree_unflatten

from gossamer.training.devices import agreement

DEVICES = () if torch.version.hip else ("cuda",)
"""ROCm 7.2 is reported to replay graphs with stale values now and then."""
SHAPES_MAX = 48
"""With more shapes of inputs, recording would take longer than it saves."""
SHORTAGES_MAX = 3
"""Graphs are given up when memory has run out in this many recordings."""

log, aten = structlog.get_logger(), torch.ops.aten

type Replay = Callable[[], Tensor]
"""Its result is valid until any graph of the same pool is replayed."""

_users: weakref.WeakSet[Graphs] = weakref.WeakSet()


class NeedsHost(Exception):
    """The work reads values from the device or sends some to it, which a graph cannot repeat."""


class Graphs:
    """Runs one kind of work, with a graph for each shape of its inputs. All graphs share one pool of memory.

    The first pass of a shape is an ordinary one, in which libraries compile and tune their kernels. The second is
    recorded. ``spare_bytes`` stay free beside the pool.
    """

    def __init__(self, device: torch.device, spare_bytes: int = 0) -> None:
        self.device = device
        self.is_on = False
        self._spare_bytes = spare_bytes
        self._replays: dict[Hashable, Replay] = {}
        self._buffers: dict[Hashable, Tensor] = {}
        self._pool: Any = None
        self._known: set[Hashable] = set()
        self._watched: set[Hashable] = set()
        self._shortages = 0
        self._is_bypassed = False
        _users.add(self)

    @property
    def has_run_out(self) -> bool:
        return self._shortages >= SHORTAGES_MAX

    @property
    def records_anew(self) -> bool:
        return self.is_on and self._pool is None

    @contextlib.contextmanager
    def unrecorded(self) -> Iterator[None]:
        """Do the same work in ordinary passes, which need the memory of the pool."""
        self.release()
        self._is_bypassed = True
        try:
            yield
        finally:
            self._is_bypassed = False

    def run(self, work: Callable[..., Tensor], *inputs: Any) -> Tensor:
        """Return ``work(*inputs)``. Inputs other than tensors select the graph. Raises NeedsHost."""
        if not self.is_on or self.has_run_out:
            return work(*inputs)
        if self._is_bypassed:
            return rehearsed(lambda: work(*inputs), self.device, is_watched=False)
        leaves, tree = tree_flatten(inputs)
        shape = tree, *((each.shape, each.dtype) if isinstance(each, Tensor) else each for each in leaves)
        if shape not in self._known:
            return self._run_first(shape, lambda: work(*inputs), leaves)
        buffers = [self._buffered(number, each) for number, each in enumerate(leaves)]
        if shape not in self._replays and not self._record(
            shape, lambda: work(*tree_unflatten(buffers, tree))
        ):
            return self.run(work, *inputs)
        return self._replays[shape]().clone()

    def release(self) -> bool:
        """Free the pool, and return whether there was one. Later passes are recorded again."""
        had_pool, self._pool = self._pool is not None, None
        if had_pool and self.device.type == "cuda":
            # With expandable segments, the allocator would wait only for the stream that has recorded.
            torch.cuda.current_stream(self.device).synchronize()
        self._replays.clear()
        self._buffers.clear()
        if had_pool or self.is_on:  # An ordinary pass has left its memory in the cache of the graphs' stream.
            torch.cuda.empty_cache()
        return had_pool

    def forget(self) -> None:
        """Call this when the work has changed."""
        self.release()
        self._known.clear()

    def turn_off(self) -> None:
        self.is_on = False
        self.forget()

    def _run_first(self, shape: Hashable, work: Replay, leaves: list[Any]) -> Tensor:
        gc.collect()  # A compilation leaves its pass in cycles, whose nodes would tie gradients to the usual stream.
        self.release()
        kind = tuple((each.dim(), each.dtype) if isinstance(each, Tensor) else each for each in leaves)
        result = rehearsed(work, self.device, is_watched=kind not in self._watched)
        self._watched.add(kind)
        if len(self._known) < SHAPES_MAX:
            self._known.add(shape)
        else:
            self.turn_off()
            log.info("training without CUDA graphs", reason="the micro-batches have too many shapes")
        return result

    def _buffered(self, number: int, value: Any) -> Any:
        if not isinstance(value, Tensor):
            return value
        if (key := (number, value.shape, value.dtype)) not in self._buffers:
            self._buffers[key] = value.new_empty(value.shape)
        return self._buffers[key].copy_(value)

    def _record(self, shape: Hashable, work: Replay) -> bool:
        """A recording computes nothing, so one that runs out of memory can be repeated in a new pool."""
        try:
            self._pool = self._pool or new_pool()
            _spare = torch.empty(self._spare_bytes, dtype=torch.uint8, device=self.device)
            self._replays[shape] = recorded(work, self.device, self._pool)
        except torch.OutOfMemoryError:
            self._shortages += 1 if self._replays else SHORTAGES_MAX
        else:
            return True
        self.release()
        if self.has_run_out:
            self.turn_off()
            log.warning("out of memory: training without CUDA graphs, which is slower")
        return False


def release_graphs(device: torch.device) -> None:
    """Free the pools on ``device`` for other work. Only the thread that trains on it may call this."""
    for graphs in list(_users):
        if graphs.device.type == device.type:
            graphs.release()


def new_pool() -> Any:
    """The allocator cannot return its cache to the driver while it records."""
    gc.collect()
    torch.cuda.empty_cache()
    return torch.cuda.graph_pool_handle()


def rehearsed(work: Replay, device: torch.device, *, is_watched: bool = True) -> Tensor:
    """Do ``work`` once, as it must be before a recording. Raises NeedsHost if it ``is_watched``.

    That is found out here because a failed recording may leave PyTorch's state broken.
    """
    uses = HostUses(device)
    with _on_own_stream(device), uses if is_watched else contextlib.nullcontext():
        result = work()
    if uses.operators:
        raise NeedsHost(f"it needs the host for {uses.operators[0]}")
    return result


def recorded(work: Replay, device: torch.device, pool: Any) -> Replay:
    """Record ``work`` without doing it. The device may meanwhile run what it was given before.

    PyTorch 2.14 keeps a cuBLAS workspace for each stream, and frees it when any graph of that stream ends. Each
    recording therefore takes a new one from its pool, and leaves it to no other work.
    """
    graph = torch.cuda.CUDAGraph()
    with _on_own_stream(device):
        torch._C._cuda_clearCublasWorkspaces()
        graph.capture_begin(pool, capture_error_mode="thread_local")
        try:
            result = work()
        finally:
            graph.capture_end()
            torch._C._cuda_clearCublasWorkspaces()
    return lambda: graph.replay() or result  # type: ignore[func-returns-value]


def failure_of(attempt: Callable[[], str | None]) -> tuple[str | None, bool]:
    """Return why ``attempt`` to record and check a graph did not succeed, and whether that is a fault."""
    try:
        return (reason := attempt()), reason is not None
    except NeedsHost as error:
        return str(error), False
    except Exception as error:  # A kernel that cannot be recorded can raise anything.
        return agreement.reason_of(error), True


@contextlib.contextmanager
def _on_own_stream(device: torch.device) -> Iterator[None]:
    """The default stream cannot be recorded, and libraries prepare for each stream at its first use."""
    if device.type != "cuda":
        yield
        return
    usual, own = torch.cuda.current_stream(device), _own_stream(device)
    own.wait_stream(usual)
    try:
        with torch.cuda.stream(own):
            yield
    finally:
        usual.wait_stream(own)


@cache
def _own_stream(device: torch.device) -> torch.cuda.Stream:
    return torch.cuda.Stream(device)  # type: ignore[no-untyped-call]


class HostUses(TorchDispatchMode):
    """Lists the ``operators`` that read values from ``device``, or send some to it."""

    def __init__(self, device: torch.device) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.operators: list[str] = []
        self._type = device.type

    @classmethod
    def ignore_compile_internals(cls) -> bool:
        """Compiled layers would otherwise run eagerly."""
        return True

    def __torch_dispatch__(self, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = operator(*args, **(kwargs or {}))
        tensors = [each for each in tree_leaves((args, kwargs, result)) if isinstance(each, Tensor)]
        is_copy = operator.overloadpacket in (aten._to_copy, aten.copy_)
        uses_host = any(each.device.type != self._type and (each.dim() or is_copy) for each in tensors)
        if operator.overloadpacket is aten.index:
            uses_host |= any(each.dtype == torch.bool for each in args[1] if each is not None)
        else:
            uses_host |= bool(
                {torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape} & {*operator.tags}
            )
        uses_host |= operator.overloadpacket is aten.lift_fresh
        if uses_host and any(each.device.type == self._type for each in tensors):
            self.operators.append(str(operator))
        return result

"""Decides what the host reads from a device that stores nothing.

Everything reads as ones, so losses are finite and comparisons hold. The exception is the small integer tensors that
determine shapes and control flow, such as positions and targets. When one is uploaded, a copy stays on the host, and
the operators in ``FOLLOWED`` are repeated on it. PyTorch's own CUDA operators always run first, with all their checks.
"""

import warnings
import weakref
from functools import partial

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves, tree_map_only

aten = torch.ops.aten

KNOWN_BYTES_MAX = 1 << 20
FOLLOWED = (
    aten.all.default,
    aten.cat.default,
    aten.cumsum.default,
    aten.eq.Scalar,
    aten.index.Tensor,
    aten.ne.Scalar,
    aten.searchsorted.Tensor,
    aten.sub.Tensor,
    aten.sum.dim_IntList,
)

_host_copies: weakref.WeakKeyDictionary[torch.UntypedStorage, Tensor] = weakref.WeakKeyDictionary()
_library = torch.library.Library("aten", "IMPL")


def install() -> None:
    _extend(aten.copy_.default, _copy)
    _extend(aten._local_scalar_dense.default, _item)
    _extend(aten.nonzero.default, _nonzero)
    for operator in FOLLOWED:
        _extend(operator, partial(_follow, operator))
    # A solver's status of 1 would mean that it has failed.
    _library.impl(aten._linalg_check_errors.default, lambda *_, **__: None, "CUDA")


def _extend(operator, extension) -> None:
    """After the CUDA kernel of ``operator``, call ``extension`` with its result and its arguments."""
    kernel = torch.library.get_kernel(operator, "CUDA")
    takes_tensor = [isinstance(each.type, torch.TensorType) for each in operator._schema.arguments]

    def call(keys, *args, **kwargs):
        # The 1 in ``x - 1`` arrives as a number, which the kernel would refuse.
        args = [
            torch.tensor(each, device="cpu") if is_tensor and not isinstance(each, Tensor) else each
            for each, is_tensor in zip(args, takes_tensor, strict=False)
        ]
        return extension(kernel.call_boxed(keys, *args, **kwargs), *args, **kwargs)

    with warnings.catch_warnings(action="ignore"):  # PyTorch warns when a kernel is replaced.
        _library.impl(operator, call, "CUDA", with_keyset=True)


def _known(tensor: Tensor) -> Tensor | None:
    """Return the values of ``tensor`` on the host, as a view, or None if they are unknown."""
    if not tensor.is_cuda:
        return tensor
    if tensor.is_floating_point() or (data := _host_copies.get(tensor.untyped_storage())) is None:
        return None
    with torch.inference_mode(False):
        return data.view(tensor.dtype).as_strided(tensor.shape, tensor.stride(), tensor.storage_offset())


def _remember(tensor: Tensor, values: Tensor | None) -> None:
    storage = tensor.untyped_storage()
    if tensor.is_floating_point() or storage.nbytes() > KNOWN_BYTES_MAX:
        return
    if values is None:
        _host_copies.pop(storage, None)
        return
    if storage not in _host_copies:
        with torch.inference_mode(False):
            words = torch.zeros(storage.nbytes() // 8 + 1, dtype=torch.int64, device="cpu")
            _host_copies[storage] = words.view(torch.uint8)
    _known(tensor).copy_(values)


def _copy(result: Tensor, target: Tensor, source: Tensor, non_blocking: bool = False) -> Tensor:
    values = _known(source)
    if target.is_cuda:
        _remember(target, values)
    elif values is None:
        target.fill_(1)
    else:
        target.copy_(values)
    return result


def _item(result: float, tensor: Tensor) -> float:
    values = _known(tensor)
    return type(result)(1) if values is None else values.item()


def _nonzero(_result: Tensor, mask: Tensor) -> Tensor:
    return mask.cpu().nonzero().to(mask.device)


def _follow(operator, result: Tensor, *args, **kwargs) -> Tensor:
    tensors = (each for each in tree_leaves((args, kwargs)) if isinstance(each, Tensor))
    if not result.is_floating_point() and all(_known(each) is not None for each in tensors):
        args, kwargs = tree_map_only(Tensor, _known, (args, kwargs))
        _remember(result, operator(*args, **kwargs))
    return result

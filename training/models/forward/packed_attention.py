"""Causal attention within the documents of packed rows, without a dense mask.

Given a mask, PyTorch cannot use FlashAttention, and computes the scores of every pair of tokens in a row. The kernels
here take the documents' offsets instead. Each is compared with masked attention before its first use.

This wraps the two functions that transformers registers as ``sdpa``. Inside ``attending_within``, the one that builds
masks returns ``Documents``, which the model passes to the other like any mask. Elsewhere both behave as before.

Shape suffixes: N tokens of all rows, H heads, D head size, B rows, T tokens in a row.
"""

import contextlib
import functools
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from itertools import accumulate
from typing import Any, NamedTuple

import structlog
import torch
from torch import Tensor
from torch.nn import functional as F

from gossamer.training.devices import agreement
from gossamer.training.devices.capabilities import gpu_multiplies_bf16
from gossamer.training.devices.compiler import compiler_obstacle
from gossamer.training.models.forward.flex_documents import Blocks, attend
from gossamer.training.models.forward.grouped_attention import attention_dtype
from gossamer.training.models.huggingface import attention_registries, masking_module

CHECKED_LENGTHS = (70, 1, 150, 35)
"""The documents with which kernels are checked. They start and end inside the kernels' tiles."""
CHECKED_WINDOW = 40
PADDING_FACTOR_MAX = 4
DOCUMENTS_MIN = 16

log = structlog.get_logger()

type Heads = tuple[tuple[int, int], ...]
"""The number and the size of the heads of the queries, the keys and the values."""

_compilable: dict[tuple[torch.dtype, Heads, bool], Kernel] = {}
"""The kernels that have passed their self-test, without or with a window. The compiler cannot run that itself."""
_attended: ContextVar[tuple[Bounds, Tensor] | None] = ContextVar("attended", default=None)


class Bounds(NamedTuple):
    """Where the documents of a micro-batch begin and end."""

    offsets: Tensor
    """The index of each document's first token, followed by the number of tokens. In int32."""
    lengths: tuple[int, ...] | None
    """None in fixed shapes, where the host must not know them."""
    blocks: tuple[Blocks, ...] = ()

    @classmethod
    def of(cls, positions_BT: Tensor, *, is_fixed: bool = False, window: int | None = None) -> Bounds:
        """The tensors are on the device of ``positions_BT``. ``window`` is that of the model's sliding layers."""
        lengths = document_lengths(positions_BT)
        empty = [0] * (slots_for(len(lengths)) - len(lengths)) if is_fixed else []
        offsets, device = _offsets_of([*lengths, *empty], torch.device("cpu")), positions_BT.device
        windows = [None, window] if window and window < positions_BT.shape[1] else [None]
        has_flex = flex_attention in _compilable.values()
        blocks = tuple(Blocks.of(offsets, each).to(device) for each in windows if has_flex)
        return cls(offsets.to(device), None if is_fixed else tuple(lengths), blocks)


@dataclass(frozen=True, slots=True)
class Documents:
    lengths: Sequence[int] | None
    offsets: Tensor
    """As in ``Bounds``, and on the device."""
    row_length: int
    dense_mask: Callable[[], Tensor | None]
    window: int | None
    """The number of tokens that each token sees, including itself, if a row is longer."""
    blocks: Blocks | None = None
    """Only probes and self-tests lack them."""

    @classmethod
    def of(cls, lengths: Sequence[int], device: torch.device, window: int | None = None) -> Documents:
        return cls(lengths, _offsets_of(lengths, device), sum(lengths), lambda: None, window)

    @property
    def known_lengths(self) -> list[int]:
        assert self.lengths is not None
        return list(self.lengths)

    @property
    def suits_efficient_attention(self) -> bool:
        """Its backward pass takes memory as if all documents were as long as the longest, and it has no window."""
        lengths, longest = self.known_lengths, max(self.known_lengths)
        return len(lengths) * longest <= PADDING_FACTOR_MAX * sum(lengths) and longest <= (
            self.window or longest
        )


def slots_for(documents: int) -> int:
    """In fixed shapes, empty documents fill their number up to a power of two."""
    return max(DOCUMENTS_MIN, 1 << (documents - 1).bit_length())


def _offsets_of(lengths: Sequence[int], device: torch.device) -> Tensor:
    return torch.tensor([0, *accumulate(lengths)], dtype=torch.int32, device=device)


type Kernel = Callable[[Tensor, Tensor, Tensor, Documents, float | None], Tensor]
"""Maps queries, keys and values (N, H, D) and a scale to outputs (N, H, D). Keys and values may have fewer heads."""


def flash_attention(
    query: Tensor, key: Tensor, value: Tensor, documents: Documents, scale: float | None
) -> Tensor:
    """Needs 16 bits, an Ampere GPU or later, and a recent build of PyTorch with FlashAttention."""
    from torch.nn.attention.varlen import varlen_attn

    offsets, longest = documents.offsets, documents.row_length
    outputs = varlen_attn(
        query,
        key,
        value,
        offsets,
        offsets,
        longest,
        longest,
        scale=scale,
        window_size=((documents.window or 0) - 1, 0),
        enable_gqa=True,
    )
    assert isinstance(outputs, Tensor)
    return outputs


def flex_attention(
    query: Tensor, key: Tensor, value: Tensor, documents: Documents, scale: float | None
) -> Tensor:
    """Needs Triton, with which it is compiled at its first use."""
    blocks = documents.blocks or Blocks.of(documents.offsets.cpu(), documents.window).to(query.device)
    return attend(query, key, value, blocks, scale)


FIXED_KERNELS = (flash_attention, flex_attention)
"""They read nothing but the offsets, so the same compiled or recorded code serves any documents."""


def efficient_attention(
    query: Tensor, key: Tensor, value: Tensor, documents: Documents, scale: float | None
) -> Tensor:
    """The kernel that PyTorch uses for nested tensors on older GPUs, and in fp32."""
    offsets, longest = documents.offsets, max(documents.known_lengths)
    outputs: Tensor = torch.ops.aten._efficient_attention_forward(
        *(_with_heads(each, query.shape[1])[None] for each in (query, key, value)),
        bias=None,
        cu_seqlens_q=offsets,
        cu_seqlens_k=offsets,
        max_seqlen_q=longest,
        max_seqlen_k=longest,
        dropout_p=0.0,
        custom_mask_type=1,  # Causal.
        compute_log_sumexp=True,
        scale=scale,
    )[0]
    return outputs.squeeze(0)


def attention_by_document(
    query: Tensor, key: Tensor, value: Tensor, documents: Documents, scale: float | None
) -> Tensor:
    """One call for each document. On a GPU, launching so many kernels would cost more than it saves."""
    split, outputs = (torch.split(each, documents.known_lengths) for each in (query, key, value)), []
    for length, *parts in zip(documents.known_lengths, *split, strict=True):
        is_causal = length <= (documents.window or length)
        mask = None if is_causal else _visible(length, documents.window).to(query.device)
        outputs.append(_attend(*parts, attn_mask=mask, is_causal=is_causal, scale=scale, enable_gqa=True))
    return torch.cat(outputs) if len(outputs) > 1 else outputs[0]


def kernels_for(device: torch.device, dtype: torch.dtype = torch.bfloat16) -> list[Kernel]:
    """Return the kernels to try, fastest first. An Apple GPU would compile and keep a graph for every length."""
    if device.type != "cuda":
        return [] if device.type == "mps" else [attention_by_document]
    # Triton leaves the tensor cores of earlier cards unused.
    has_flex = dtype != torch.float32 and gpu_multiplies_bf16(device) and not compiler_obstacle(device)
    return [flash_attention, *[flex_attention] * has_flex, efficient_attention]


@contextlib.contextmanager
def attending_within(bounds: Bounds, positions_BT: Tensor) -> Iterator[None]:
    """Use the kernels for a model that this thread calls in the block with these position ids."""
    _register()
    torch._dynamo.maybe_mark_dynamic(bounds.offsets, 0)
    token = _attended.set((bounds, positions_BT))
    try:
        yield
    finally:
        _attended.reset(token)


def document_lengths(positions_BT: Tensor) -> list[int]:
    """As in transformers, a document ends with its row, or where the next position is not its own plus one."""
    positions_BT = positions_BT.cpu()
    is_start = positions_BT.diff(prepend=positions_BT[:, :1]) != 1
    starts = is_start.flatten().nonzero()[:, 0]
    return starts.diff(append=torch.tensor([is_start.numel()])).tolist()


@functools.cache
def _register() -> None:
    for registry, wrapper in zip(attention_registries(), (_mask, _attention), strict=True):
        registry.register("sdpa", functools.partial(wrapper, registry["sdpa"]))
    masking = masking_module()
    masking.find_packed_sequence_indices = functools.partial(_numbered, masking.find_packed_sequence_indices)


def _numbered(original: Callable[[Tensor], Tensor | None], positions_BT: Tensor) -> Tensor | None:
    """Number the documents for a dense mask. transformers would ask the device whether any row has several."""
    if (attended := _attended.get()) is None:
        return original(positions_BT)
    if len(attended[0].lengths or ()) == len(positions_BT):
        return None
    return (positions_BT.diff(prepend=positions_BT[:, :1] - 1) != 1).cumsum(1)


def _mask(original: Callable[..., Tensor | None], *args: Any, **options: Any) -> Documents | Tensor | None:
    dense_mask = functools.partial(original, *args, **options)
    attended = _attended.get()
    has_own_pattern = options.get("use_vmap") or "allow_is_bidirectional_skip" in options
    if attended is None or has_own_pattern or options.get("attention_mask") is not None:
        return dense_mask()
    (offsets, lengths, blocks), length = attended[0], attended[1].shape[1]
    window = size if 0 < (size := options.get("local_size") or 0) < length else None
    if window and window == getattr(options.get("config"), "attention_chunk_size", None):
        if window < max(lengths or [length]):  # Chunks do not slide.
            return dense_mask()
        window = None
    own = next((each for each in blocks if each.window == window), None)
    return Documents(lengths, offsets, length, functools.cache(dense_mask), window, own)


def _attention(
    original: Callable[..., Any],
    module: Any,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attention_mask: Any,
    *args: Any,
    **options: Any,
) -> Any:
    """Queries, keys and values have the shape (B, H, T, D), and outputs (B, T, H, D)."""
    if not isinstance(attention_mask, Documents):
        return original(module, query, key, value, attention_mask, *args, **options)
    device, tensors = query.device, (query, key, value)
    given = torch.get_autocast_dtype(device.type) if torch.is_autocast_enabled(device.type) else query.dtype
    changes_scores = any(options.get(name) is not None for name in ("position_bias", "softcap"))
    is_plain = not (args or changes_scores or options.get("dropout")) and key.shape[2] == query.shape[2]
    heads = tuple((each.shape[1], each.shape[3]) for each in tensors)
    within = _attend_within_documents
    if torch.compiler.is_compiling():
        if is_plain and (kernel := _compilable.get((given, heads, bool(attention_mask.window)))):
            return _through(kernel, tensors, attention_mask, given, options.get("scaling")), None
        # A graph would hold only for these documents' lengths.
        within = torch.compiler.disable(within)  # type: ignore[no-untyped-call]
    return within(
        original, module, tensors, attention_mask, given, heads if is_plain else None, args, options
    )


def _attend_within_documents(
    original: Callable[..., Any],
    module: Any,
    tensors: Sequence[Tensor],
    documents: Documents,
    given: torch.dtype,
    heads: Heads | None,
    args: Sequence[Any],
    options: dict[str, Any],
) -> Any:
    """Without ``heads``, the model's attention is not one that a kernel computes."""
    device = tensors[0].device
    dtype = attention_dtype(device, given)
    if heads is None or (kernel := _kernel_for(documents, device, dtype, heads)) is None:
        return original(module, *tensors, documents.dense_mask(), *args, **options)
    return _through(kernel, tensors, documents, dtype, options.get("scaling")).to(given), None


def _through(
    kernel: Kernel, tensors: Sequence[Tensor], documents: Documents, dtype: torch.dtype, scale: float | None
) -> Tensor:
    query_NHD, key_NHD, value_NHD = (each.transpose(1, 2).flatten(0, 1).to(dtype) for each in tensors)
    outputs_NHD = kernel(query_NHD, key_NHD, value_NHD, documents, scale)
    return outputs_NHD.view(len(tensors[0]), -1, *outputs_NHD.shape[1:])


def _kernel_for(
    documents: Documents, device: torch.device, dtype: torch.dtype, heads: Heads
) -> Kernel | None:
    kernel = checked_kernel(device, dtype, heads)
    if kernel and kernel is not efficient_attention and documents.window:
        kernel = checked_kernel(device, dtype, heads, CHECKED_WINDOW)
    if kernel in FIXED_KERNELS:
        _compilable[dtype, heads, bool(documents.window)] = kernel
    elif documents.lengths is None or (
        kernel is efficient_attention and not documents.suits_efficient_attention
    ):
        return None
    return kernel


@functools.cache
def checked_kernel(
    device: torch.device, dtype: torch.dtype, heads: Heads, window: int | None = None
) -> Kernel | None:
    """Return the first kernel that agrees with masked attention, if any."""

    def run(kernel: Kernel) -> list[Tensor]:
        documents = Documents.of([*CHECKED_LENGTHS, *[0, 0] * (kernel in FIXED_KERNELS)], device, window)
        samples = (agreement.sample(sum(CHECKED_LENGTHS), *each, seed=n + 1) for n, each in enumerate(heads))
        query, key, value = inputs = [each.to(device, dtype).requires_grad_() for each in samples]
        # The caller may be a checkpointed layer, whose hooks must not see these tensors.
        with (
            torch.enable_grad(),
            torch.autograd.graph.saved_tensors_hooks(Tensor.detach, lambda saved: saved),
        ):
            return agreement.with_gradients(kernel(query, key, value, documents, 0.1), inputs)

    reasons: dict[str, str] = {}
    for kernel in kernels_for(device, dtype):
        reason = agreement.disagreement(functools.partial(run, kernel), lambda: run(_masked_attention), dtype)
        if reason is None:
            log.info("packed rows attend without a mask", kernel=kernel.__name__, **reasons)
            return kernel
        reasons[kernel.__name__] = reason
    log.warning(
        "no kernel for packed attention passed its self-test: training with a mask, which is slower",
        **reasons,
    )
    return None


def _masked_attention(
    query: Tensor, key: Tensor, value: Tensor, documents: Documents, scale: float | None
) -> Tensor:
    mask = torch.block_diag(*(_visible(length, documents.window) for length in documents.known_lengths))  # type: ignore[no-untyped-call]
    tensors = (_with_heads(each, query.shape[1]) for each in (query, key, value))
    return _attend(*tensors, attn_mask=mask.to(query.device), scale=scale)


def _visible(length: int, window: int | None) -> Tensor:
    return torch.ones(length, length, dtype=torch.bool).tril().triu(1 - (window or length))


def _attend(*tensors_NHD: Tensor, **options: Any) -> Tensor:
    query, key, value = (each[None].transpose(1, 2) for each in tensors_NHD)
    return F.scaled_dot_product_attention(query, key, value, **options).transpose(1, 2).squeeze(0)


def _with_heads(tensor_NHD: Tensor, heads: int) -> Tensor:
    return tensor_NHD[:, :, None].expand(-1, -1, heads // tensor_NHD.shape[1], -1).flatten(1, 2)

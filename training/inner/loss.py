"""The cross-entropy loss, computed in chunks of tokens if the logits of a whole batch would be large.

With a vocabulary of 150,000, the logits of 4,096 tokens and their gradients take 7 GiB. Instead the model stops before
its output head, and each chunk goes through the head, the loss and their backward pass before the next one starts.
Nothing is computed twice. A batch with few logits takes the ordinary path through the model.

torch's own chunked ``linear_cross_entropy`` is used for plain fp32 heads, except on CUDA, where it waits for the
device. In 16 bits it rounds the summed loss to that format, and copies the whole head to fp32.

Shape suffixes: N tokens, D width, V vocabulary.
"""

import math
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from gossamer.training.data.batches.windows import IGNORE_INDEX, Batch
from gossamer.training.inner.precision import MixedPrecision
from gossamer.training.models.forward.head_product import needs_parts
from gossamer.training.models.forward.output_head import OutputHead
from gossamer.training.models.forward.packed_inputs import PackedInputs, output_head_of
from gossamer.training.replay.targets import summed_divergence

SMALL_VOCABULARY = 1 << 16
SMALL_VOCABULARY_LOGITS = 1 << 26
"""The logits in a chunk if the vocabulary is small, which makes at least 1,024 tokens."""

CHUNK_TOKENS = 256
"""Enough for a GPU to spend more time multiplying than reading the head's weights."""
TRAINED_CHUNK_TOKENS = 1024
"""Each chunk also writes the whole gradient of a trained head, so larger chunks are needed to hide that cost."""
TRAINED_LOGITS_MIN = 1 << 24
"""With more logits, torch's loss is faster for a trained head even if they fit in one chunk."""


def chunk_tokens(vocabulary: int, *, is_trained: bool = False) -> int:
    """Return the most tokens whose logits exist at once. ``is_trained`` says whether the head gets a gradient."""
    if vocabulary <= SMALL_VOCABULARY:
        return SMALL_VOCABULARY_LOGITS // vocabulary
    return TRAINED_CHUNK_TOKENS if is_trained else CHUNK_TOKENS


def summed_loss(logits: Tensor, targets: Tensor) -> Tensor:
    """Logits (N, V) may also have the targets of a replay."""
    if targets.dim() == logits.dim():
        return summed_divergence(logits, targets)
    return F.cross_entropy(
        logits.flatten(0, -2).float(), targets.flatten(), ignore_index=IGNORE_INDEX, reduction="sum"
    )


def logit_chunks(model: nn.Module, batch: Batch) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield fp32 logits (N, V) and their targets (N,), for evaluation."""
    inputs, targets_N = batch[0], batch[1].flatten()
    head, size = _chunking(model, batch, is_training=False)
    if head is None:
        yield model(inputs).flatten(0, -2).float(), targets_N
        return
    hidden_ND = model(inputs._replace(skips_head=True)).flatten(0, -2)
    for hidden, targets in zip(torch.split(hidden_ND, size), torch.split(targets_N, size), strict=True):
        yield head.logits(hidden).float(), targets


def accumulate_gradient(
    model: nn.Module,
    loss_of: Callable[[Tensor, Tensor], Tensor],
    batch: Batch,
    precision: MixedPrecision,
    divisor: Tensor,
) -> Tensor:
    """Add the gradient of the summed loss over ``divisor`` to the parameters', and return the undivided loss.

    ``loss_of`` is ``summed_loss`` or its compiled form. In fp16, ``divisor`` must include the loss scale.
    """
    inputs, targets = batch

    def backward(loss: Tensor) -> Tensor:
        (loss / divisor).backward()  # type: ignore[no-untyped-call]
        return loss.detach()

    def autocast(call: Callable[[Any], Tensor], argument: Any) -> Tensor:
        with precision.autocast():
            return call(argument)

    # Logits are never assigned to a name, so that they are freed before the backward pass.
    head, size = _chunking(model, batch, is_training=True)
    if head is None:
        return backward(loss_of(autocast(model, inputs), targets))
    hidden_ND = autocast(model, inputs._replace(skips_head=True)).flatten(0, -2)
    targets = _by_token(batch)
    if precision.dtype is None and _suits_torch(head) and targets.dim() == 1:
        return backward(_torch_loss(head, hidden_ND, targets, size))
    loss = torch.zeros((), device=hidden_ND.device)
    gradient_ND = torch.empty_like(hidden_ND)
    chunks = (torch.split(tensor, size) for tensor in (hidden_ND.detach(), targets, gradient_ND))
    for hidden, chunk_targets, gradient in zip(*chunks, strict=True):
        leaf = hidden.detach().requires_grad_()
        loss += backward(loss_of(autocast(head.logits, leaf), chunk_targets))
        assert leaf.grad is not None
        gradient.copy_(leaf.grad)
    hidden_ND.backward(gradient_ND)  # type: ignore[no-untyped-call]
    return loss


def _by_token(batch: Batch) -> Tensor:
    return batch[1].flatten() if getattr(batch[0], "logit_indices", None) is None else batch[1]


def _chunking(model: Any, batch: Batch, *, is_training: bool) -> tuple[OutputHead | None, int]:
    """Return the model's head and the tokens per chunk. The head is None if the batch is processed whole."""
    inputs, tokens = batch[0], len(_by_token(batch))
    layer = model.get_output_embeddings() if isinstance(inputs, PackedInputs) else None
    if not isinstance(layer, nn.Linear):
        return None, 0
    is_trained = is_training and layer.weight.requires_grad
    size = chunk_tokens(layer.out_features, is_trained=is_trained)
    has_many_logits = is_trained and tokens * layer.out_features > TRAINED_LOGITS_MIN
    chunks = math.ceil(tokens / size)
    if chunks <= 1 and not has_many_logits:
        return None, 0
    return output_head_of(model), math.ceil(tokens / chunks)


def _suits_torch(head: OutputHead) -> bool:
    is_plain = head.is_linear and type(head.layer) is nn.Linear and head.layer.weight.dtype == torch.float32
    is_unsuited = head.layer.weight.is_cuda or needs_parts(head.layer.weight)
    return is_plain and not is_unsuited and hasattr(nn, "LinearCrossEntropyOptions")


def _torch_loss(head: OutputHead, hidden_ND: Tensor, targets_N: Tensor, size: int) -> Tensor:
    return F.linear_cross_entropy(
        hidden_ND,
        head.layer.weight,
        targets_N,
        linear_bias=head.layer.bias,
        reduction="sum",
        ignore_index=IGNORE_INDEX,
        options=nn.LinearCrossEntropyOptions(batch_chunk_size=size),
    )

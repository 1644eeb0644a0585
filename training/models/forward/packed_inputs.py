"""Adapts a transformers language model to take one packed-batch argument and return only logits.

Documents that share a sequence are isolated from each other, and no KV cache is built. The output head, a
third of a small model's compute, runs only for tokens in the loss mask. This assumes that anything after the
head, such as logit capping, is element-wise.

Given neither a mask nor a cache, most architectures stop attention wherever the position ids restart. Those in
``NEEDS_EXPLICIT_MASK`` get a mask instead. Others ignore position ids, or carry a recurrent state along the
sequence. A probe detects this, and each document is then given a sequence of its own. Batches are the same
either way, so members agree on the data whatever their probes find.
"""

import contextlib
import functools
import inspect
from typing import Any, NamedTuple

import structlog
import torch
from torch import Tensor, nn

from gossamer.training.devices.agreement import reason_of
from gossamer.training.models.definition.config_faults import causal_setting
from gossamer.training.models.definition.host_tables import HostEmbedding, given_rows, host_tables, rows_of
from gossamer.training.models.definition.pretrained_config import faulty_config
from gossamer.training.models.forward.grouped_attention import repeat_grouped_heads
from gossamer.training.models.forward.head_product import use_head_product
from gossamer.training.models.forward.output_head import OutputHead, probe_output_head
from gossamer.training.models.forward.packed_attention import Bounds, attending_within, kernels_for
from gossamer.training.models.forward.separate_documents import (
    LAYER_FILL_MIN,
    MODEL_FILL_MIN,
    SeparateDocuments,
    separate_in_layers,
)
from gossamer.training.models.forward.token_influence import (
    PROBE_TOKENS,
    influence_on_first_half,
    sees_later_tokens,
    token_influence,
)

NEEDS_EXPLICIT_MASK = {"biogpt", "falcon", "opt", "xglm"}
"""Model types that do not infer document boundaries from position ids."""


MAMBA_CHUNK_MAX = 64
"""Mamba 2 pads a sequence to whole chunks, usually of 256 tokens, and its memory is quadratic in their size.
That is wasteful for separate short documents. The chunk size does not affect the result.
"""

log = structlog.get_logger()


class PackedInputs(NamedTuple):
    tokens: Tensor
    """Shape (rows, length)."""
    positions: Tensor | None = None
    """Position ids of the same shape, restarting at 0 for each document. None means one document per row."""
    logit_indices: Tensor | None = None
    """Indices (n,) into the flattened tokens for which logits are needed. None means all."""
    skips_head: bool = False
    """If True, the model returns the input of its output head instead of logits. See ``output_head_of``."""
    bounds: Bounds | None = None
    rows: tuple[Tensor, ...] = ()
    """The result of ``looked_up``. Without these last two, a pass computes them itself, and waits for the device."""


def take_packed_inputs(model: Any) -> None:
    """Make ``model`` map ``PackedInputs`` or tokens to logits: (rows, length, V), or (n, V) for n ``logit_indices``.

    Calls with keyword arguments, such as those of ``generate``, behave as before.
    """
    # Replacing the method, unlike a wrapper module, preserves the parameter names that transformers expects.
    model.forward = _PackedForward(model)
    repeat_grouped_heads(model.get_input_embeddings().weight.device)
    for module in model.modules():
        if hasattr(module, "ssm_state_size") and hasattr(module, "chunk_size"):
            module.chunk_size = min(module.chunk_size, MAMBA_CHUNK_MAX)
    if not model.get_input_embeddings().weight.is_meta:
        probe_packing(model)


def probe_packing(model: Any) -> None:
    """Test whether ``model`` isolates packed documents, and from now on run them separately unless it does.

    Raises PretrainedError if it sees later tokens, because its loss would be meaningless.
    """
    forward = model.forward
    try:
        forward.packs = forward.isolates_documents()
    except (
        Exception
    ) as error:  # The layers of an unknown architecture can raise anything if their rows change.
        if not forward.separates_in_layers:
            raise
        log.info("this architecture needs several passes for packed documents", reason=reason_of(error))
        forward.packs = False
    setting = causal_setting(model.config.to_dict())
    if setting and sees_later_tokens(*influence_on_first_half(model)):
        raise faulty_config(f"the model sees the tokens that it should predict: {setting}")


def probe_unmasked_attention(model: Any) -> str | None:
    """Train with ``training.models.packed_attention`` if it suits ``model``. Return the reason if it then fails."""
    forward, device = model.forward, model.get_input_embeddings().weight.device
    uses_sdpa = model.config.get_text_config()._attn_implementation == "sdpa"
    if not (forward.packs and uses_sdpa and model._supports_attention_backend and kernels_for(device)):
        return None
    forward.is_unmasked = True
    try:
        reason = None if forward.isolates_documents() else "documents in one row affect each other"
    except Exception as error:  # An architecture that computes with its mask can raise anything.
        forward.is_unmasked = False
        return reason_of(error)
    forward.is_unmasked = reason is None
    return reason


def packs_documents(model: Any) -> bool:
    """Return whether all layers of ``model`` process several documents in one sequence."""
    return bool(model.forward.packs and not model.forward.separates_in_layers)


def looked_up(model: Any, tokens: Tensor) -> tuple[Tensor, ...]:
    """Return the rows of ``tokens`` in the tables that ``model`` keeps on the host."""
    return rows_of(model.forward.host_tables, tokens)


def sliding_window_of(model: Any) -> int | None:
    window = getattr(model.config.get_text_config(), "sliding_window", None)
    return window if isinstance(window, int) else None


def output_head_of(model: Any) -> OutputHead | None:
    """Return the head that turns a ``skips_head`` result into logits, or None if the head cannot be separated."""
    head: OutputHead | None = model.forward.output_head
    return head


class _PackedForward:
    def __init__(self, model: Any) -> None:
        functools.update_wrapper(self, model.forward, updated=())  # transformers inspects the signature.
        self.packs = False
        self.is_unmasked = False
        self.separates_in_layers = separate_in_layers(model)
        self._model = model
        self._forward = model.forward
        self._logit_indices: Tensor | None = None
        self._head_inputs: list[Tensor] | None = None
        self._takes_positions = "position_ids" in inspect.signature(model.forward).parameters
        self._needs_mask = model.config.model_type in NEEDS_EXPLICIT_MASK
        head = model.get_output_embeddings()
        if isinstance(head, nn.Module):
            use_head_product(head)
            head.register_forward_pre_hook(self._select)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        if kwargs:
            return self._forward(*args, **kwargs)
        inputs = args[0] if isinstance(args[0], PackedInputs) else PackedInputs(args[0])
        if inputs.positions is None or self.packs:
            return self._logits(inputs)
        return self._logits_of_separate_documents(inputs, inputs.positions)

    @functools.cached_property
    def output_head(self) -> OutputHead | None:
        indices = torch.arange(PROBE_TOKENS, device=self._model.get_output_embeddings().weight.device)
        inputs = PackedInputs(indices[None], None, indices[-1:])
        return probe_output_head(self._model, functools.partial(self._logits, inputs))

    @functools.cached_property
    def host_tables(self) -> list[HostEmbedding]:
        return host_tables(self._model)

    def isolates_documents(self) -> bool:
        """Return whether the logits of a second document depend on its own tokens and not on the first one's.

        Masked attention gives gradients of exactly zero, so no tolerance is needed in any precision. A result
        that is not finite counts as a dependence.
        """
        if not self._takes_positions:
            return False

        def second_logits(tokens: Tensor) -> Tensor:
            indices = torch.arange(2 * PROBE_TOKENS, device=tokens.device)
            return self._logits(PackedInputs(tokens, (indices % PROBE_TOKENS)[None], indices[PROBE_TOKENS:]))

        first, second = token_influence(self._model, second_logits)
        return bool(second != 0 and first == 0)

    def _logits(self, inputs: PackedInputs) -> Tensor:
        kwargs = {"input_ids": inputs.tokens, "use_cache": False}
        attention: contextlib.AbstractContextManager[None] = contextlib.nullcontext()
        if inputs.positions is not None:
            kwargs["position_ids"] = inputs.positions
            if self.is_unmasked and torch.is_grad_enabled():
                attention = attending_within(inputs.bounds or Bounds.of(inputs.positions), inputs.positions)
            if self.separates_in_layers:
                kwargs["separate_documents"] = SeparateDocuments(inputs.positions, None, LAYER_FILL_MIN)
            if self._needs_mask:
                dtype = self._model.get_input_embeddings().weight.dtype
                kwargs["attention_mask"] = _document_mask(inputs.positions, dtype)
        self._logit_indices = indices = inputs.logit_indices
        head_inputs: list[Tensor] = []
        self._head_inputs = head_inputs if inputs.skips_head else None
        try:
            with attention, given_rows(self.host_tables if inputs.rows else (), inputs.tokens, inputs.rows):
                logits: Tensor = self._forward(**kwargs).logits
        finally:
            self._logit_indices = self._head_inputs = None
        if inputs.skips_head:
            return head_inputs[0]
        return _at(indices, logits) if indices is not None and logits.dim() == 3 else logits

    def _select(self, _head: nn.Module, args: tuple[Any, ...]) -> tuple[Any, ...]:
        hidden = args[0] if self._logit_indices is None else _at(self._logit_indices, args[0])
        if self._head_inputs is not None:
            self._head_inputs.append(hidden)
            hidden = hidden.detach().flatten(0, -2)[:1]  # The model calls its head anyway.
        return (hidden, *args[1:])

    def _logits_of_separate_documents(self, inputs: PackedInputs, positions: Tensor) -> Tensor:
        tokens, indices, skips_head = inputs.tokens, inputs.logit_indices, inputs.skips_head
        if indices is not None and not len(indices):
            return self._logits(PackedInputs(tokens, None, indices, skips_head))
        documents = SeparateDocuments(positions, indices, MODEL_FILL_MIN)
        logits = documents.joined(
            [
                self._logits(PackedInputs(tokens.flatten()[sources], None, wanted, skips_head))
                for sources, wanted in documents.groups
            ]
        )
        return logits.view(*tokens.shape, -1) if indices is None else logits


def _document_mask(positions_BT: Tensor, dtype: torch.dtype) -> Tensor:
    """Return an additive causal attention mask (rows, 1, length, length) that keeps documents separate."""
    document_BT = (positions_BT == 0).cumsum(1)
    seen_BTT = (document_BT[:, :, None] == document_BT[:, None, :]).tril()
    hidden = torch.zeros_like(seen_BTT, dtype=dtype).masked_fill(~seen_BTT, torch.finfo(dtype).min)
    return hidden[:, None]


def _at(indices: Tensor, values_BTN: Tensor) -> Tensor:
    return values_BTN.flatten(0, 1)[indices]

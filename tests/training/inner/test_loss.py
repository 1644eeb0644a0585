"""The loss in chunks equals the ordinary loss, and never holds all logits."""

import pytest
import torch
import transformers
from torch.func import functional_call
from torch.nn import functional as F
from torch.utils._python_dispatch import TorchDispatchMode

from gossamer.training.data.batches.windows import IGNORE_INDEX
from gossamer.training.inner import loss
from gossamer.training.inner.batch_runner import plain_runner
from gossamer.training.inner.loss import accumulate_gradient, chunk_tokens, logit_chunks, summed_loss
from gossamer.training.inner.precision import MixedPrecision
from gossamer.training.models.forward.packed_inputs import PackedInputs, output_head_of, take_packed_inputs
from tests.training.families import TEXT
from tests.training.tiny_models import VOCABULARY

CHUNK = 5
MODELS = {
    "plain": ("LlamaForCausalLM", {}),
    "tied": ("LlamaForCausalLM", {"tie_word_embeddings": True}),
    "bias": ("PhiForCausalLM", {}),
    "capped": ("Gemma2ForCausalLM", {"final_logit_softcapping": 0.5}),
    "multiplied": ("CohereForCausalLM", {"logit_scale": 3.0}),
    "divided": ("GraniteForCausalLM", {"logits_scaling": 0.25}),
}


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    monkeypatch.setattr(loss, "SMALL_VOCABULARY_LOGITS", CHUNK * VOCABULARY)


class LargestLogits(TorchDispatchMode):
    """Records the most tokens in any tensor that has one value per token and vocabulary entry."""

    tokens = 0

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        result = operator(*args, **(kwargs or {}))
        is_wide = isinstance(result, torch.Tensor) and result.shape[-1:] == (VOCABULARY,)
        if is_wide and result.numel() != VOCABULARY * TEXT["hidden_size"]:
            self.tokens = max(self.tokens, result.numel() // VOCABULARY)
        return result


def build(kind):
    torch.manual_seed(0)
    name, changes = MODELS[kind]
    architecture = getattr(transformers, name)
    model = architecture(architecture.config_class(**TEXT | changes | {"initializer_range": 0.2})).eval()
    take_packed_inputs(model)
    return model


def make_batch(*, sparse=False):
    tokens, targets = torch.randint(VOCABULARY, (2, 2, 12), generator=torch.Generator().manual_seed(1))
    positions = torch.tensor([[*range(9), *range(3)], [*range(12)]])
    targets[0, 2:4] = IGNORE_INDEX
    if not sparse:
        return PackedInputs(tokens, positions), targets
    indices = (targets != IGNORE_INDEX).flatten().nonzero()[:, 0]
    return PackedInputs(tokens, positions, indices), targets.flatten()[indices]


def take_gradient(model):
    gradient = torch.cat(
        [parameter.grad.flatten() for parameter in model.parameters() if parameter.requires_grad]
    )
    model.zero_grad()
    return gradient


def whole_and_chunked(model, batch, dtype=None):
    """Return the loss and gradient of both methods, and the most tokens that had logits in chunks."""
    precision = MixedPrecision(model, torch.device("cpu"), dtype)
    precision.loss_scale, divisor = 64, torch.tensor(7)
    with precision.autocast():
        logits = model(batch[0])
    whole = F.cross_entropy(logits.flatten(0, -2).float(), batch[1].flatten(), reduction="sum")
    precision.scaled(whole / divisor).backward()
    expected = whole.detach(), take_gradient(model)
    with LargestLogits() as largest:
        chunked = accumulate_gradient(model, summed_loss, batch, precision, divisor / precision.scaled(1))
    return expected, (chunked, take_gradient(model)), largest.tokens


@pytest.mark.parametrize(("kind", "dtype"), [("plain", torch.bfloat16), ("capped", torch.float32)])
def test_the_loss_converts_the_logits_of_a_plain_head_itself(kind, dtype):
    """A conversion outside the compiled loss would write and read all logits and their gradients in fp32."""
    model, received = build(kind), set()

    def recording_loss(logits, targets):
        received.add(logits.dtype)
        return summed_loss(logits, targets)

    precision = MixedPrecision(model, torch.device("cpu"), "bf16")
    accumulate_gradient(model, recording_loss, make_batch(), precision, torch.tensor(1))
    assert received == {dtype}


@pytest.mark.parametrize("has_torch_loss", [True, False])
@pytest.mark.parametrize("kind", MODELS)
def test_chunks_give_the_same_loss_and_gradient(kind, has_torch_loss, monkeypatch):
    if not has_torch_loss:
        monkeypatch.delattr(torch.nn, "LinearCrossEntropyOptions", raising=False)
    expected, actual, tokens = whole_and_chunked(build(kind), make_batch())
    torch.testing.assert_close(actual, expected, rtol=1e-4, atol=1e-4)
    assert tokens <= CHUNK


@pytest.mark.parametrize("packs", [True, False])
@pytest.mark.parametrize("sparse", [True, False])
def test_chunks_follow_the_loss_mask_and_separate_documents(sparse, packs):
    model = build("capped")
    model.forward.packs = packs
    model.get_output_embeddings().requires_grad_(False)
    expected, actual, tokens = whole_and_chunked(model, make_batch(sparse=sparse))
    torch.testing.assert_close(actual, expected, rtol=1e-4, atol=1e-4)
    assert tokens == CHUNK


@pytest.mark.parametrize("dtype", ["bf16", "fp16"])
def test_chunks_in_mixed_precision_keep_the_loss_scale_and_an_fp32_loss(dtype):
    (whole, expected), (chunked, gradient), tokens = whole_and_chunked(build("tied"), make_batch(), dtype)
    assert chunked.dtype == torch.float32
    assert chunked.item() == pytest.approx(whole.item(), rel=1e-3)
    assert (gradient - expected).norm() < 0.03 * expected.norm()
    assert tokens == CHUNK


def test_a_batch_that_fits_in_one_chunk_keeps_its_bits(monkeypatch):
    monkeypatch.setattr(loss, "SMALL_VOCABULARY_LOGITS", 24 * VOCABULARY)
    expected, actual, _ = whole_and_chunked(build("capped"), make_batch())
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)


@pytest.mark.parametrize(
    "change", [lambda logits: logits.clamp(max=1.0), lambda logits: logits + torch.arange(VOCABULARY)]
)
def test_an_unknown_transform_of_the_logits_is_not_chunked(change):
    model = build("plain")
    forward = model.forward._forward

    def changed(**kwargs):
        output = forward(**kwargs)
        output.logits = change(output.logits)
        return output

    model.forward._forward = changed
    expected, actual, _ = whole_and_chunked(model, make_batch())
    assert output_head_of(model) is None
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)


@pytest.mark.parametrize("kind", ["tied", "bias", "capped"])
@torch.inference_mode()
def test_evaluation_uses_the_given_weights_for_the_head(kind):
    model, batch = build(kind), make_batch()
    weights = {
        name: parameter + 0.1 * torch.randn_like(parameter) for name, parameter in model.named_parameters()
    }
    (chunks,) = plain_runner(model).evaluate(weights, [batch], lambda each: list(logit_chunks(model, each)))
    assert [len(logits) for logits, _ in chunks] == [5, 5, 5, 5, 4]
    expected = summed_loss(functional_call(model, weights, (batch[0],)), batch[1])
    assert sum(summed_loss(*chunk).item() for chunk in chunks) == pytest.approx(expected.item(), rel=1e-5)


def test_chunk_sizes(monkeypatch):
    monkeypatch.undo()
    assert chunk_tokens(50_257) > 1024, "a CPU's micro-batches of small models stay whole"
    assert chunk_tokens(151_936) == 256

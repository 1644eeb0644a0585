"""All changes to modules under the empty driver.

The self-tests that compare two results of the device pass unchanged, because every result reads as ones. Those that
compare with the CPU, or that expect particular values, still run here, but their verdicts are replaced.
"""

import math
import os
from collections import defaultdict
from dataclasses import replace
from types import SimpleNamespace

from tests.cuda.cards import current_card

GRAPH_LOG = "EMPTY_DRIVER_GRAPH_LOG"


def _torch(torch) -> None:
    from tests.cuda import values

    values.install()
    if current_card().capability < 75:  # Such a card would have the CUDA 12 build.
        torch._C._cuda_getArchFlags = lambda: "sm_60 sm_70 sm_75"
    if current_card().is_on_windows:
        torch.backends.cuda.enable_flash_sdp(False)


def _variable_length_attention(module) -> None:
    def missing(*_, **__):
        raise RuntimeError("USE_FLASH_ATTENTION was not enabled for build.")

    if current_card().is_on_windows:
        module.varlen_attn = missing


def _allocator(module) -> None:
    module.has_windows_driver = lambda: current_card().is_on_windows


def _speed(module) -> None:
    """Empty kernels take no time, so give every card 20 TFLOP/s, and four times as much with tensor cores."""
    measure = module.operations_per_s

    def operations_per_s(device, dtype):
        measured = measure(device, dtype)
        has_tensor_cores = dtype.itemsize == 2 and current_card().capability >= 70
        return (80e12 if has_tensor_cores else 20e12) if device.type == "cuda" else measured

    def measure_rates(device, dtype, *, uploads, measure=module.measure_rates):
        rates = measure(device, dtype, uploads=uploads)
        return (
            replace(module.RTX_4090, operations_per_s=rates.operations_per_s)
            if device.type == "cuda"
            else rates
        )

    module.operations_per_s, module.measure_rates = operations_per_s, measure_rates


def _head_check(module) -> None:
    module.TOLERANCES = defaultdict(lambda: math.inf)


def _device_check(module) -> None:
    module.UPDATE_TOLERANCE = math.inf


def _format_check(module) -> None:
    agreement, measure = module.agreement, module.relative_speed

    def error_only(fast, plain, dtype, slack=1.0):
        return agreement.disagreement(fast, plain, dtype, slack=math.inf)

    module.agreement = SimpleNamespace(**vars(agreement) | {"disagreement": error_only})
    module.relative_speed = lambda name, device: measure(name, device) and module.FORMATS[name].typical_speed


def _pass_check(module) -> None:
    """Empty kernels take no time, so a faster way is timed once, and always wins."""
    slowness = module.Trial.slowness
    module.TIMED_TURNS, module.TURN_S_MIN = 1, 1e-9
    module.Trial.slowness = lambda trial, switch: slowness(trial, switch) and None


def _graphs(module) -> None:
    """If ``GRAPH_LOG`` names a file, note in it whose graph is replayed, and whenever a pool is freed."""
    if not (file := os.environ.get(GRAPH_LOG)):
        return

    def note(word):
        with open(file, "a", encoding="utf-8") as log:
            print(word, file=log)

    def recorded(work, device, pool, original=module.recorded):
        replay, word = (
            original(work, device, pool),
            "training" if work.__name__ == "<lambda>" else "generation",
        )
        return lambda: note(word) or replay()

    def release(graphs, original=module.Graphs.release):
        return original(graphs) and not note("release")

    module.recorded, module.Graphs.release = recorded, release


def _packed_inputs(module) -> None:
    """Assume a model like Llama, which isolates packed documents and does not transform its logits."""
    token_influence, probe_output_head = module.token_influence, module.probe_output_head

    def influence_of_own_document(model, logits_of):
        first, second = token_influence(model, logits_of)
        return (0 * first, second) if model.device.type == "cuda" else (first, second)

    def linear_head(model, run):
        probed, layer = probe_output_head(model, run), model.get_output_embeddings()
        return module.OutputHead(layer) if layer.weight.is_cuda else probed

    module.token_influence, module.probe_output_head = influence_of_own_document, linear_head


ADAPTATIONS = {
    "torch": _torch,
    "torch.nn.attention.varlen": _variable_length_attention,
    "gossamer.training.devices.allocator": _allocator,
    "gossamer.training.devices.graphs": _graphs,
    "gossamer.training.devices.speed": _speed,
    "gossamer.training.inner.checks.head_check": _head_check,
    "gossamer.training.inner.checks.device_check": _device_check,
    "gossamer.training.inner.checks.pass_check": _pass_check,
    "gossamer.training.models.formats.format_check": _format_check,
    "gossamer.training.models.forward.packed_inputs": _packed_inputs,
}

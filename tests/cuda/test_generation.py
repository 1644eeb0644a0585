"""A pass of the generator is recorded, launches few operators, and sends one tensor to the host."""

import pytest
import torch

from benchmarks.memory.models import MODELS
from benchmarks.throughput.generation import PROMPT, SETTINGS, random_model
from gossamer.node.trainer.compiling import keep_compiled_code
from gossamer.training.chat.decoding import Decoder, with_weights
from gossamer.training.chat.graph import allow_graphs
from gossamer.training.chat.lockstep import Lockstep, until
from gossamer.training.chat.sampling import Sampling
from gossamer.training.devices.capabilities import detect_capabilities
from gossamer.training.models.formats.table import FORMATS, speeds_on
from gossamer.training.replay.targets import likeliest
from tests.cuda.members import CUDA, host_waits


@pytest.mark.parametrize("precision", ["bf16", *FORMATS])
def test_a_pass_is_one_graph_and_one_transfer(precision, tmp_path, log_entries):
    if precision in FORMATS and precision not in speeds_on(detect_capabilities(CUDA)):
        pytest.skip("the card has no kernels for it")
    keep_compiled_code(tmp_path)
    model = with_weights(random_model(MODELS["Qwen3-8B"] | {"num_hidden_layers": 2}, CUDA, precision), {})
    allow_graphs(model, fast_paths=True)
    sampling = Sampling.of(SETTINGS | {"repetition_penalty": 1.1, "suppress_tokens": [3, 4]}, 1000)
    scripts, calls = [until(PROMPT, sampling, None) for _ in range(64)], []
    passes = Lockstep(Decoder(model), scripts, sampling, seed=0, targets=likeliest).passes(1024)
    next(passes)
    assert not [each for each in log_entries if "CUDA graph" in each["event"]]

    model.register_forward_pre_hook(lambda *_: calls.append(None))
    waits, allocated = host_waits(), torch.cuda.memory_allocated()
    next(passes)
    assert (calls, host_waits() - waits) == ([], 1)
    passes.close()
    assert allocated - torch.cuda.memory_allocated() >= 64 * 1024 * 2 * 4096

"""Time the generator's passes for a chat and for the replay, beside transformers' ``generate``.

    python -m benchmarks.throughput.generation [--model Qwen3-8B] [--device cuda] [--precision int8]

The model has random weights and adapters. On a GPU, passes are timed with and without the CUDA graph, and the time
includes the recording. The contestants take turns, and the figures are the median and the range of the rounds.
"""

import argparse
import json
import statistics
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch

from benchmarks.memory.models import MODELS, SMOLLM2_360M
from gossamer.training.chat.decoding import Decoder, with_weights, without_adapters
from gossamer.training.chat.graph import allow_graphs
from gossamer.training.chat.lockstep import Lockstep, until
from gossamer.training.chat.sampler import Targets
from gossamer.training.chat.sampling import Sampling
from gossamer.training.models import huggingface
from gossamer.training.models.adapters import lora
from gossamer.training.models.formats.frozen_linear import FrozenLinear
from gossamer.training.models.formats.table import FORMATS
from gossamer.training.replay.targets import likeliest
from gossamer.training.replay.writer import LENGTH_MAX, TOKENS_ON_CPU
from gossamer.training.spec.models import LoraSpec

SHAPES = MODELS | {"SmolLM2-360M": SMOLLM2_360M}
SETTINGS = {"do_sample": True, "temperature": 0.6, "top_k": 20, "top_p": 0.95}
PROMPT = list(range(10, 42))


def random_model(config: dict[str, Any], device: torch.device, precision: str) -> Any:
    model = huggingface.build(json.dumps(config), torch.device("meta"))
    model = model.to(torch.float32 if precision == "fp32" else torch.bfloat16).to_empty(device=device).eval()
    model.init_weights()
    for path, layer in list(lora.linear_layers(model)) if precision in FORMATS else ():
        frozen = FrozenLinear.replacing(layer, FORMATS[precision])  # type: ignore[index]
        for name, part in frozen.encode(layer.weight.detach()).items():
            setattr(frozen, name, torch.nn.Parameter(part, requires_grad=False))
        model.set_submodule(path, frozen)
        del layer.weight
    lora.add_adapters(model, LoraSpec(), seed=0)
    return model


def write(model: Any, rows: int, passes: int, *, targets: Targets | None = None, graph: bool) -> None:
    """A graph's cache has the size that the replay gives it."""
    allow_graphs(model, graph)
    sampling = Sampling.of(SETTINGS | {"max_new_tokens": passes}, model.config.vocab_size)
    scripts = [until(PROMPT, sampling, None) for _ in range(rows)]
    for _ in Lockstep(Decoder(model), scripts, sampling, seed=0, targets=targets).passes(LENGTH_MAX):
        pass


def generate(model: Any, passes: int) -> None:
    prompt = torch.tensor([PROMPT], device=model.device)
    options = {"max_new_tokens": passes, "eos_token_id": model.config.vocab_size, "pad_token_id": 0}
    model.generate(prompt, attention_mask=torch.ones_like(prompt), **SETTINGS, **options).cpu()


def contestants(model: Any, passes: int) -> dict[str, tuple[int, Callable[[], None]]]:
    """Return the rows and the work of each."""
    chat, base, is_gpu = with_weights(model, {}), without_adapters(model), model.device.type == "cuda"
    found: dict[str, tuple[int, Callable[[], None]]] = {
        "chat, generate": (1, partial(generate, chat, passes))
    }
    for graph in (False, True) if is_gpu else (False,):
        allow_graphs(base, graph)
        rows = Decoder(base).rows_in_memory(LENGTH_MAX) if is_gpu else TOKENS_ON_CPU // LENGTH_MAX
        name = "graph" if graph else "plain"
        found[f"chat, {name}"] = 1, partial(write, chat, 1, passes, graph=graph)
        for count in sorted({rows, min(rows, 32)}):
            found[f"replay of {count}, {name}"] = (
                count,
                partial(write, base, count, passes, targets=likeliest, graph=graph),
            )
    return found


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--model", choices=SHAPES, default="Qwen3-8B")
    parser.add_argument("--device", default="cuda")
    parser.add_argument("--precision", choices=["fp32", "bf16", *FORMATS], default="int8")
    parser.add_argument("--passes", type=int, default=200)
    parser.add_argument("--rounds", type=int, default=3)
    arguments = parser.parse_args(argv)
    model = random_model(SHAPES[arguments.model], torch.device(arguments.device), arguments.precision)
    clock = time.process_time if arguments.device == "cpu" else time.perf_counter
    timed = contestants(model, arguments.passes)
    times: dict[str, list[float]] = {name: [] for name in timed}
    for _ in range(1 + arguments.rounds):
        for name, (_, work) in timed.items():
            began_s = clock()
            work()
            times[name].append(1000 * (clock() - began_s) / arguments.passes)
    for name, (_warm_up, *rounds) in times.items():
        middle = statistics.median(rounds)
        speed = f"{1000 * timed[name][0] / middle:,.0f} tokens/s"
        print(f"{name}: {middle:.1f} ms a pass ({min(rounds):.1f} to {max(rounds):.1f}), {speed}")


if __name__ == "__main__":
    main()

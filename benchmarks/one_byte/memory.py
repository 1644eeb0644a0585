"""Compares the memory of a forward-only member with that of inference in transformers, on a random 1.1B Llama.

    python -m benchmarks.one_byte.memory

Both run in fp32 on the CPU, on 256 tokens, each in a process of its own. Inference computes only the last logits.
"""

import logging
import tempfile
import threading
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path

import psutil
import structlog
import torch
import transformers
import trio

from benchmarks.throughput.random_llama import LlamaShape, write_llama, write_text
from gossamer.node.base.base import spec_based_on
from gossamer.node.base.execution_plan import plan_execution
from gossamer.node.heap import keep_freed_memory, trim_heap
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home
from gossamer.node.trainer.building import build_trainer
from gossamer.node.trainer.protocol import Prepare
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.one_byte.adapter_learner import AdapterLearner
from gossamer.training.one_byte.learner import ProbeRun
from gossamer.training.one_byte.subspace import BASIS_CODEC, Basis, Subspace, pack_subspace
from gossamer.training.one_byte.subspace_trainer import SubspaceTrainer
from gossamer.training.spec import defaults
from gossamer.training.spec.models import HuggingFaceSpec, LoraSpec
from gossamer.training.spec.run_spec import canonical_bytes

LLAMA_1B = LlamaShape(vocabulary=32_000, width=2048, mlp_width=5632, layers=22, heads=32, key_value_heads=4)
TOKENS, STEPS, SAMPLE_S = 256, 2, 0.005


def _peak_during(work: Callable[[], object]) -> int:
    """Return the most resident memory of this process during ``work``."""
    process, done, sizes = psutil.Process(), threading.Event(), [0]

    def watch() -> None:
        while not done.wait(SAMPLE_S):
            sizes.append(process.memory_info().rss)

    trim_heap()
    watcher = threading.Thread(target=watch)
    watcher.start()
    for _ in range(STEPS):
        work()
    done.set()
    watcher.join()
    return max(*sizes, process.memory_info().rss)


@torch.inference_mode()
def inference(folder: Path) -> int:
    model = transformers.AutoModelForCausalLM.from_pretrained(
        folder / "base", dtype=torch.float32, use_kernels=False
    )
    tokens = torch.zeros(1, TOKENS, dtype=torch.int64)
    return _peak_during(lambda: model(tokens, logits_to_keep=1))


def forward_only(folder: Path) -> int:
    """The subspace is random, since its values do not affect the memory."""
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    keep_freed_memory()
    section, base = HuggingFaceSpec(lora=LoraSpec(), context=TOKENS), folder / "base"
    spec = defaults.fine_tuning_run(
        "memory", model=section, source="text", parameters=1, accelerated=False, one_byte=True
    )
    spec, pretrained = trio.run(spec_based_on, spec, base), Pretrained.read(base)
    config = NodeConfig(device="cpu", base_precision="fp32", forward_only=True, data_path=folder / "data.txt")
    plan = plan_execution(config, spec, pretrained.config)
    setup = Prepare(canonical_bytes(spec), config, Home.at(folder / "home"), folder / "run", "")
    model = build_trainer(SubspaceTrainer, setup, pretrained, plan, base)

    def basis(width: int) -> Basis:
        return Basis(
            BASIS_CODEC.encode(torch.randn(spec.lora.rank * width) / width), torch.eye(spec.lora.rank)
        )

    packed = pack_subspace(
        [basis(each.inputs) for each in model.layers], [basis(each.outputs) for each in model.layers]
    )
    subspace = Subspace(packed, model.layers, spec.lora)
    model.use_subspace(subspace)
    learner = AdapterLearner(spec, model, subspace, run=bytes(32))

    def step() -> None:
        number = learner.step
        learner.apply([ProbeRun(bytes(16), number, 0, learner.probe(bytes(16), number).probes)])

    return _peak_during(step)


def measure(folder: Path, shape: LlamaShape) -> dict[str, int]:
    figures = {"parameters": write_llama(folder / "base", shape)}
    write_text(folder / "data.txt")
    for method in (inference, forward_only):
        with ProcessPoolExecutor(1, get_context("spawn")) as process:
            figures[method.__name__] = process.submit(method, folder).result()
    return figures


def main() -> None:
    with tempfile.TemporaryDirectory(prefix="gossamer-memory-") as folder:
        figures = measure(Path(folder), LLAMA_1B)
    plain, member = figures["inference"], figures["forward_only"]
    print(
        f"{figures['parameters']:,} parameters: inference {plain / 2**30:.2f} GiB,"
        f" a forward-only member {member / 2**30:.2f} GiB, {member / plain:.2f} times as much"
    )


if __name__ == "__main__":
    main()

"""Counts the operations and bytes of every kernel in a step of the README's job, and times them for an RTX 4090.

    .venv-cuda/2.16.0/bin/python -m tests.cuda rtx-4090 tests.cuda.traced_step [GB]

A kernel takes the time of its operations or of its bytes, whichever is longer. Copies on other streams overlap the
update. Nothing is charged for the host. The rates are those that docs/RESULTS.md lists.
"""

import contextlib
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from unittest import mock

import torch
from torch._inductor.runtime.triton_heuristics import CachingAutotuner
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from triton.runtime.jit import JITFunction

from benchmarks.memory import cards
from benchmarks.memory.models import MODELS, continued_pretraining_spec
from gossamer.training.devices.speed import RTX_4090
from gossamer.training.inner.step_cost import ATTENDED_SHARE
from gossamer.training.inner.whitening import EARLY_REFRESHES
from gossamer.training.models.formats.weight_files import StoredTensor
from tests.cuda.members import member_of

INT8_PER_S, FP32_PER_S, ATTENTION_SHARE = 428e12, 0.9 * 82.6e12, 0.44
NO_TRAFFIC = (
    "empty",
    "new_empty",
    "_local_scalar",
    "lift_fresh",
    "detach",
    "_unsafe_view",
    "is_pinned",
    "_pin",
    "set_",
)
INT8_KERNELS = {"_multiply": "frozen products", "_round": "rounding", "_turn": "transposition"}

aten = torch.ops.aten


def size_of(tensor):
    """Expanded dimensions are read once."""
    return min(tensor.nbytes, tensor.untyped_storage().nbytes()) if tensor.is_cuda else 0


class Kernels(TorchDispatchMode):
    def __init__(self, vocabulary, context):
        super().__init__()
        self.seconds, self.overlapping, self.launches, self.is_updating = Counter(), Counter(), 0, False
        self._vocabulary, self._context = vocabulary, context

    @classmethod
    def ignore_compile_internals(cls):
        return True

    def add(self, kind, tensors, computing_s=0.0, extra_bytes=0):
        if self.is_updating:
            kind = "update"
        elif any(self._vocabulary in each.shape for each in tensors):
            kind = "head and loss"
        moving_s = (sum(map(size_of, tensors)) + extra_bytes) / RTX_4090.memory_bytes_per_s
        self.seconds[kind] += max(computing_s, moving_s)
        self.launches += 1

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        result, name = operator(*args, **(kwargs or {})), operator.overloadpacket.__name__
        inputs = [each for each in tree_leaves((args, kwargs)) if isinstance(each, torch.Tensor)]
        outputs = [each for each in tree_leaves(result) if isinstance(each, torch.Tensor)]
        if operator.is_view or name.startswith(NO_TRAFFIC) or operator.namespace == "inductor":
            return result
        if (kwargs or {}).get("out") is not None or name in ("copy_", "zero_", "fill_"):
            inputs = [each for each in inputs if each is not outputs[0]]
        if name in ("embedding", "index", "gather"):
            inputs = outputs
        if name.startswith("_foreach") and name.endswith("_") and "copy" not in name:
            outputs = list(args[0])
        tensors = inputs + outputs
        if any(each.is_cuda for each in tensors):
            self._count(name, args, inputs, outputs)
        return result

    def _count(self, name, args, inputs, outputs):
        tensors = inputs + outputs
        if name in ("copy_", "_to_copy") and not all(each.is_cuda for each in tensors):
            seconds = outputs[0].nbytes / RTX_4090.upload_bytes_per_s
            is_aside = torch.cuda.current_stream() != torch.cuda.default_stream()
            (self.overlapping if is_aside else self.seconds)[
                "uploads" if outputs[0].is_cuda else "downloads"
            ] += seconds
        elif name.rstrip("_") in ("mm", "addmm", "bmm", "baddbmm"):
            rate = FP32_PER_S if outputs[0].dtype == torch.float32 else RTX_4090.operations_per_s
            left = args[name.rstrip("_") in ("addmm", "baddbmm")]
            self.add("adapters", tensors, 2 * outputs[0].numel() * left.shape[-1] / rate)
        elif "attn" in name or "attention" in name:
            operations = (
                2 * (5 if "backward" in name else 2) * args[0].numel() * self._context * ATTENDED_SHARE
            )
            self.add("attention", tensors, operations / (ATTENTION_SHARE * RTX_4090.operations_per_s))
        else:
            self.add("other operators", tensors)

    def add_triton(self, name, args, rewritten=0):
        tensors = [each for each in args if isinstance(each, torch.Tensor)]
        kind = next((kind for start, kind in INT8_KERNELS.items() if name.startswith(start)), "fused kernels")
        computing_s = 0.0
        if kind == "frozen products":
            left, out = tensors[0], tensors[-1]
            thin = [each.shape[1] for each in tensors[1:-1] if each.dim() == 2 and each.is_floating_point()][
                :1
            ]
            computing_s = (
                2 * out.numel() * (left.shape[1] / INT8_PER_S + sum(thin) / RTX_4090.operations_per_s)
            )
        self.add(kind, tensors, computing_s, sum(map(size_of, tensors[:rewritten])))

    @contextlib.contextmanager
    def counting(self, trainer):
        def compiled(kernel, *args, run=CachingAutotuner.run, **options):
            rewritten = sum(name.startswith("in_out") for name in kernel.fn.arg_names)
            self.add_triton(kernel.fn.__name__, args, rewritten)
            return run(kernel, *args, **options)

        def eager(kernel, *args, run=JITFunction.run, **options):
            self.add_triton(kernel.__name__, args)
            return run(kernel, *args, **options)

        def finish(step, original=trainer._finish_gradient):
            self.is_updating = True
            return original(step)

        with (
            mock.patch.object(CachingAutotuner, "run", compiled),
            mock.patch.object(JITFunction, "run", eager),
            mock.patch.object(trainer, "_finish_gradient", finish),
            self,
        ):
            yield

    @property
    def total_s(self):
        return self.seconds.total() + max(
            0, max(self.overlapping.values(), default=0) - self.seconds["update"]
        )


def main(size_gb=24):
    config, began_s = MODELS["Qwen3-8B"], time.process_time()
    spec = continued_pretraining_spec(config)
    with tempfile.TemporaryDirectory() as folder, mock.patch.object(StoredTensor, "read_into"):
        member = member_of(
            spec, config, Path(folder), memory_bytes_max=cards.card(size_gb).memory, compile=True
        )
        print(f"{member.plan.summary}; ready after {time.process_time() - began_s:.0f} s of CPU time")
        trainer, kernels = member.trainer, Kernels(config["vocab_size"], spec.model.context)
        assert trainer.compilation.is_on
        trainer.step = EARLY_REFRESHES
        trainer._resume_optimizer()
        if (graphs := trainer.graphs).is_on:
            trainer.run_slice(1)
            with (recorded := Kernels(0, 0)).counting(trainer):
                trainer.run_slice(1)
            print(
                f"{recorded.launches:,} launches with graphs; {torch.cuda.max_memory_reserved() / cards.GIB:.1f} GiB"
            )
            graphs.turn_off()
        with kernels.counting(trainer):
            trainer.run_slice(1)
    for kind, seconds in [*kernels.seconds.most_common(), *kernels.overlapping.items()]:
        print(f"{seconds:7.3f} s  {kind}")
    print(f"{kernels.total_s:7.3f} s  for {spec.step_tokens:,} tokens, in {kernels.launches:,} launches")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))

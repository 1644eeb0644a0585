"""Takes one step of a small model on the GPU, as a node would, and compares it with plain layers on the CPU."""

import dataclasses
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import torch
from msgspec.structs import replace
from torch import Tensor

from gossamer.node.gpu_report.forms import adapter_forms, attempted
from gossamer.node.gpu_report.lines import Line
from gossamer.node.gpu_report.synthetic import SyntheticRun, adapter_spec, tuning_spec
from gossamer.training.devices.agreement import DEPTH_SLACK, TOLERANCES, sample, wrong_results
from gossamer.training.devices.capabilities import detect_capabilities
from gossamer.training.inner.memory.memory_plan import MemoryPlan
from gossamer.training.inner.planner import Preferences, plan_memory
from gossamer.training.models.formats.table import FLOATS, FORMATS, BaseDtype
from gossamer.training.models.sized_model import Shape
from gossamer.training.one_byte.byte_code import rate_units
from gossamer.training.one_byte.directions import KeySequence
from gossamer.training.one_byte.integer_state import IntegerState, Move
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import SgdSpec

SHAPE = Shape(vocabulary=2048, width=256, layers=4, mlp_width=768)
CONTEXT, BATCH = 256, 2
NOISE = 0.02
"""Added to the initial weights, because half of the adapters start at zero, which would hide faults."""
PROBES, PROBED_WEIGHTS = 100, 10_000
LIMITS = {name: DEPTH_SLACK * TOLERANCES[FLOATS.get(name, torch.bfloat16)] for name in (*FLOATS, *FORMATS)}
"""The largest relative errors. A quantized model, which computes in bf16, is compared with the same on the CPU."""

CPU = torch.device("cpu")


def check_values(device: torch.device, folder: Path) -> Iterator[Line]:
    whole = _small_run(tuning_spec(HuggingFaceSpec(context=CONTEXT)), folder)
    yield attempted("all weights", device, partial(_compare_step, whole, device, Preferences()))
    adapted = _small_run(adapter_spec(CONTEXT), folder)
    for name, preferences in adapter_forms(device):
        yield attempted(name, device, partial(_compare_step, adapted, device, preferences))
    yield attempted("one-byte mode", device, partial(_compare_probes, device))


def _small_run(spec: RunSpec, folder: Path) -> SyntheticRun:
    """With SGD, the update is as accurate as the gradient. Each trainer checks its optimizer by itself."""
    spec = replace(spec, optimizer=SgdSpec(), train=replace(spec.train, batch=BATCH))
    return SyntheticRun.of(spec, SHAPE.config(), folder)


def _compare_step(run: SyntheticRun, device: torch.device, preferences: Preferences) -> Line:
    plan = plan_memory(detect_capabilities(device), run.work, preferences)
    base_dtype: BaseDtype = plan.base_dtype if plan.is_quantized else "fp32"
    plain = dataclasses.replace(
        plan, base_dtype=base_dtype, autocast=None, stream_from=None, fast_paths=False, state_on_host=False
    )
    actual, expected = _results(run, device, plan), _results(run, CPU, plain)
    errors = {name: float((actual[name] - value).norm() / value.norm()) for name, value in expected.items()}
    coarsest = max(plan.base_dtype, plan.autocast or "fp32", key=LIMITS.__getitem__)
    limit = LIMITS[coarsest]
    for name, error in errors.items():
        if not error <= limit:
            raise wrong_results(device, name, f"they differ from the CPU's by {error:.1%}")
    return Line(f"within {max(errors.values()):.1e} of the CPU in {coarsest} (limit {limit:.1e})")


def _results(run: SyntheticRun, device: torch.device, plan: MemoryPlan) -> dict[str, Tensor]:
    trainer = run.trainer(device, plan)
    before = trainer.read() + NOISE * sample(trainer.layout.total, seed=0)
    trainer.write(before)
    loss = trainer.run_slice(1).loss
    norm = trainer.last_update.gradient_norm if trainer.last_update else torch.nan
    return {
        "losses": torch.tensor([loss, trainer.evaluate(before, bytes_max=1)]),
        "gradients": (trainer.read() - before) * norm,  # Clipping would hide a wrong length.
    }


def _compare_probes(device: torch.device) -> Line:
    keys, rate = KeySequence(bytes(32), bytes(16)), rate_units(1e-3, 10.0)
    moves = [Move(keys.key(number), number, rate) for number in range(PROBES)]
    states = [
        IntegerState.rounded({"weight": sample(PROBED_WEIGHTS, seed=0)}, each) for each in (device, CPU)
    ]
    for state in states:
        state.add(moves)
    if states[0].digest() != states[1].digest():
        raise wrong_results(device, "integer updates", "they differ from the CPU's")
    return Line("bit for bit as on the CPU")

"""Checks a format's products against its decoded weight on the device that will run them, and measures their speed.

``python -m gossamer.training.models.formats.format_check FORMAT DEVICE`` prints the fault as JSON. AMD GPUs are checked
that way first, because bitsandbytes may exit on one that it was not built for.
"""

import contextlib
import functools
import json
import sys
from dataclasses import replace
from typing import cast

import structlog
import torch
from torch import Tensor

from gossamer.common.processes import ModuleQuery, NoAnswer
from gossamer.training.devices import agreement, speed
from gossamer.training.devices.capabilities import DeviceCapabilities, gpu_multiplies_bf16
from gossamer.training.models.definition.pretrained_config import PretrainedError
from gossamer.training.models.formats.table import FORMATS, BaseDtype
from gossamer.training.models.formats.weight_format import Parts, WeightFormat

SHAPE, RANK, TOKENS = (320, 192), 16, 272
"""None is a multiple of a kernel's tile."""
TIMED_SHAPE, TIMED_TOKENS = (12288, 4096), 2048
"""With a smaller layer, a fast card would wait for the host."""
CHECK_S_MAX = 120.0

log = structlog.get_logger()


def with_measured_formats(machine: DeviceCapabilities, device: torch.device) -> DeviceCapabilities:
    """Check and time the formats that suit ``machine``. This may compile their kernels."""
    speeds: dict[str, float] = {name: 0.0 for name, kind in FORMATS.items() if kind.suits(machine)}
    for name in FORMATS.keys() & speeds:
        with contextlib.suppress(PretrainedError):  # A broken library matters only to a model that needs it.
            speeds[name] = relative_speed(name, device) if works_on(name, device) else 0.0
    if device.type == "cuda":
        torch.cuda.empty_cache()
    return replace(machine, rates=replace(machine.rates, formats=speeds))


@functools.cache
def works_on(name: BaseDtype, device: torch.device) -> bool:
    """Warn if it does not. Raises PretrainedError if a library is missing."""
    FORMATS[name].require()
    is_risky = device.type == "cuda" and bool(torch.version.hip)
    if fault := _fault_in_subprocess(name, device) if is_risky else fault_of(FORMATS[name], device):
        log.warning(
            f"{device} failed the self-test for weights in {FORMATS[name].label}: using another form",
            reason=fault,
            fix="check the installation: gossamer doctor --gpu",
        )
    return not fault


@torch.inference_mode(False)
@torch.no_grad()
def fault_of(kind: type[WeightFormat], device: torch.device) -> str | None:
    weight, weight_format, dtype = agreement.sample(*SHAPE, seed=0), kind(SHAPE), _compute_dtype(device)
    inputs, gradient = (agreement.sample(TOKENS, size, seed=size) for size in SHAPE[::-1])
    reduced, a, b = (
        agreement.sample(*each, seed=1) for each in ((TOKENS, RANK), (RANK, SHAPE[1]), (SHAPE[0], RANK))
    )

    @functools.cache
    def parts() -> Parts:
        return weight_format.encode(weight.to(device))

    def decoded() -> Tensor:
        return weight_format.decode(parts(), torch.float32).cpu()

    def products() -> list[Tensor]:
        kind.tune(device)
        x, dy, r, a_RI, b_OR = (each.to(device, dtype) for each in (inputs, gradient, reduced, a, b))
        return [
            weight_format.multiply(x, parts(), (r, b_OR.T), transposed=False),
            weight_format.multiply(dy, parts(), (r, a_RI), transposed=True),
            *(weight_format.infer(rows, parts()) for rows in (x, x[:1])),
        ]

    def expected() -> list[Tensor]:
        outputs = inputs @ decoded().T
        return [outputs + reduced @ b.T, gradient @ decoded() + reduced @ a, outputs, outputs[:1]]

    rounding = kind.rounding_error / agreement.TOLERANCES[torch.float32]
    return agreement.disagreement(
        lambda: [decoded()], lambda: [weight], torch.float32, slack=rounding
    ) or agreement.disagreement(products, expected, torch.bfloat16)


def _fault_in_subprocess(name: BaseDtype, device: torch.device) -> str | None:
    try:
        return ModuleQuery(__name__, str, (name, str(device))).ask(CHECK_S_MAX) or None
    except NoAnswer as error:
        return error.what


@functools.cache
@torch.no_grad()
def relative_speed(name: BaseDtype, device: torch.device) -> float:
    """Time both passes of a typical layer. If the card is too full for that, assume that of a plain one."""
    weight_format = FORMATS[name](TIMED_SHAPE)
    try:
        weight = torch.randn(weight_format.shape, device=device, dtype=_compute_dtype(device))
        parts, inputs = weight_format.encode(weight), weight[:TIMED_TOKENS]

        def quantized() -> Tensor:
            outputs = weight_format.multiply(inputs, parts, None, transposed=False)
            return weight_format.multiply(outputs, parts, None, transposed=True)

        return speed.device_s(lambda: inputs @ weight.T @ weight, device) / speed.device_s(quantized, device)
    except torch.OutOfMemoryError:
        return 1.0


def _compute_dtype(device: torch.device) -> torch.dtype:
    if device.type != "cuda":
        return torch.float32
    return torch.bfloat16 if gpu_multiplies_bf16(device) else torch.float16


if __name__ == "__main__":
    checked = FORMATS[cast("BaseDtype", sys.argv[1])]
    checked.require()
    sys.stdout.write(json.dumps(fault_of(checked, torch.device(sys.argv[2])) or "") + "\n")

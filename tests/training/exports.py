"""Exports a model and reads it back, so that tests can compare it with the weights that were exported."""

from dataclasses import dataclass

import torch
from torch import Tensor

from gossamer.training.layout import ParameterLayout
from gossamer.training.serialization import export_parts, read_safetensors
from gossamer.training.spec.run_spec import RunSpec, parse_run_spec


@dataclass(frozen=True, slots=True, eq=False)
class Exported:
    """An exported model. ``values`` are flat fp32 weights in layout order."""

    spec: RunSpec
    values: Tensor
    metadata: dict[str, str]


def load_exported(data: bytes, layout: ParameterLayout) -> Exported:
    """Parse the output of ``export_safetensors``. Raises ValueError unless it is an export with this ``layout``."""
    tensors, metadata = read_safetensors(data)
    if "spec" not in metadata:
        raise ValueError("the export has no run spec")
    shapes = {name: tuple(tensor.shape) for name, tensor in tensors.items()}
    if shapes != {span.name: span.shape for span in layout.spans}:
        raise ValueError("the export has another model's tensors")
    values = torch.cat([tensors[span.name].float().flatten() for span in layout.spans])
    return Exported(parse_run_spec(metadata["spec"]), values, metadata)


def export_safetensors(weights, spec: RunSpec, *, dtype="fp32", metadata) -> bytes:
    return b"".join(export_parts(weights, spec, dtype=dtype, metadata=metadata))

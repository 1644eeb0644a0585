"""Compares the headers of a checkpoint's files with its config, so that a mismatch is found without the weights."""

from collections.abc import Iterator, Mapping
from types import SimpleNamespace
from typing import Any

from gossamer.training.models import huggingface
from gossamer.training.models.definition.pretrained_config import CONFIG, PretrainedError
from gossamer.training.models.formats.checkpoint import WEIGHT_DTYPES, dequantized
from gossamer.training.models.formats.four_bit import packed_matrices
from gossamer.training.models.loading.checkpoint_keys import Renamed, sources_of
from gossamer.training.safetensors_header import (
    TensorHeader,
    decode_header,
)

HEADER_BYTES_MAX = 100_000_000
"""The limit of the safetensors format."""


def parse_header(header: bytes, origin: str) -> dict[str, TensorHeader]:
    """Parse the JSON header of a safetensors file. Raises PretrainedError."""
    try:
        return decode_header(header)[0]
    except ValueError as error:
        raise PretrainedError(
            f"{origin} is not a safetensors file",
            why=str(error),
            fix="choose another revision, or another model",
        ) from error


def check_tensors(config: str, headers: Mapping[str, TensorHeader], origin: str) -> None:
    """Raise PretrainedError if the model of the canonical ``config`` cannot be loaded from such tensors."""
    skeleton = huggingface.skeleton_of(config)
    for mismatch in _mismatches(skeleton, headers):
        raise PretrainedError(
            f"cannot use the weights of {origin}: {mismatch}",
            why=f"they do not match its {CONFIG}, or their layout or quantization needs another library",
            fix="choose the repository with the original weights, or another model",
        )


def _mismatches(skeleton: Any, headers: Mapping[str, TensorHeader]) -> Iterator[str]:
    packed, others = packed_matrices(headers)
    tensors = dequantized({key: headers[key] for key in others})
    parameters = dict(skeleton.named_parameters(remove_duplicate=False))
    loaded: set[str] = set()
    for source in sources_of(skeleton, tensors):
        key, name = source.keys[0], source.names[0]
        dtype, shape = tensors[key].get_dtype(), tensors[key].get_shape()
        if key in packed or dtype in WEIGHT_DTYPES:
            loaded.update(source.names)
        if key in packed or name not in parameters:  # The shape of a packed matrix is not in the header.
            continue
        if dtype not in WEIGHT_DTYPES:
            yield f"{name} has the dtype {dtype!r}, and no scales in a supported format"
        if isinstance(source, Renamed) and shape != list(parameters[name].shape):
            yield f"{name} has the shape {shape} instead of {list(parameters[name].shape)}"
    present = {parameters[name] for name in loaded & parameters.keys()}  # Tied parameters are stored once.
    report = SimpleNamespace(
        missing_keys={name for name, parameter in parameters.items() if parameter not in present},
        unexpected_keys=loaded - skeleton.state_dict().keys(),
    )
    skeleton._adjust_missing_and_unexpected_keys(report)  # Removes those that the architecture tolerates.
    yield from (f"{name} is missing" for name in sorted(report.missing_keys))
    yield from (f"the model has no {name[:200]!r}" for name in sorted(report.unexpected_keys))

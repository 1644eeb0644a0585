"""The trained model as files that other programs load: written by a node that runs, and from what a node has left.

Owns what an export is: for a Hugging Face model a directory like its own, and where a file is asked for, safetensors.
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from msgspec import UNSET
from torch import Tensor

from gossamer.common.errors import GossamerError
from gossamer.node.model.export_request import Export
from gossamer.node.node import Weights
from gossamer.node.status import MergeReport
from gossamer.training.inner.tasks import Task
from gossamer.training.models.tuned_model import TunedModel
from gossamer.training.publish.model_card import ModelCard
from gossamer.training.publish.model_folder import (
    ModelFolderError,
    check_spares_base,
    files_beside,
    write_model,
)
from gossamer.training.serialization import export_safetensors
from gossamer.training.spec.run_spec import RunSpec, run_id

WEIGHTS_SUFFIX = ".safetensors"
FILE_NAME = "model.safetensors"
"""In a folder that is there, where only a file is written."""
_DTYPES = {"fp32": torch.float32, "bf16": torch.bfloat16, None: None}


def write_result(
    request: Export,
    spec: RunSpec,
    model: Task | TunedModel | None,
    weights: Weights,
    *,
    data: str,
    tokens: int,
    loss_at_start: float | None,
    merge: MergeReport | None,
) -> dict[str, Any]:
    """Write what was asked for and say what was. ``model`` is None for a model that is no Hugging Face one.

    ``data`` and ``tokens`` are what was learned from, ``merge`` is the one that the weights came of, if any. Raises
    GossamerError.
    """
    out, run = Path(request.path), run_id(spec).hex()
    try:
        if isinstance(model, TunedModel) and out.suffix != WEIGHTS_SUFFIX:
            card = ModelCard(
                run=spec.name,
                run_id=run,
                data=data,
                tokens=tokens,
                loss_before=loss_at_start,
                loss_after=None if merge is None else merge.loss_merged,
            )
            written = write_model(
                out, model, weights.tensors, merged=request.merged, card=card, dtype=_DTYPES[request.dtype]
            )
            size, kind = written.bytes, str(written.kind)
        else:
            out = out / FILE_NAME if out.is_dir() else out
            metadata = {"run": run, "weights": weights.hash.hex()}
            size, kind = _write_file(out, spec, model, weights.tensors, metadata, request), "weights"
    except OSError as error:
        raise GossamerError(
            f"cannot write {out}: {error.strerror}",
            why="the node writes it itself, as the user it runs as",
            fix="name another place: gossamer export --out PATH",
        ) from error
    return {"path": str(out), "bytes": size, "weights_hash": weights.hash.hex(), "kind": kind}


def _write_file(
    out: Path,
    spec: RunSpec,
    model: Task | TunedModel | None,
    tensors: Mapping[str, Tensor],
    metadata: Mapping[str, str],
    request: Export,
) -> int:
    if isinstance(model, TunedModel) and model.spec.lora is not UNSET:
        folder = shlex.quote(str(out.with_suffix("")))
        raise ModelFolderError(
            "adapters are not written to a single file",
            why="they mean nothing without their config, which says where they belong",
            fix=f"name a folder: gossamer export --out {folder}    or, for the whole model: gossamer export"
            f" --merged --out {folder}",
        )
    if isinstance(model, TunedModel):
        check_spares_base(out, model)
    beside = {} if model is None else files_beside(model)
    for name, text in beside.items():
        _write_beside(out.parent / name, text)
    data = export_safetensors(tensors, spec, dtype=request.dtype or "fp32", metadata=metadata)
    out.write_bytes(data)
    return len(data)


def _write_beside(file: Path, data: bytes) -> None:
    """Write ``file`` unless it is there. Raises GossamerError when another model's is."""
    if not file.exists():
        file.write_bytes(data)
    elif file.read_bytes() != data:
        raise GossamerError(
            f"{file} belongs to another model",
            why="the weights are of no use without their own, which is written beside them",
            fix="name a new folder: gossamer export --out FOLDER",
        )

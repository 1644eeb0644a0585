"""Exports the trained model as a Hugging Face model directory, a GGUF file or a safetensors file."""

import errno
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from msgspec import UNSET, structs, to_builtins
from torch import Tensor

from gossamer.common.coverage import WHOLE_RUN
from gossamer.common.errors import GossamerError
from gossamer.common.system import shell
from gossamer.node.curve.choice import choice_text
from gossamer.node.data_text import shared_text
from gossamer.node.downloads.files import check_weight_files
from gossamer.node.history.run_history import RunHistory
from gossamer.node.model.export_request import WEIGHTS_SUFFIX, Export
from gossamer.node.model.requests import WriteExport
from gossamer.node.model.weights import Provenance
from gossamer.node.result.report import run_result
from gossamer.node.result.storage import Measurements
from gossamer.node.rules.plans import first_plan, has_withdrawn_text, rank_of
from gossamer.node.runs.lineage import exported_history, private_runs_through, stated_sources
from gossamer.node.status import RunResult
from gossamer.training.inner.tasks import Task
from gossamer.training.models.definition.extras import INSTALL
from gossamer.training.models.formats.base_weights import BaseError
from gossamer.training.models.formats.table import BaseDtype
from gossamer.training.models.tuning.tuned_model import TunedModel
from gossamer.training.publish.companion_files import includes_base, write_companions
from gossamer.training.publish.model_card import ModelCard, TrainingRecord, private_card
from gossamer.training.publish.model_folder import (
    ModelFolderError,
    check_base_not_overwritten,
    check_not_overwritten,
    gguf_card_path,
    write_gguf_card,
    write_model,
)
from gossamer.training.publish.receipt import Receipt
from gossamer.training.publish.unfinished import disk_full
from gossamer.training.serialization import export_parts
from gossamer.training.spec.card import NO_CARD
from gossamer.training.spec.models import CustomSpec
from gossamer.training.spec.run_spec import RunSpec, run_id
from gossamer.training.spec.tensor_table import COUNTER, unpack_table

FILE_NAME = "model.safetensors"
"""The file name used if a single-file export is given an existing folder."""
_DTYPES = {"fp32": torch.float32, "bf16": torch.bfloat16, None: None}
_OWN_DATA = {
    "stdlib": "Python's standard library",
    "text": "its own texts",
    "jsonl": "its own examples",
    "npz": "its own examples",
}
"""What a card says of data that was not shared. The data's summary would name its files and columns."""


def with_result(
    provenance: Provenance, weights: bytes, spec: RunSpec, measurements: Measurements, history: RunHistory
) -> Provenance:
    """Add the result of the exported weights, whose hash is ``weights``."""
    merge = provenance.merge
    before = history.plans.loss_before(provenance.loss_at_start)
    losses = measurements.of(weights.hex(), before, merge.loss_merged if merge else provenance.loss)
    result = run_result(spec, losses, history, own="the exporting member")
    is_latest = merge.height == history.counter.current.height if merge else bool(spec.one_byte)
    if not (history.is_finished and is_latest):  # These sentences are about the whole run.
        result = structs.replace(result, alone_text="", members_text="")
    return replace(provenance, result=result)


def write_result(
    write: WriteExport,
    spec: RunSpec,
    model: Task | TunedModel | None,
    weights: dict[str, Tensor],
    plain_completions: bool,
) -> dict[str, Any]:
    """Write the export and return a summary of it. Raises GossamerError.

    ``model`` is None unless it is a Hugging Face model.
    """
    request, provenance, record, base_files = write.export, write.provenance, write.record, write.base_files
    out, run, merge = Path(request.path), run_id(spec).hex(), provenance.merge
    details: dict[str, Any] = {}
    lost_base, merged = _check_base(model, request), request.merges_adapters(spec)
    choice = provenance.rounded_base
    rounded = choice.dtype if choice and choice.is_used else None
    card = _card(spec, provenance, record, plain_completions=plain_completions)
    try:
        if request.is_gguf:
            details = _write_gguf(out, spec, model, weights, request, card, rounded=rounded)
            size, kind = out.stat().st_size, "gguf"
        elif isinstance(model, TunedModel) and out.suffix != WEIGHTS_SUFFIX:
            check_not_overwritten(out, base_files)
            written = write_model(
                out,
                model,
                weights,
                merged=merged,
                card=card,
                history=exported_history(spec, record),
                dtype=_DTYPES[request.dtype],
                has_base=not lost_base,
                rounded=rounded,
            )
            details = {"notes": [lost_base]} if lost_base else {}
            details |= {"has_rows": True} if not merged and spec.lora and spec.lora.trains_embeddings else {}
            size, kind = written.bytes, str(written.kind)
        else:
            out = out / FILE_NAME if out.is_dir() else out
            check_not_overwritten(out, base_files)
            metadata = {"run": run, "weights": write.weights_hash.hex()}
            size, kind = (
                _write_file(out, spec, model, weights, metadata, request, base_files),
                "weights",
            )
            if isinstance(spec.model, CustomSpec):
                kind, details = "state_dict", {"lacks_frozen": bool(spec.model.frozen)}
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise disk_full(out, str(error.strerror)) from error
        raise GossamerError(
            f"cannot write {out}: {error.strerror}",
            why="the node process writes the export, with the permissions of its own user",
            fix="choose another path: gossamer export --out PATH",
        ) from error
    better = provenance.curve.better_merge()
    return {
        "path": str(out),
        "bytes": size,
        "weights_hash": write.weights_hash.hex(),
        "kind": kind,
        "merge": None if merge is None else merge.height,
        "behind": provenance.behind,
        "which": request.which,
        "better": to_builtins(better) if request.which == "anchor" and request.branch is None else None,
        "choice": choice_text(provenance.curve) if better and request.which == "best" else None,
        "epochs_read": _epochs_read(spec, record),
        "finished_without": list(record.finished_without),
        "base": choice and ", because ".join(filter(None, (choice.text, choice.obstacle))),
        **details,
    }


def _card(
    spec: RunSpec, provenance: Provenance, record: TrainingRecord, *, plain_completions: bool
) -> ModelCard:
    result, merge, choice = provenance.result, provenance.merge, provenance.rounded_base
    card = ModelCard(
        run=spec.name,
        run_id=run_id(spec).hex(),
        data=shared_text(spec) if spec.shared_data else _OWN_DATA[str(spec.data.__struct_config__.tag)],
        shared=spec.shared_data,
        about=spec.card or NO_CARD,
        sources=stated_sources(spec),
        tokens=provenance.tokens,
        loss_before=result.loss_before if result else None,
        loss_after=result.loss_after if result else None,
        bits_before=result.bits_per_byte_before if result else None,
        bits_after=result.bits_per_byte_after if result else None,
        sentences=[*(_sentences(result, record) if result else ()), *([choice.text] if choice else ())],
        has_start=bool(first_plan(spec).start),
        has_withdrawn_text=has_withdrawn_text(spec) or bool(record.earlier and record.earlier.withdrawn),
        merge=None if merge is None else merge.height,
        record=record,
        plain_completions=plain_completions,
        private_runs=private_runs_through(spec, (rank_of(spec) and spec.earlier) or record.earlier),
    )
    return private_card(card, spec.privacy.epsilon) if spec.privacy else card


def _sentences(result: RunResult, record: TrainingRecord) -> list[str]:
    shares = "" if record.members else result.members_text  # Otherwise the card has a table of them.
    texts = (
        result.verdict_text,
        *(f"{each.label}: {each.text}" for each in result.findings),
        shares and f"shares: {shares}",
        result.alone_text,
    )
    return [text for text in texts if text]


def _epochs_read(spec: RunSpec, record: TrainingRecord) -> dict[str, float]:
    if spec.shared_data and record.epochs is not None:
        return {WHOLE_RUN: record.epochs}
    return {member.label: member.epochs for member in record.members if member.epochs is not None}


def _check_base(model: Task | TunedModel | None, request: Export) -> str:
    """Verify the base model if the export copies its weights. Training may have ended long ago.

    Adapters are worth having even without their base model, so for them, return a note instead of raising.
    """
    if not isinstance(model, TunedModel) or model.folder is None:
        return ""
    if model.spec.lora is UNSET:
        needs_base = Path(request.path).suffix != WEIGHTS_SUFFIX
    else:
        needs_base = bool(request.merged) or model.spec.lora.trains_embeddings
    if needs_base or request.is_gguf:
        check_weight_files(model.folder, model.pretrained)
    elif model.spec.lora is not UNSET and includes_base(model):
        try:
            check_weight_files(model.folder, model.pretrained)
        except BaseError as error:
            return f"{error.what}, so the adapters were exported without their base model"
    return ""


def _write_gguf(
    out: Path,
    spec: RunSpec,
    model: Task | TunedModel | None,
    tensors: Mapping[str, Tensor],
    request: Export,
    card: ModelCard,
    *,
    rounded: BaseDtype | None,
) -> dict[str, Any]:
    """Write a GGUF file, and return the keys that only its summary has."""
    if not isinstance(model, TunedModel):
        raise GossamerError(
            "this run's model cannot be written as GGUF",
            why="only Hugging Face models can be converted"
            if spec.is_custom
            else "llama.cpp does not implement gossamer's built-in models",
            fix="export the weights: gossamer export --out model.safetensors",
        )
    try:
        from gossamer.training.publish.gguf.export import write_gguf
    except ImportError as error:
        raise GossamerError(
            "writing GGUF needs the gguf package, which is not installed",
            why=f"it is part of an optional extra of gossamer ({error})",
            fix=INSTALL,
        ) from error
    written = write_gguf(
        out,
        model,
        tensors,
        name=spec.name,
        run=card.run_id,
        languages=card.about.languages,
        dtype=_DTYPES[request.dtype],
        quantize=request.quantize,
        rounded=rounded,
    )
    modelfile = None if written.modelfile is None else str(written.modelfile)
    notes, card_file = list(written.notes), write_gguf_card(out, model, card)
    if card_file is None:
        notes.append(
            f"{gguf_card_path(out)} has been edited, or is not from an export of this run, so it is left unchanged"
        )
    return {
        "modelfile": modelfile,
        "card": card_file and str(card_file),
        "chats": model.chats,
        "notes": notes,
    }


def _state_dict(model: CustomSpec, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the tensors of a user's model under all of their tied names, with counters as integers."""
    state = dict(tensors)
    for entry in unpack_table(model.tensors):
        tensor = tensors[entry.name]
        if entry.kind == "buffer" and entry.name.rpartition(".")[2] == COUNTER:
            tensor = tensor.round().long()
        state |= dict.fromkeys((entry.name, *entry.aliases), tensor)
    return state


def _write_file(
    out: Path,
    spec: RunSpec,
    model: Task | TunedModel | None,
    tensors: Mapping[str, Tensor],
    metadata: Mapping[str, str],
    request: Export,
    base_files: Sequence[Path],
) -> int:
    if isinstance(model, TunedModel) and model.spec.lora is not UNSET:
        folder = shell.quote(str(out.with_suffix("")))
        raise ModelFolderError(
            "adapters cannot be exported as a single file",
            why="they are unusable without their config, which lists the layers that they apply to",
            fix=[
                f"export to a folder: gossamer export --out {folder}",
                f"or, for the whole model: gossamer export --merged --out {folder}",
            ],
        )
    receipt, base = Receipt.of_file(out, run_id(spec).hex()), [*base_files]
    if isinstance(model, TunedModel):
        check_base_not_overwritten(out, model)
        base += model.pretrained.weights_in(model.folder) if model.folder else []
    if isinstance(spec.model, CustomSpec):
        tensors = _state_dict(spec.model, tensors)
    parts = export_parts(tensors, spec, dtype=request.dtype or "fp32", metadata=metadata)
    with receipt.replacing(out, copies=base) as partial:
        with partial.open("wb") as file:
            size = sum(map(file.write, parts))
        if isinstance(model, TunedModel):
            write_companions(out, model, receipt)
    return size

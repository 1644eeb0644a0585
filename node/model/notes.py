"""Logs at startup how a Hugging Face model is trained, where a user might expect otherwise."""

from __future__ import annotations

import structlog
from msgspec import UNSET

from gossamer.gossip.disk import Disk
from gossamer.node import checkpoints
from gossamer.training.models import lora, towers
from gossamer.training.models.packed_inputs import packs_documents
from gossamer.training.models.tuned_model import TunedModel

SEPARATE_DOCUMENTS = "separate-documents"
"""This empty file marks a run that has started with its documents in separate sequences."""

log = structlog.get_logger()


async def log_model_notes(task: TunedModel, disk: Disk) -> None:
    """``disk`` is the run's folder."""
    if towers.is_multimodal(task.model):
        log.info("only the text decoder of this multimodal model learns")
    if task.spec.lora is not UNSET and lora.has_fused_experts(task.model):
        log.info("the routed experts of this model have no adapters, and stay frozen")
    if packs_documents(task.model):
        return
    log.info("each document gets its own sequence, because this model does not keep packed documents apart")
    try:
        await disk.read(SEPARATE_DOCUMENTS)
    except FileNotFoundError:
        if await disk.list(checkpoints.FOLDER):
            log.warning(
                "corrected result: documents in one sequence no longer see each other",
                why="earlier releases packed them for this model, so losses before and after are not comparable",
            )
        await disk.write_atomic(SEPARATE_DOCUMENTS, b"")

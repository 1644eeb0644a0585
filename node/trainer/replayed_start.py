"""Decides which model a replay keeps: one that was tuned before the run keeps its adapters."""

from pathlib import Path

import torch
from torch import Tensor

from gossamer.common.errors import GossamerError
from gossamer.gossip.blobs.manifests import Blob, path_of
from gossamer.node.base.base import start_ref
from gossamer.training.codecs.codec import tensor_in
from gossamer.training.layout import ParameterLayout
from gossamer.training.replay.writer import Start
from gossamer.training.spec.run_spec import RunSpec


def replayed_start(spec: RunSpec, layout: ParameterLayout, run_folder: Path) -> Start | None:
    """Return None for the base model, which a run also keeps if it only continues the teaching of another."""
    is_tuned = (spec.lora and spec.lora.from_adapter) or (spec.earlier and spec.earlier.conversations)
    if not (is_tuned and (ref := start_ref(spec, layout.total))):
        return None

    def read() -> dict[str, Tensor]:
        """The node stores them before the first step, but after this process has loaded the model."""
        if Blob.of(data := (run_folder / path_of(ref)).read_bytes()).ref != ref:
            raise GossamerError("the weights with which the run began are damaged")
        return layout.views(tensor_in(data, torch.float32))

    return read

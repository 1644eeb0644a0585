"""Reads the initial weights of a run that stores them, because it continues another run or starts from a file."""

import torch
from torch import Tensor

from gossamer.common.buffers import Data
from gossamer.common.errors import GossamerError
from gossamer.gossip.blobs.manifests import BlobMissing
from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.messages import BlobRef
from gossamer.node.base.base import start_ref
from gossamer.training.codecs.codec import tensor_in
from gossamer.training.spec.run_spec import RunSpec


async def read_start(store: BlobStore, spec: RunSpec, size: int) -> Tensor | None:
    """Return the ``size`` initial values, or None if they are the model's own. Raises GossamerError."""
    ref = start_ref(spec, size)
    return None if ref is None else tensor_in(await read_initial(store, ref), torch.float32)


async def read_initial(store: BlobStore, ref: BlobRef) -> Data:
    try:
        return await store.view(ref)
    except BlobMissing:
        raise GossamerError(
            "this home lacks the weights with which the run began",
            why="they were removed or damaged",
            fix="restart the node while another member is online: gossamer run",
        ) from None

"""Obtains a run's base model and stores it, so that later members can fetch it from this node.

Sources are tried in this order: the blob store, the user's own file or directory, the local Hugging Face
cache, a new draw of random weights, and then the hub and other members. Whatever the source, the bytes
must match the hashes in the spec.
"""

import contextlib
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import structlog
import torch
import trio
from msgspec import UNSET
from torch import Tensor

from gossamer.common.buffers import Data
from gossamer.common.errors import GossamerError
from gossamer.common.formatting import format_bytes
from gossamer.common.system.files import delete_tree
from gossamer.gossip.blobs.manifests import BlobMissing, manifest_of
from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.messages import BlobRef
from gossamer.node.base.base import pack_adapter, pack_model, pack_start
from gossamer.node.downloads import hub
from gossamer.node.downloads.fetch import HubSource, SegmentFetch
from gossamer.node.downloads.files import FOLDER, ModelFolder
from gossamer.node.downloads.providers import BaseProviders
from gossamer.node.downloads.subjects import MODEL, SUBSPACE, Subject
from gossamer.training.codecs.codec import check_finite, tensor_in
from gossamer.training.layout import ParameterLayout
from gossamer.training.models.definition.attachments import read_attachments
from gossamer.training.models.definition.pretrained_config import PretrainedError
from gossamer.training.models.formats.base_weights import (
    BaseError,
    Shapes,
    base_from_bytes,
    base_to_bytes,
    load_base,
)
from gossamer.training.models.loading.adapter_folder import is_adapter, model_folder
from gossamer.training.models.loading.pretrained_weights import write_index
from gossamer.training.models.pretrained import Pretrained, check_reachable
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec

DRAWN_FOLDER = "drawn"

Draw = Callable[[Path], Awaitable[None]]
"""Writes the random weights of a run from scratch into a folder."""

log = structlog.get_logger()


@dataclass(frozen=True, kw_only=True)
class BaseSource:
    """Provides a run's base model. All methods raise GossamerError.

    ``path`` is the user's own file or directory, if any. ``downloading()`` is entered during network transfers.
    """

    path: Path | None
    store: BlobStore
    providers: BaseProviders
    downloading: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext

    async def pretrained(self, ref: BlobRef, spec: RunSpec) -> Pretrained:
        """Return the description of the Hugging Face model ``ref``, without its weights."""
        folder = await _cached_folder(spec) if self.path is None else self.path
        own = None
        if self.path is not None:
            check_reachable(self.path)
        if folder is not None and folder.is_dir():
            own = partial(_packed_files, folder, spec)
            if self.path is None:
                own = partial(_empty_if_incomplete, own)
        # A directory may have the run's weights even if its config or tokenizer files differ.
        strict = self.path == folder and not self.providers.has_peers
        pretrained = Pretrained.from_bytes(bytes(await self._obtain(ref, own, strict=strict)))
        if folder is None or not folder.is_dir() or pretrained.attachments:
            return pretrained
        return await trio.to_thread.run_sync(_with_local_attachments, pretrained, folder)

    async def weights(self, ref: BlobRef, shapes: Shapes, pretrained: Pretrained | None) -> dict[str, Tensor]:
        """Return the weights ``ref`` of a model with ``shapes``. ``pretrained`` is set for a Hugging Face model."""
        own = None if self.path is None else partial(_packed_weights, self.path, shapes, pretrained)
        return base_from_bytes(bytes(await self._obtain(ref, own, strict=True)), shapes)

    async def subspace(self, ref: BlobRef, own: Path | None) -> Data:
        """Return the subspace ``ref`` of a one-byte run. ``own`` is a file that may hold it."""
        return await self._obtain(
            ref, None if own is None else partial(_file_contents, own), strict=False, subject=SUBSPACE
        )

    async def start(self, ref: BlobRef, layout: ParameterLayout, spec: RunSpec) -> Tensor:
        """Return the initial values of the trained parameters, flattened in ``layout`` order."""
        own = None
        if self.path is not None and self.path.is_file():
            own = partial(_packed_start, self.path, layout)
        elif self.path is not None and is_adapter(self.path) and isinstance(spec.model, HuggingFaceSpec):
            own = partial(_packed_adapter, self.path, spec)
        values = tensor_in(await self._obtain(ref, own, strict=True), torch.float32)
        try:
            await trio.to_thread.run_sync(check_finite, values)
        except ValueError as error:
            raise BaseError(
                f"the initial weights of this run are invalid: {error}",
                why="the run's creator specified exactly these weights",
                fix="ask for an invite to another run",
            ) from error
        return values

    async def folder(
        self, run_folder: Path, pretrained: Pretrained, spec: RunSpec, draw: Draw | None = None
    ) -> Path:
        folder = ModelFolder(run_folder, self.store)
        downloaded = await _cached_folder(spec)
        elsewhere = [] if downloaded is None else [downloaded]
        elsewhere += [other for other in run_folder.parent.glob(f"*/{FOLDER}") if other != folder.path]
        await folder.fill_from_local(
            pretrained, own=self.path and model_folder(self.path), elsewhere=elsewhere
        )
        if draw and spec.is_from_scratch:
            await _fill_by_drawing(folder, draw, run_folder / DRAWN_FOLDER)
        with self.downloading():
            await SegmentFetch(folder, self.providers, _hub_source(spec)).run()
        with contextlib.suppress(PretrainedError):  # Loading the model reports damaged files.
            await trio.to_thread.run_sync(write_index, pretrained.weights_in(folder.path))
        return folder.path

    async def _obtain(
        self,
        ref: BlobRef,
        own: Callable[[], Awaitable[Sequence[bytes]]] | None,
        *,
        strict: bool,
        subject: Subject = MODEL,
    ) -> Data:
        """Return the blob ``ref``. ``own`` produces local candidates; with ``strict``, one of them must match."""
        with contextlib.suppress(BlobMissing):
            return await self.store.view(ref)
        data: Data | None = None
        if own is not None:
            for candidate in await own():
                if (await manifest_of(candidate))[0] == ref:
                    data = candidate
            if data is None and strict:
                raise BaseError(
                    f"{self.path} is not the base model of this run",
                    why="the run spec identifies the weights, config and tokenizer by hash",
                    fix="remove --base or base_path, so that the model is fetched from other members",
                )
        if data is None:
            with self.downloading():
                data = await self.providers.fetch(ref, subject)
        await self.store.put(data, owner="base", sync=True)
        return data


async def _fill_by_drawing(folder: ModelFolder, draw: Draw, drawn: Path) -> None:
    try:
        if folder.missing:
            await draw(drawn)
            await folder.copy_matching(drawn)
    finally:
        with contextlib.suppress(OSError):  # This also removes what a killed node has left.
            delete_tree(drawn)
    if size := sum(segment.ref.size for segment in folder.missing):
        log.info(
            "downloading the initial weights, because this machine draws other values than the founder's",
            size=format_bytes(size),
            brief=True,
        )


def _hub_source(spec: RunSpec) -> HubSource | None:
    model = spec.model
    if not isinstance(model, HuggingFaceSpec) or model.name is UNSET or model.revision is UNSET:
        return None
    return HubSource(model.name, model.revision)


async def _cached_folder(spec: RunSpec) -> Path | None:
    source = _hub_source(spec)
    if source is None:
        return None
    return await trio.to_thread.run_sync(hub.downloaded, source.name, source.revision)


async def _empty_if_incomplete(packed: Callable[[], Awaitable[list[bytes]]]) -> list[bytes]:
    """Return ``packed()``, or no candidates if the Hugging Face cache holds only part of the model."""
    try:
        return await packed()
    except GossamerError:
        return []


async def _packed_files(folder: Path, spec: RunSpec) -> list[bytes]:
    pretrained = await trio.to_thread.run_sync(Pretrained.read, folder)
    if isinstance(spec.model, HuggingFaceSpec) and spec.model.attachments:
        pretrained = await trio.to_thread.run_sync(pretrained.with_attachments, folder)
    pretrained = await trio.to_thread.run_sync(pretrained.for_run, spec.model)
    if not spec.probes_weights:
        pretrained = await pack_model(folder, pretrained)
    return [pretrained.to_bytes()]


def _with_local_attachments(pretrained: Pretrained, folder: Path) -> Pretrained:
    """Add the attachments of a local copy, for a run that does not send them."""
    try:
        return replace(pretrained, attachments=read_attachments(folder))
    except PretrainedError as error:
        log.warning("exports will lack the model's license and other attachments", reason=error.what)
        return pretrained


async def _file_contents(file: Path) -> list[bytes]:
    return [await trio.Path(file).read_bytes()]


async def _packed_start(path: Path, layout: ParameterLayout) -> list[bytes]:
    return [await trio.to_thread.run_sync(pack_start, path, layout)]


async def _packed_adapter(folder: Path, spec: RunSpec) -> list[bytes]:
    return [await trio.to_thread.run_sync(pack_adapter, folder, spec)]


async def _packed_weights(path: Path, shapes: Shapes, pretrained: Pretrained | None) -> list[bytes]:
    def packed() -> bytes:
        if pretrained is not None and path.is_dir():
            return base_to_bytes(pretrained.read_weights(path))
        return base_to_bytes(load_base(path, shapes))

    return [await trio.to_thread.run_sync(packed)]

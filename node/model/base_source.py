"""Where a node gets what its run starts from, and where those who come later get it from this node.

Owns the order of places to look: what was fetched before, a file or directory of one's own, what this machine has
downloaded by the model's name, and then the hub and the members. Whatever the place, the bytes must hash to what the
spec names.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path

import trio
from msgspec import UNSET
from torch import Tensor

from gossamer.common.errors import GossamerError
from gossamer.gossip.blobs.manifests import ShardMissing, outline_of
from gossamer.gossip.blobs.store import ShardStore
from gossamer.gossip.messages import ShardRef
from gossamer.node.model import hub
from gossamer.node.model.base import pack_model, pack_start
from gossamer.node.model.fetch import HubSource, ModelFetch
from gossamer.node.model.files import FOLDER, ModelFolder
from gossamer.node.model.providers import Holders
from gossamer.training.codecs.plain import FP32
from gossamer.training.layout import ParameterLayout
from gossamer.training.models.base_weights import BaseError, Shapes, base_from_bytes, base_to_bytes, load_base
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import OneByteSpec


class BaseSource:
    """What is to be had of a run's base. ``path``: a file or directory of one's own, if any.

    ``store`` holds everything that was obtained from then on, for those who come later. ``downloading()`` is entered
    while something comes over the network.
    """

    def __init__(
        self,
        *,
        path: Path | None,
        store: ShardStore,
        holders: Holders,
        downloading: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext,
    ) -> None:
        self._downloading = downloading
        self._path = path
        self._store = store
        self._holders = holders

    async def pretrained(self, ref: ShardRef, spec: RunSpec) -> Pretrained:
        """What the Hugging Face model that ``ref`` names is made of, but for its weights. Raises GossamerError."""
        folder = await _downloaded(spec) if self._path is None else self._path
        own = None
        if folder is not None and folder.is_dir():
            own = partial(_packed_files, folder, with_weights=not isinstance(spec.one_byte, OneByteSpec))
            if self._path is None:
                own = partial(_if_whole, own)
        # Where the texts of a directory differ, its weights may still be those of the run.
        strict = self._path == folder and not self._holders.anybody
        return Pretrained.from_bytes(await self._obtain(ref, own, strict=strict))

    async def weights(
        self, ref: ShardRef, shapes: Shapes, pretrained: Pretrained | None
    ) -> dict[str, Tensor]:
        """The weights that ``ref`` names, of a model of ``shapes``, which is made of ``pretrained`` if of anything.

        Raises GossamerError.
        """
        own = None
        if self._path is not None:
            own = partial(_packed_weights, self._path, shapes, pretrained)
        return base_from_bytes(await self._obtain(ref, own, strict=True), shapes)

    async def start(self, ref: ShardRef, layout: ParameterLayout) -> Tensor:
        """The trained weights that all begin with, flat, in the order of ``layout``. Raises GossamerError."""
        own = None
        if self._path is not None and self._path.is_file():
            own = partial(_packed_start, self._path, layout)
        data = await self._obtain(ref, own, strict=True)
        try:
            return await trio.to_thread.run_sync(FP32.decode, data, ref.size // 4)
        except ValueError as error:
            raise BaseError(
                f"what this run goes on from is of no use: {error}",
                why="whoever started it named these very weights",
                fix="ask for an invite to another run",
            ) from error

    async def folder(self, run_folder: Path, pretrained: Pretrained, spec: RunSpec) -> Path:
        """The directory with the whole model, below the folder of the run. Raises GossamerError."""
        folder = ModelFolder(run_folder, self._store)
        downloaded = await _downloaded(spec)
        elsewhere = [] if downloaded is None else [downloaded]
        elsewhere += [other for other in run_folder.parent.glob(f"*/{FOLDER}") if other != folder.path]
        await folder.take(pretrained, own=self._path, elsewhere=elsewhere)
        with self._downloading():
            await ModelFetch(folder, self._holders, _on_hub(spec)).run()
        return folder.path

    async def _obtain(
        self, ref: ShardRef, own: Callable[[], Awaitable[Sequence[bytes]]] | None, *, strict: bool
    ) -> bytes:
        """``own`` makes what it may be, of which one must be it if ``strict``."""
        with contextlib.suppress(ShardMissing):
            return await self._store.get(ref)
        data = None
        if own is not None:
            for made in await own():
                if (await outline_of(made))[0] == ref:
                    data = made
            if data is None and strict:
                raise BaseError(
                    f"{self._path} holds another model than the run starts from",
                    why="its spec names weights, config and tokenizer by their hash",
                    fix="leave base_path out: they are fetched from the members then",
                )
        if data is None:
            with self._downloading():
                data = await self._holders.fetch(ref)
        await self._store.put(data, owner="base", sync=True)
        return data


def _on_hub(spec: RunSpec) -> HubSource | None:
    model = spec.model
    if not isinstance(model, HuggingFaceSpec) or model.name is UNSET or model.revision is UNSET:
        return None
    return HubSource(model.name, model.revision)


async def _downloaded(spec: RunSpec) -> Path | None:
    """Where this machine keeps the model that it has from the hub, if it has."""
    source = _on_hub(spec)
    if source is None:
        return None
    return await trio.to_thread.run_sync(hub.downloaded, source.name, source.revision)


async def _if_whole(packed: Callable[[], Awaitable[list[bytes]]]) -> list[bytes]:
    """Nothing where some of the model is missing: of what was downloaded by name, this machine may have a part."""
    try:
        return await packed()
    except GossamerError:
        return []


async def _packed_files(folder: Path, *, with_weights: bool) -> list[bytes]:
    """The forms that versions of this program give to what lies in ``folder``."""
    pretrained = await trio.to_thread.run_sync(Pretrained.read, folder)
    if with_weights:
        return [(await pack_model(folder, pretrained)).to_bytes()]
    return [pretrained.to_bytes(), pretrained.without_beside().to_bytes()]


async def _packed_start(path: Path, layout: ParameterLayout) -> list[bytes]:
    return [await trio.to_thread.run_sync(pack_start, path, layout)]


async def _packed_weights(path: Path, shapes: Shapes, pretrained: Pretrained | None) -> list[bytes]:
    def packed() -> bytes:
        if pretrained is not None and path.is_dir():
            return base_to_bytes(pretrained.read_weights(path))
        return base_to_bytes(load_base(path, shapes))

    return [await trio.to_thread.run_sync(packed)]

"""The pieces of a model that are on no disk here: from the Hugging Face hub while it answers, from members otherwise.

Owns whom to ask for which piece. The hub comes first, because the lines of members have other things to carry. Where it
is silent for a few seconds members are asked in its place, and what it still owed is asked of them too. Several pieces
are on their way at once; each is checked and written by itself (``node.model.files``).
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass

import structlog
import trio

from gossamer.common.errors import GossamerError
from gossamer.gossip.progress import Progress
from gossamer.node.home.config import format_bytes
from gossamer.node.model import hub
from gossamer.node.model.files import ModelFolder, Piece
from gossamer.node.model.providers import ATTEMPTS, RETRY_S, Holders, nobody_has_it

FROM_HUB, FROM_MEMBERS = 2, 3
"""Pieces that are asked for at the same time."""
HUB_PATIENCE_S = 5.0
"""Without a byte from the hub for so long, members are asked too."""
HUB_STALL_S = 20.0
"""Without a byte of a piece for so long, the hub need not bring it any more."""
HUB_RETRY_S = 30.0
GIVE_UP_S = ATTEMPTS * RETRY_S
"""Without a byte from anybody."""
TOLD_EVERY_S = 3.0

log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class HubSource:
    """Where the hub has the model."""

    name: str
    revision: str


class ModelFetch:
    """Completes ``folder``."""

    def __init__(self, folder: ModelFolder, holders: Holders, source: HubSource | None) -> None:
        """``source`` None: the hub does not know the model."""
        self._folder = folder
        self._holders = holders
        self._source = source
        self._wanted = deque(folder.missing)
        self._on_their_way: dict[Piece, int] = {}
        """With the bytes that the hub has sent of each; of what members send the fetcher knows."""
        self._size = sum(piece.ref.size for piece in self._wanted)
        self._size_kept = 0
        self._hub_heard_s = -math.inf
        self._why = "no member is known"
        self._news = Progress()

    @property
    def received(self) -> int:
        """Bytes that are here, of pieces that are not complete too."""
        coming = sum(
            max(size, self._holders.received(piece.ref)) for piece, size in self._on_their_way.items()
        )
        return self._size_kept + coming

    async def run(self) -> None:
        """Return once the folder has everything. Raises BaseError after two minutes without another byte."""
        if not self._wanted:
            return
        log.info("fetching the model", size=format_bytes(self._size), pieces=len(self._wanted))
        async with trio.open_nursery() as nursery:
            if self._source is not None:
                self._hub_heard_s = trio.current_time()
                for _ in range(FROM_HUB):
                    nursery.start_soon(self._ask_hub, self._source)
            for _ in range(FROM_MEMBERS if self._holders.anybody else 0):
                nursery.start_soon(self._ask_members)
            nursery.start_soon(self._watch, nursery.cancel_scope)
            while self._size_kept < self._size:
                await self._news.wait()
            nursery.cancel_scope.cancel()
        if self._size_kept < self._size:
            raise nobody_has_it(self._why)

    async def _watch(self, scope: trio.CancelScope) -> None:
        """Tell how far it is, and give up when nothing comes any more."""
        most, grown_s = 0, trio.current_time()
        while trio.current_time() - grown_s < GIVE_UP_S:
            await trio.sleep(TOLD_EVERY_S)
            received = self.received
            log.info("fetching the model", received=format_bytes(received), of=format_bytes(self._size))
            if received > most:
                most, grown_s = received, trio.current_time()
        scope.cancel()

    async def _ask_hub(self, source: HubSource) -> None:
        while True:
            piece = await self._next()
            try:
                if not await self._keep(piece, await self._from_hub(source, piece)):
                    raise hub.HubError(
                        "the hub has another model", why=f"{piece.file} has another hash there"
                    )
            except hub.HubError as error:
                if self._hub_heard_s > -math.inf:
                    log.info("the hub does not deliver: asking members", why=error.why)
                self._hand_back(piece, error)
                self._hub_heard_s = -math.inf
                if not isinstance(error, hub.HubSilent):
                    return
                await trio.sleep(HUB_RETRY_S)

    async def _from_hub(self, source: HubSource, piece: Piece) -> bytes:
        def came(size: int) -> None:
            self._on_their_way[piece] += size
            self._hub_heard_s = trio.current_time()
            stall.deadline = self._hub_heard_s + HUB_STALL_S

        with trio.move_on_after(HUB_STALL_S) as stall:
            return await hub.read_part(
                source.name, source.revision, piece.file, piece.start, piece.ref.size, came
            )
        raise hub.HubSilent(
            "the hub has stopped sending", why=f"no byte of {piece.file} in {HUB_STALL_S:g} s"
        )

    async def _ask_members(self) -> None:
        while True:
            if (pause_s := self._hub_heard_s + HUB_PATIENCE_S - trio.current_time()) > 0:
                await trio.sleep(pause_s)
                continue
            piece = await self._next()
            try:
                await self._keep(piece, await self._holders.fetch_now(piece.ref))
            except GossamerError as error:
                self._hand_back(piece, error)
                await trio.sleep(RETRY_S)
                await self._holders.look()

    async def _next(self) -> Piece:
        while not self._wanted:
            await self._news.wait()
        piece = self._wanted.popleft()
        self._on_their_way[piece] = 0
        return piece

    async def _keep(self, piece: Piece, data: bytes) -> bool:
        self._on_their_way[piece] = len(data)
        if not await self._folder.keep(piece, data):
            return False
        del self._on_their_way[piece]
        self._size_kept += piece.ref.size
        self._news.made()
        return True

    def _hand_back(self, piece: Piece, error: GossamerError) -> None:
        self._why = error.why or error.what
        log.debug("a piece of the model did not come", file=piece.file, start=piece.start, why=self._why)
        del self._on_their_way[piece]
        self._wanted.appendleft(piece)
        self._news.made()

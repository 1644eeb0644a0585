"""Downloads the missing segments of a model or of shared data from the Hugging Face hub, falling back to other members.

The hub comes first, to spare the members' bandwidth. If it is silent for a few seconds, members are asked
instead, also for the segments that the hub has not delivered. Several segments are in flight at once, and
each is verified and written independently (``node.downloads.files``).
"""

import math
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass

import structlog
import trio

from gossamer.common.errors import GossamerError
from gossamer.common.formatting import format_bytes
from gossamer.gossip.notifier import ChangeNotifier
from gossamer.node.downloads import hub
from gossamer.node.downloads.files import Segment, SegmentFolder
from gossamer.node.downloads.progress import LOG_EVERY_S, TimeLeft, log_download
from gossamer.node.downloads.providers import (
    ATTEMPTS,
    CHANGE_ATTEMPTS,
    QUIET_ATTEMPTS,
    RETRY_S,
    BaseProviders,
)

HUB_REQUESTS_MAX, MEMBER_REQUESTS_MAX = 2, 3
HUB_FALLBACK_S = 5.0
"""Members are asked too once the hub has sent nothing for this long."""
HUB_STALL_S = 20.0
"""A segment request to the hub is abandoned after this long without data."""
HUB_RETRY_S = 30.0
GIVE_UP_S = ATTEMPTS * RETRY_S
"""The download fails after this long without data from any source."""

log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class HubSource:
    name: str
    revision: str
    dataset_paths: Mapping[str, str] | None = None
    """For a data set, the path in its repository of each local file."""


class SegmentFetch:
    def __init__(self, folder: SegmentFolder, providers: BaseProviders, source: HubSource | None) -> None:
        self._folder = folder
        self._doing = f"fetching the {folder.subject.noun}"
        self._providers = providers
        self._source = source
        self._wanted = deque(folder.missing)
        self._in_flight: dict[Segment, int] = {}
        """Bytes received from the hub for each segment in flight. The blob fetcher tracks the bytes from members."""
        self._size = sum(segment.ref.size for segment in self._wanted)
        self._size_stored = 0
        self._hub_heard_s = -math.inf
        self._last_error = "no member is known"
        self._changed = ChangeNotifier()

    @property
    def received(self) -> int:
        in_flight = sum(
            max(size, self._providers.received(segment.ref)) for segment, size in self._in_flight.items()
        )
        return self._size_stored + in_flight

    async def run(self) -> None:
        """Download all missing segments. Raises GossamerError after two minutes without progress."""
        if not self._wanted:
            return
        log.info(self._doing, activity=True, size=format_bytes(self._size), segments=len(self._wanted))
        async with trio.open_nursery() as nursery:
            if self._source is not None:
                self._hub_heard_s = trio.current_time()
                for _ in range(HUB_REQUESTS_MAX):
                    nursery.start_soon(self._ask_hub, self._source)
            for _ in range(MEMBER_REQUESTS_MAX if self._providers.has_peers else 0):
                nursery.start_soon(self._ask_members)
            nursery.start_soon(self._log_progress_until_stalled, nursery.cancel_scope)
            while self._size_stored < self._size:
                await self._changed.wait()
            nursery.cancel_scope.cancel()
        if self._size_stored < self._size:
            raise self._folder.subject.unavailable(self._last_error)

    async def _log_progress_until_stalled(self, scope: trio.CancelScope) -> None:
        received_max, progressed_s = 0, trio.current_time()
        time_left = TimeLeft()
        patience_s, is_waiting = CHANGE_ATTEMPTS * RETRY_S if self._providers.waits_for else GIVE_UP_S, False
        while trio.current_time() - progressed_s < patience_s:
            await trio.sleep(LOG_EVERY_S)
            received = self.received
            remaining_s = time_left.update(self._size - received, trio.current_time())
            if received > received_max:
                received_max, progressed_s, is_waiting = received, trio.current_time(), False
            if not self._providers.waits_for or trio.current_time() - progressed_s < QUIET_ATTEMPTS * RETRY_S:
                log_download(self._doing, received, self._size, remaining_s)
            elif not is_waiting:
                is_waiting = True
                self._providers.report_wait(self._folder.subject)
        scope.cancel()

    async def _ask_hub(self, source: HubSource) -> None:
        while True:
            segment = await self._next()
            try:
                if not await self._store(segment, await self._from_hub(source, segment)):
                    raise hub.HubError(
                        "the hub has a different file", why=f"the hash of {segment.file} does not match"
                    )
            except hub.HubError as error:
                if self._hub_heard_s > -math.inf:
                    log.info("download from the hub failed; asking members", why=error.why)
                self._requeue(segment, error)
                self._hub_heard_s = -math.inf
                if not isinstance(error, hub.HubSilent):
                    return
                await trio.sleep(HUB_RETRY_S)

    async def _from_hub(self, source: HubSource, segment: Segment) -> bytes:
        def on_progress(size: int) -> None:
            self._in_flight[segment] += size
            self._hub_heard_s = trio.current_time()
            stall.deadline = self._hub_heard_s + HUB_STALL_S

        paths = source.dataset_paths
        file, kind = (segment.file, "model") if paths is None else (paths[segment.file], "dataset")
        with trio.move_on_after(HUB_STALL_S) as stall:
            return await hub.read_part(
                source.name, source.revision, file, segment.start, segment.ref.size, on_progress, kind=kind
            )
        raise hub.HubSilent(
            "the hub has stopped sending", why=f"no data for {segment.file} in {HUB_STALL_S:g} s"
        )

    async def _ask_members(self) -> None:
        while True:
            if (pause_s := self._hub_heard_s + HUB_FALLBACK_S - trio.current_time()) > 0:
                await trio.sleep(pause_s)
                continue
            segment = await self._next()
            try:
                await self._store(segment, await self._providers.fetch_now(segment.ref))
            except GossamerError as error:
                self._requeue(segment, error)
                await trio.sleep(RETRY_S)
                await self._providers.refresh()

    async def _next(self) -> Segment:
        while not self._wanted:
            await self._changed.wait()
        segment = self._wanted.popleft()
        self._in_flight[segment] = 0
        return segment

    async def _store(self, segment: Segment, data: bytes) -> bool:
        self._in_flight[segment] = len(data)
        if not await self._folder.write_segment(segment, data):
            return False
        del self._in_flight[segment]
        self._size_stored += segment.ref.size
        self._changed.notify()
        return True

    def _requeue(self, segment: Segment, error: GossamerError) -> None:
        self._last_error = error.why or error.what
        log.debug("segment not received", file=segment.file, start=segment.start, why=self._last_error)
        del self._in_flight[segment]
        self._wanted.appendleft(segment)
        self._changed.notify()

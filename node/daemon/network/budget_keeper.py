"""Enforces the daily and monthly traffic limits: it disconnects the node until a limit that is reached renews.

The count covers the bytes that the transport sees and the downloads from the Hub, so TCP/IP overhead, DNS and mDNS
come on top. A limit can be exceeded by the traffic of one polling interval plus a goodbye. The count survives restarts,
but a killed process loses up to ``UNSAVED_BYTES_MAX`` plus the traffic since the last poll.
"""

from collections.abc import Callable
from typing import Any

import structlog
import trio

from gossamer.gossip.disk import Disk
from gossamer.gossip.stored_file import JSON, StoredFile
from gossamer.node.downloads.meter import HubMeter
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import DAY_TRAFFIC_FILE, EARLIER_TRAFFIC_FILE
from gossamer.node.home.traffic_count import WARN_SHARE, DayTraffic, TrafficCount, spent_problem
from gossamer.node.peers.contact import Contact

POLL_S = 2.0
UNSAVED_BYTES_MAX = 16 << 20
"""The count is saved after this much traffic, so an idle node rarely writes."""
TODAY = StoredFile(DAY_TRAFFIC_FILE, DayTraffic, JSON)
EARLIER = StoredFile(EARLIER_TRAFFIC_FILE, list[DayTraffic], JSON)

log = structlog.get_logger()


class BudgetKeeper:
    """``disk`` holds the count, which all runs of a home share. ``config`` returns the settings in force."""

    def __init__(
        self,
        contact: Contact,
        *,
        config: Callable[[], NodeConfig],
        disk: Disk,
        wall_time_s: Callable[[], float],
        meter: HubMeter | None = None,
    ) -> None:
        self.count = TrafficCount()
        self._contact = contact
        self._config = config
        self._disk = disk
        self._wall_time_s = wall_time_s
        self._meter = meter
        self._sent_total = self._received_total = self._unsaved_bytes = 0
        self._saved_earlier = self.count.earlier
        self._warned: set[str] = set()

    async def load(self) -> None:
        """Raises OSError if a file is damaged."""
        self.count = TrafficCount(
            await TODAY.read_or(self._disk, None), await EARLIER.read_or(self._disk, ())
        )
        self._saved_earlier = self.count.earlier

    async def run(self, task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
        """Poll until cancelled. The task counts as started after the first check of the limits."""
        await self._poll()
        task_status.started()
        while True:
            await trio.sleep(POLL_S)
            await self._poll()

    async def finish(self) -> None:
        await self._count()
        await self._save()

    async def _poll(self) -> None:
        await self._count()
        self._publish()
        reason, problem = self._contact.reputation.pause_reason, spent_problem(self._contact.allowances)
        if problem and not reason:
            log.warning("disconnecting from the swarm", problem=problem)
            await self._contact.pause(problem)
        elif reason and not problem:
            log.info("the data budget allows traffic again; reconnecting", brief=True)
            self._contact.resume()
        else:
            self._contact.reputation.pause_reason = problem  # Another limit may be the one that holds now.
        if self._unsaved_bytes >= UNSAVED_BYTES_MAX or bool(problem) != bool(reason):
            await self._save()

    async def _count(self) -> None:
        traffic = self._contact.transport.traffic()
        sent, received = traffic.bytes_sent - self._sent_total, traffic.bytes_received - self._received_total
        self._sent_total, self._received_total = traffic.bytes_sent, traffic.bytes_received
        self._unsaved_bytes += sent + received
        self.count.add(sent, received, self._wall_time_s())
        if self._meter and (downloads := await trio.to_thread.run_sync(self._meter.collect)):
            for download in downloads:
                self.count.add_dated(download)
            await self._save()

    def _publish(self) -> None:
        contact, config = self._contact, self._config()
        contact.today, contact.month = self.count.today, self.count.month(config.billing_day)
        contact.allowances = self.count.allowances(config, self._wall_time_s())
        high = [each for each in contact.allowances if each.used >= WARN_SHARE * each.bytes_max]
        for each in high:
            if each.left and each.limit.setting not in self._warned:
                log.warning("most of a data budget is used", setting=each.limit.setting, share=WARN_SHARE)
        self._warned = {each.limit.setting for each in high}

    async def _save(self) -> None:
        self._unsaved_bytes = 0
        try:
            if (earlier := self.count.earlier) != self._saved_earlier:
                await EARLIER.write(self._disk, [*earlier.values()])
                self._saved_earlier = earlier
            await TODAY.write(self._disk, self.count.today)
        except OSError as error:
            log.warning("the traffic count is not saved", path=TODAY.path, error=error.strerror)

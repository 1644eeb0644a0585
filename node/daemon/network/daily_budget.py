"""The daily data budget: counts traffic since 00:00 UTC, and pauses the node until the next day once it is spent.

The count covers the bytes that the transport sees, so TCP/IP overhead, DNS and mDNS come on top. A budget can
be exceeded by the traffic of one polling interval plus a goodbye. The count survives restarts, but a killed
process loses up to ``UNSAVED_BYTES_MAX`` plus the traffic since the last poll.

Setting the wall clock back does not restore the budget. After a jump back of one day, traffic still counts
towards the later day. After a larger jump, the stored day is considered a clock error: its count carries over
to the current day, and back again if the clock returns to it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Annotated, Any

import msgspec
import structlog
import trio
from msgspec import Meta

from gossamer.common.formatting import format_bytes
from gossamer.gossip.disk import Disk
from gossamer.gossip.stored_file import JSON, StoredFile
from gossamer.node.peers.contact import Allowance, Contact

DAY_S = 86_400
POLL_S = 2.0
WARN_SHARE = 0.8
UNSAVED_BYTES_MAX = 16 << 20
"""The count is saved after this much traffic, so an idle node rarely writes."""

log = structlog.get_logger()


class DayTraffic(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    day: Annotated[int, Meta(ge=0)] = 0
    """Days since 1970-01-01, UTC."""
    bytes_sent: Annotated[int, Meta(ge=0)] = 0
    bytes_received: Annotated[int, Meta(ge=0)] = 0


class DayBudget:
    """The daily count and its limits (0 means unlimited). No I/O: the caller passes in totals and the time."""

    def __init__(self, *, upload_bytes_max: int, download_bytes_max: int) -> None:
        self.today = DayTraffic()
        """Initially the count stored by earlier processes, which may be from another day."""
        self.upload_bytes_max = upload_bytes_max
        self.download_bytes_max = download_bytes_max
        self._sent_total = 0
        self._received_total = 0
        self._discarded_day: int | None = None
        """A day that was considered a clock error but may have been correct."""

    def count(self, sent_total: int, received_total: int, now_unix_s: float) -> list[str]:
        """Update the count from this process's totals. Return the settings that have just crossed WARN_SHARE."""
        before = self._traffic_on(int(now_unix_s // DAY_S))
        self.today = DayTraffic(
            before.day,
            before.bytes_sent + sent_total - self._sent_total,
            before.bytes_received + received_total - self._received_total,
        )
        self._sent_total, self._received_total = sent_total, received_total
        used_before = {setting: used for setting, _, used, _ in self._budgets(before)}
        return [
            setting
            for setting, _, used, bytes_max in self._budgets(self.today)
            if used_before[setting] < WARN_SHARE * bytes_max <= used
        ]

    def allowance(self, now_unix_s: float) -> Allowance | None:
        """Return what merges may use today, or None without a budget. The part above WARN_SHARE is a reserve."""
        left = [WARN_SHARE * bytes_max - used for _, _, used, bytes_max in self._budgets(self.today)]
        return Allowance(max(0.0, min(left)), DAY_S - now_unix_s % DAY_S) if left else None

    @property
    def problem(self) -> str:
        """A user-facing message if a budget is spent; otherwise empty."""
        spent = [
            (setting, f"{format_bytes(used)} {verb}")
            for setting, verb, used, bytes_max in self._budgets(self.today)
            if used >= bytes_max
        ]
        if not spent:
            return ""
        return (
            f"today's data budget is spent: {', '.join(amount for _, amount in spent)}; "
            f"reconnecting at 00:00 UTC; raise {' and '.join(setting for setting, _ in spent)}"
        )

    def _traffic_on(self, day: int) -> DayTraffic:
        """Return the traffic so far on the day that counts when the clock shows ``day``."""
        if day == self._discarded_day or day < self.today.day - 1:
            self._discarded_day = self.today.day if day < self.today.day else None
            return msgspec.structs.replace(self.today, day=day)
        return DayTraffic(day) if day > self.today.day else self.today

    def _budgets(self, traffic: DayTraffic) -> Iterator[tuple[str, str, int, int]]:
        """Yield (setting name, verb, bytes used, limit) for each budget that is set."""
        if self.upload_bytes_max:
            yield "upload_bytes_per_day_max", "sent", traffic.bytes_sent, self.upload_bytes_max
        if self.download_bytes_max:
            yield "download_bytes_per_day_max", "received", traffic.bytes_received, self.download_bytes_max


class BudgetKeeper:
    """Enforces the daily budget on ``contact``. The count is stored in ``path`` and is shared by all runs."""

    def __init__(
        self,
        contact: Contact,
        *,
        upload_bytes_max: int,
        download_bytes_max: int,
        disk: Disk,
        path: str,
        wall_time_s: Callable[[], float],
    ) -> None:
        self.budget = DayBudget(upload_bytes_max=upload_bytes_max, download_bytes_max=download_bytes_max)
        self._contact = contact
        self._disk = disk
        self._file = StoredFile(path, DayTraffic, JSON)
        self._wall_time_s = wall_time_s
        self._unsaved_bytes = 0

    async def load(self) -> None:
        warning = "cannot read today's traffic count; starting from zero"
        self.budget.today = await self._file.load(self._disk, warning=warning) or self.budget.today

    async def run(self, task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
        """Poll until cancelled. The task counts as started after the first budget check."""
        await self._poll()
        task_status.started()
        while True:
            await trio.sleep(POLL_S)
            await self._poll()

    async def finish(self) -> None:
        self._count()
        await self._save()

    async def _poll(self) -> None:
        self._count()
        paused, problem = bool(self._contact.reputation.pause_reason), self.budget.problem
        if problem and not paused:
            log.warning("disconnecting from the swarm", problem=problem)
            await self._contact.pause(problem)
        elif paused and not problem:
            log.info("daily data budget reset; reconnecting", brief=True)
            self._contact.resume()
        if self._unsaved_bytes >= UNSAVED_BYTES_MAX or bool(problem) is not paused:
            await self._save()

    def _count(self) -> None:
        traffic, before = self._contact.transport.traffic(), self.budget.today
        for setting in self.budget.count(traffic.bytes_sent, traffic.bytes_received, self._wall_time_s()):
            log.warning("most of today's data budget is used", setting=setting, share=WARN_SHARE)
        today = self.budget.today
        self._contact.bytes_sent_today = today.bytes_sent
        self._contact.bytes_received_today = today.bytes_received
        self._contact.allowance = self.budget.allowance(self._wall_time_s())
        self._unsaved_bytes += max(0, today.bytes_sent - before.bytes_sent)
        self._unsaved_bytes += max(0, today.bytes_received - before.bytes_received)

    async def _save(self) -> None:
        self._unsaved_bytes = 0
        try:
            await self._file.write(self._disk, self.budget.today)
        except OSError as error:
            log.warning("today's traffic not saved", path=self._file.path, error=error.strerror)

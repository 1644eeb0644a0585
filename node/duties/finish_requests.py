"""Counts the requests to end a run (``gossamer finish``), which members make in their heartbeats.

The run ends at the earliest time to which half of the members agree. They could end it anyway, by reporting their last
step. Every member that sees an agreed deadline makes it its own request and stores it, so that it outlasts restarts and
the members that first asked. In a run with stewards, their decision takes the place of all that.
"""

import math
from collections.abc import Collection
from typing import Protocol

import msgspec
import structlog
import trio
from msgspec import UNSET
from msgspec.structs import replace

from gossamer.common.errors import GossamerError
from gossamer.common.formatting import duration
from gossamer.gossip.membership.messages import FINISH_IN_S_MAX, Heartbeat
from gossamer.gossip.membership.states import STUCK
from gossamer.gossip.merge.rules.blob_sizes import MergeRules
from gossamer.gossip.stewards.messages import EndRun, LimitPace
from gossamer.gossip.stewards.stewardship import Stewardship
from gossamer.gossip.stored_file import JSON, StoredFile
from gossamer.node.home import run_files
from gossamer.node.mode import Mode
from gossamer.node.node import Node
from gossamer.node.peers.heartbeat_fields import is_keeper
from gossamer.node.peers.stewards import check_steward
from gossamer.node.status import FinishVotes
from gossamer.p2p.transport import PeerId

SAME_DEADLINE_S = 10.0
"""Members' views of one deadline differ by the delays of their heartbeats."""

log = structlog.get_logger()


class StoredRequest(msgspec.Struct, frozen=True):
    at_s: float | None = None
    """The requested end, on the wall clock."""


FILE = StoredFile(run_files.FINISH, StoredRequest, JSON)


def already_finished() -> GossamerError:
    return GossamerError("this run is already finished", fix="export it: gossamer export --out PATH")


class EndRequests(Protocol):
    async def restore(self) -> None: ...
    async def save(self) -> None: ...
    def ask(self, in_s: float) -> None: ...
    def follow(self, agreed_s: float) -> None: ...
    def heartbeat(self, beat: Heartbeat) -> Heartbeat: ...
    def count(self, roster: Collection[PeerId]) -> FinishVotes: ...


class DecidedEnd:
    """Implements ``EndRequests`` with the stewards' decisions, which are stored and passed on elsewhere."""

    def __init__(self, stewardship: Stewardship, rules: MergeRules) -> None:
        self._stewardship = stewardship
        self._rules = rules

    async def restore(self) -> None: ...
    async def save(self) -> None: ...
    def follow(self, agreed_s: float) -> None: ...

    def ask(self, in_s: float) -> None:
        check_steward(self._stewardship, "end it or change its deadline")
        self._keep_progress()
        self._stewardship.decide(EndRun(in_ms=round(1000 * in_s) if in_s < math.inf else None))

    def _keep_progress(self) -> None:
        """The earlier deadline may have taken the schedule beyond the limit on its pace, where it would be stuck."""
        known = self._stewardship.known
        if known.end and (limit := known.latest(LimitPace)):
            points = self._rules.last_point
            point = min(points, self._stewardship.point_max(points, SAME_DEADLINE_S))
            self._stewardship.decide(replace(limit.choice, point=int(point)))

    def heartbeat(self, beat: Heartbeat) -> Heartbeat:
        return beat

    def count(self, roster: Collection[PeerId]) -> FinishVotes:
        left_s = self._stewardship.ends_in_s()
        is_decided = left_s < math.inf
        return FinishVotes(
            votes=int(is_decided), votes_needed=1, ends_in_s=left_s if is_decided else None, by_steward=True
        )


class FinishRequests:
    """Implements ``EndRequests`` with the members' votes."""

    def __init__(self, node: Node[Mode]) -> None:
        self._node = node
        self._asks_now = self._was_agreed = False
        self._asked_by: list[str] = []
        self._request = self._saved = StoredRequest()

    async def restore(self) -> None:
        if self._node.spec.has_deadlines:
            self._request = self._saved = await FILE.load(self._node.runtime.disk) or StoredRequest()

    async def save(self) -> None:
        if self._request != self._saved:
            self._saved = self._request
            try:
                await FILE.write(self._node.runtime.disk, self._saved)
            except OSError as error:
                log.warning("a restart will forget when this node asks the run to end", why=error.strerror)

    def ask(self, in_s: float) -> None:
        """Replace this node's request. Infinity withdraws it. Raises GossamerError."""
        has_deadline = 0 < in_s < math.inf
        if has_deadline and not self._node.spec.has_deadlines:
            raise GossamerError(
                "this run cannot be given a deadline",
                why="that needs the adaptive schedule",
                fix="when the time has come: gossamer finish",
            )
        self._asks_now = in_s == 0
        self._request = StoredRequest(self._node.runtime.wall_time_s() + in_s if has_deadline else None)
        self._node.publish_heartbeat()
        self._node.changed.notify()

    def follow(self, agreed_s: float) -> None:
        if 0 < agreed_s < self._own_s() - SAME_DEADLINE_S:
            log.info("the members have agreed to end the run", time_left=duration(agreed_s), brief=True)
            self.ask(agreed_s)

    def heartbeat(self, beat: Heartbeat) -> Heartbeat:
        left_s = self._own_s()
        return replace(
            beat, finish=left_s == 0 or UNSET, finish_in_s=left_s if 0 < left_s < math.inf else UNSET
        )

    def _own_s(self) -> float:
        if self._request.at_s is None:
            return 0.0 if self._asks_now else math.inf
        return min(max(0.0, self._request.at_s - self._node.runtime.wall_time_s()), FINISH_IN_S_MAX)

    def count(self, roster: Collection[PeerId]) -> FinishVotes:
        """Members of the ``roster`` that are out of reach count against, so that one that is cut off is no majority."""
        contact = self._node.contact
        left_s = dict.fromkeys(roster, math.inf)
        for peer, beat, age_s in contact.members.latest_heartbeats(trio.current_time()):
            left_s[peer] = 0.0 if beat.finish is True else max(0.0, (beat.finish_in_s or math.inf) - age_s)
        if contact.members.is_established(contact.local):
            left_s[contact.local] = self._own_s()
        counted = sorted(each for peer, each in left_s.items() if each < math.inf or not self._abstains(peer))
        asked, needed = [each for each in counted if each < math.inf], max(1, (len(counted) + 1) // 2)
        is_agreed = len(asked) >= needed
        if not (is_agreed and self._was_agreed):  # From then on, the others ask too.
            self._asked_by = sorted(peer for peer, each in left_s.items() if each < math.inf)
        self._was_agreed = is_agreed
        return FinishVotes(
            asked_by=self._asked_by,
            votes=sum(each <= self._own_s() + SAME_DEADLINE_S for each in asked),
            votes_needed=needed,
            ends_in_s=asked[needed - 1] if is_agreed else None,
        )

    def _abstains(self, peer: PeerId) -> bool:
        """Unless they ask, a keeper does not count, as it runs unattended, nor does a member that cannot merge."""
        beat = self._node.heartbeat_of(peer)
        return beat is not None and (is_keeper(beat) or beat.state == STUCK)

"""Fetches a run's base model and shared data from members, on behalf of a node that is not a member yet.

Every blob is verified by its hash (``gossip.blobs.fetcher``), so no peer has to be trusted.
"""

import contextlib
import math
import random
from collections.abc import Collection, Iterable, Sequence

import structlog
import trio

from gossamer.common.background import open_service_nursery
from gossamer.common.buffers import Data
from gossamer.common.errors import (
    CallRefused,
    GossamerError,
    MalformedMessage,
    ProtocolUnsupported,
    TransportError,
)
from gossamer.common.formatting import format_bytes
from gossamer.common.limits import Limits
from gossamer.common.rate_limiter import RateLimiter
from gossamer.gossip.blobs.fetcher import BlobFetcher
from gossamer.gossip.blobs.manifests import Blob
from gossamer.gossip.discovery.join_queries import members_known_to, send_hello
from gossamer.gossip.discovery.messages import (
    LAYOUT_PROTOCOL,
    OTHER_PLAN,
    OVERVIEW_PROTOCOL,
    Layout,
    Overview,
    WantLayout,
    WantOverview,
)
from gossamer.gossip.messages import BlobRef, GossipMessage
from gossamer.gossip.presence.names import member_label, trusted_name
from gossamer.gossip.reputation import PeerReputation
from gossamer.node.downloads.plan_follower import PlanFollower
from gossamer.node.downloads.progress import LOG_EVERY_S, TimeLeft, log_download
from gossamer.node.downloads.subjects import MODEL, Subject
from gossamer.node.rules.plans import changes_of, credit_before
from gossamer.p2p.streams.rpc import call
from gossamer.p2p.transport import PeerId, PeerInfo, ProtocolName, Transport
from gossamer.training.spec.run_spec import first_run_id

FETCH_TIMEOUT_S = 3600.0
ATTEMPTS, RETRY_S = 40, 3.0
"""Give up after two minutes without progress. That leaves time for the first member to start."""
QUIET_ATTEMPTS, CHANGE_ATTEMPTS = 5, 200_000
"""After a change of plan, nobody is at the terminal, and the steward may be the only holder. This lasts a week."""
OTHERS_S = 2.0
OVERVIEW_S = 5.0
"""An overview only refines an estimate, so a start does not wait long for it."""


log = structlog.get_logger()


class BaseProviders:
    """The reachable peers among ``seeds``, plus some of the members that they know."""

    def __init__(
        self,
        *,
        transport: Transport,
        seeds: Sequence[PeerInfo],
        run: bytes,
        agent: str,
        limits: Limits,
        limiter: RateLimiter | None = None,
        is_slow: bool = False,
        follower: PlanFollower | None = None,
        rng: random.Random | None = None,
    ) -> None:
        """With ``is_slow``, ``fetch`` also works at a few kilobytes per second."""
        self.follower = follower
        self._is_slow = is_slow
        self._transport = transport
        self._seeds = seeds
        self._run = run
        self._agent = agent
        self._limits = limits
        self._rate_limiter = limiter
        self.fetcher = BlobFetcher(
            transport=transport,
            reputation=PeerReputation(),
            limits=limits,
            rng=rng or random.Random(),
            reach=_no_dial,
        )
        self._known: list[PeerId] = []
        self._refresh_lock = trio.Lock()
        self._refreshed_s = -math.inf

    @property
    def has_peers(self) -> bool:
        return bool(self._seeds)

    @property
    def waits_for(self) -> str:
        """After a change of plan, who is sure to have what is new. Otherwise it is empty."""
        if not (self.follower and changes_of(spec := self.follower.spec)):
            return ""
        steward = changes_of(spec)[-1].by or ""
        name = next((each.name for each in credit_before(spec) if each.peer == steward), "")
        return member_label(steward, trusted_name(name)) if steward else "the steward"

    def report_wait(self, subject: Subject) -> None:
        log.info(
            f"waiting for {self.waits_for}, who has changed the plan, or another member with the {subject.full_name};"
            " the model so far: gossamer export --out PATH",
            activity=True,
        )

    def received(self, ref: BlobRef) -> int:
        return self.fetcher.progress_of(ref)[0]

    async def refresh(self) -> None:
        async with self._refresh_lock:
            if trio.current_time() - self._refreshed_s < RETRY_S:
                return
            connected: dict[PeerId, None] = {}
            await self._connect_all(self._seeds, connected)
            # A rendezvous has no blobs, but it knows members.
            await self._connect_all(await self._members_known_to(list(connected)), connected)
            self._known = list(connected)
            self._refreshed_s = trio.current_time()

    async def _connect_all(self, infos: Iterable[PeerInfo], connected: dict[PeerId, None]) -> None:
        """Connect to all peers. After the first success, the others get OTHERS_S more."""

        async def connect_one(info: PeerInfo) -> None:
            with contextlib.suppress(TransportError, MalformedMessage):
                await self._transport.connect(info)
                # A peer that is still starting may serve blobs but not the handshake.
                with contextlib.suppress(ProtocolUnsupported):
                    await self._greet(info.peer)
                connected[info.peer] = None
                scope.deadline = min(scope.deadline, trio.current_time() + OTHERS_S)

        with trio.CancelScope() as scope:
            async with trio.open_nursery() as nursery:
                for info in infos:
                    nursery.start_soon(connect_one, info)

    async def _greet(self, peer: PeerId) -> None:
        first = first_run_id(self.follower.spec) if self.follower else b""
        try:
            await send_hello(self._transport, peer, self._run, self._agent, limits=self._limits, first=first)
        except CallRefused as refused:
            if refused.code == OTHER_PLAN and self.follower:
                await self.follower.ask(self._transport, peer, self._limits.call_timeout_s)
            raise
        if self.follower:  # What this node is fetching may have been withdrawn.
            await self.follower.ask(self._transport, peer, self._limits.call_timeout_s)

    async def _members_known_to(self, peers: Iterable[PeerId]) -> Collection[PeerInfo]:
        infos: dict[PeerId, PeerInfo] = {}

        async def ask(peer: PeerId) -> None:
            with contextlib.suppress(TransportError, MalformedMessage):
                known = await members_known_to(self._transport, peer, limits=self._limits)
                infos.update((info.peer, info) for info in known[: self._limits.links_target])

        async with trio.open_nursery() as nursery:
            for peer in peers:
                nursery.start_soon(ask, peer)
        return [info for peer, info in infos.items() if peer != self._transport.local.peer]

    async def layouts(self) -> list[Layout]:
        """Return the layouts that the reachable members report, those of the seeds first. They are not verified."""
        return await self._ask_all(
            LAYOUT_PROTOCOL, WantLayout(run=self._run), Layout, self._limits.call_timeout_s
        )

    async def overview(self) -> Overview | None:
        """Return a member's unverified report on the swarm, if one arrives soon."""
        answers = await self._ask_all(OVERVIEW_PROTOCOL, WantOverview(run=self._run), Overview, OVERVIEW_S)
        return max(answers, key=lambda answer: answer.remaining_s is not None, default=None)

    async def _ask_all[M: GossipMessage](
        self, protocol: ProtocolName, want: GossipMessage, kind: type[M], timeout_s: float
    ) -> list[M]:
        answers: dict[PeerId, M] = {}

        async def ask(peer: PeerId) -> None:
            with contextlib.suppress(GossamerError):
                answers[peer] = await call(self._transport, peer, protocol, want, kind, timeout_s=timeout_s)

        await self.refresh()
        async with trio.open_nursery() as nursery:
            for peer in self._known:
                nursery.start_soon(ask, peer)
        return [answers[peer] for peer in self._known if peer in answers]

    async def fetch_now(self, ref: BlobRef) -> bytes:
        """Fetch a blob from the currently known peers. Raises GossamerError, but keeps partial data for a retry."""
        return bytes((await self._fetch_blob(ref)).data)

    async def _fetch_blob(self, ref: BlobRef, *, is_slow: bool = False) -> Blob:
        if self._transport.peers().isdisjoint(self._known):
            await self.refresh()
        return await self.fetcher.fetch_blob(
            ref, self._known, timeout_s=FETCH_TIMEOUT_S, limiter=self._rate_limiter, is_slow=is_slow
        )

    async def fetch(self, ref: BlobRef, subject: Subject = MODEL) -> Data:
        """Fetch a blob with retries, because a starting member serves nothing yet. Raises ``subject.error``."""
        why = "no member is known"
        log.info(f"fetching the {subject.full_name}", activity=True, size=format_bytes(ref.size))
        failures = received = 0
        attempts = CHANGE_ATTEMPTS if self.waits_for else ATTEMPTS
        while self.has_peers and failures < attempts:
            try:
                await self.refresh()
                async with open_service_nursery() as services:
                    services.start_soon(self._log_progress, ref)
                    return (await self._fetch_blob(ref, is_slow=self._is_slow)).data
            except GossamerError as error:
                why = error.why or error.what
                log.debug("not fetched", why=why)
            before, received = received, self.received(ref)
            failures = 0 if received > before else failures + 1
            if failures == QUIET_ATTEMPTS and self.waits_for:
                self.report_wait(subject)
            await trio.sleep(RETRY_S)
        raise subject.unavailable(why)

    async def _log_progress(self, ref: BlobRef) -> None:
        time_left = TimeLeft()
        while True:
            await trio.sleep(LOG_EVERY_S)
            received, senders = self.fetcher.progress_of(ref)
            remaining_s = time_left.update(ref.size - received, trio.current_time())
            log_download("fetching", received, ref.size, remaining_s, holders=len(senders))


async def _no_dial(peer: PeerId) -> None:
    """Do nothing: only peers that are already connected are asked."""

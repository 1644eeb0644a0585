"""Connects a node's data reader to the heartbeats, in runs with ``train.sampling = "disjoint"``.

A member with far less data than the others skips most of its steps. A skipped step takes as long as a real one and
advances the step count, so the schedule is unaffected. It adds no tokens, and so no weight in merges.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Iterator

import structlog
import trio

from gossamer.gossip.membership.members import Member
from gossamer.gossip.membership.messages import DataClaim, Heartbeat
from gossamer.gossip.membership.states import has_failed
from gossamer.node.peers.contact import Contact
from gossamer.node.progress.readings import Reading, sequences_read
from gossamer.node.status import DataReading, OwnReading
from gossamer.p2p.transport import PeerId
from gossamer.training.data.sharing import Holder, SharedReader, step_share_of
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.step_plan import StepPlan

TRANSIT_S = 0.5
"""The typical age of a heartbeat when it arrives."""
DIGEST_DIGITS = 16

log = structlog.get_logger()


def _claim_of(reader: SharedReader) -> DataClaim:
    state = reader.state()
    return DataClaim(digest=state.digest, sequences=reader.count, read=state.read, positions=state.positions)


def own_reading(claim: DataClaim) -> OwnReading:
    return OwnReading(claim.digest.hex()[:DIGEST_DIGITS], claim.read / claim.sequences)


def _present(contact: Contact) -> list[Member]:
    """Return the other members. Suspect ones count, because every member is suspect until its second heartbeat."""
    return [
        member
        for member in contact.members.members(trio.current_time())
        if member.state in ("alive", "suspect")
        and not has_failed(member.heartbeat)
        and not contact.reputation.is_blocked(member.peer)
    ]


def readings_of(contact: Contact, reader: SharedReader | None, steps_per_s: float) -> Iterator[Reading]:
    """Yield the reports of established members. ``reader`` and ``steps_per_s`` are this node's."""
    if reader and contact.members.is_established(contact.local):
        yield Reading(contact.local, _claim_of(reader), steps_per_s)
    for member in _present(contact):
        if contact.members.is_established(member.peer) and (claim := member.heartbeat.data):
            yield Reading(member.peer, claim, member.heartbeat.steps_per_s, member.unheard_s)


class DataSharing:
    def __init__(
        self,
        contact: Contact,
        reader: SharedReader,
        spec: RunSpec,
        epochs_allowed: float,
        is_on_chain: Callable[[bytes], bool],
        is_missing: Callable[[PeerId], bool] = lambda peer: False,
    ) -> None:
        """``is_missing`` selects the members whose steps do not reach the model. What they read counts as unread."""
        self._is_missing = is_missing
        self._is_on_chain = is_on_chain
        self._unconfirmed: dict[PeerId, Heartbeat] = {}
        """Reports from members whose head this node lacks. Their branch may be dropped, and its data be unread."""
        train, shared = spec.train, spec.shared_data
        self._epochs_max = shared.epochs_max if shared and not train.continues else None
        """A continued run's limit leaves out the earlier reading, so it is not shown beside the total."""
        self._epochs_allowed = epochs_allowed
        self._contact = contact
        self._reader = reader
        self.digest, self._spec = reader.digest, spec
        self._steps = train.steps
        self._batch = StepPlan.of(train).sequences
        self.step_share = 1.0
        """The share of its steps that this node trains on."""
        self._credit = 1.0 - contact.swarm.rng.random()
        """Each step adds ``step_share``, and each step that is trained on costs 1.

        It starts at random, so that small members do not all train before the same merge and outvote the others.
        """

    def is_for(self, reader: SharedReader, spec: RunSpec) -> bool:
        return reader.digest == self.digest and spec is self._spec

    def claim(self) -> DataClaim:
        return _claim_of(self._reader)

    def on_heartbeat(self, author: PeerId, beat: Heartbeat) -> None:
        self._unconfirmed.pop(author, None)
        if not (claim := self._same_data(beat)) or has_failed(beat) or self._is_missing(author):
            return
        # The head of a member that has left may be older than the retained records.
        if beat.leaving or self._is_on_chain(beat.head):
            self._reader.observe(claim.positions)
        elif len(self._unconfirmed) < self._contact.swarm.limits.members_max:
            self._unconfirmed[author] = beat

    def has_same_data(self, peer: PeerId) -> bool:
        member = self._contact.members.get(peer, trio.current_time())
        return peer == self._contact.local or bool(member and self._same_data(member.heartbeat))

    def rebalance(self) -> None:
        """Divide the data among the current members and update ``step_share``. Call this before each slice."""
        for author, beat in list(self._unconfirmed.items()):
            self.on_heartbeat(author, beat)
        members = _present(self._contact)
        # The others know only the published speed, and all must arrive at the same division.
        own = self._contact.registers.body_of(self._contact.local, "heartbeat", Heartbeat)
        holders = [
            Holder(member.peer, member.heartbeat.steps_per_s * self._batch, member.unheard_s + TRANSIT_S)
            for member in members
            if self._same_data(member.heartbeat) and not (member.overdue or self._is_missing(member.peer))
        ]
        self._reader.divide(own.steps_per_s * self._batch if own else 0.0, holders)
        others = [(claim.digest, claim.sequences) for member in members if (claim := member.heartbeat.data)]
        data = self._reader.digest, self._reader.count
        self._set_step_share(
            step_share_of(
                data, others, steps=self._steps, batch=self._batch, epochs_allowed=self._epochs_allowed
            )
        )

    def _set_step_share(self, step_share: float) -> None:
        if step_share < 1.0 == self.step_share:
            log.warning(
                "this node has far less data than the others, and skips steps so as not to memorize it",
                sequences=self._reader.count,
                trains_on=f"{min(100 * step_share, 99):.2g}% of its steps",
                why="its weight in merges is as small, so the model may not learn its records",
                fix=f"add data, or set small_data_epochs = {self._steps} in config.toml and restart to train on"
                " every step",
            )
        elif self.step_share < 1.0 == step_share:
            log.info("this node trains on all of its steps again")
        self.step_share = step_share

    def skip(self, steps: int) -> int:
        """Return how many of the next ``steps`` steps to skip. If 0, the caller must train on the next one."""
        skipped = min(steps, max(0, math.ceil((1 - self._credit) / self.step_share) - 1))
        self._credit += self.step_share * skipped if skipped else self.step_share - 1
        return skipped

    def claims(self) -> dict[bytes, list[DataClaim]]:
        """Return the reports of each data set's holders, including former ones."""
        claims = defaultdict(list, {self.digest: [self.claim()]})
        for member in self._contact.members.members(trio.current_time()):
            if (claim := member.heartbeat.data) and not self._is_missing(member.peer):
                claims[claim.digest].append(claim)
        return claims

    def epochs_read(self) -> dict[bytes, float]:
        return {digest: sequences_read(group) / group[0].sequences for digest, group in self.claims().items()}

    def status(self) -> DataReading:
        return DataReading(
            sequences=self._reader.count,
            tokens=self._reader.tokens,
            epochs=self.epochs_read()[self.digest],
            own=own_reading(self.claim()),
            members=1
            + sum(self._same_data(member.heartbeat) is not None for member in _present(self._contact)),
            step_share=self.step_share,
            epochs_max=self._epochs_max,
            left_out=self._reader.left_out(),
        )

    def _same_data(self, beat: Heartbeat) -> DataClaim | None:
        return beat.data if beat.data and beat.data.digest == self._reader.digest else None

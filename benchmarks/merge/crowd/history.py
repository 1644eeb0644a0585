"""Records what happens in a simulated swarm, and traces it if asked to."""

import contextlib
import logging
import re
import statistics
import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple, NoReturn

import structlog
import trio

from gossamer.common.buffers import Data
from gossamer.gossip.merge.messages import CommittedRecord, Contribution, MergePlan
from gossamer.gossip.merge.paxos.effects import AttemptFailed, SendRequest
from gossamer.gossip.merge.rules.record import record_hash
from gossamer.gossip.merge.rules.standings import Trust
from gossamer.gossip.messages import BlobRef
from gossamer.netsim.checkers.base import Hook
from gossamer.netsim.world.connection import FrameType
from gossamer.netsim.world.links import FRAME_OVERHEAD_BYTES
from gossamer.netsim.world.trainer import trainer_of
from gossamer.netsim.world.world import SimMachine, current_machine_name
from gossamer.node.weights.merging.host import Adoption, NodeMergeHost
from gossamer.p2p.transport import PeerId
from gossamer.training.outer.robust import RobustAverage

COUNTED_LOGS = ("banned", "blocked", "refused", "objected to a merge")
PEER_ID = r"12D3\w+"


class Commit(NamedTuple):
    at_s: float
    committed: CommittedRecord


class Offer(NamedTuple):
    at_s: float
    first_token: int


@dataclass(slots=True)
class Member:
    """The history of one machine, which runs a single process."""

    number: int
    host: NodeMergeHost
    started_s: float
    stopped_s: float | None = None
    first_adopted_s: float | None = None
    downloaded_s: float | None = None
    """When it first held the newest merge."""
    steps_s: list[float] = field(default_factory=list)
    """When each step ended."""
    offers: dict[BlobRef, Offer] = field(default_factory=dict)
    """Its contributions, by their first input."""


class History:
    """An observer of the world and the network, and the receiver of ``probes.Probes``."""

    def __init__(self, *, verbose: bool) -> None:
        self._verbose = verbose
        self.began_s = 0.0
        self.members: dict[str, Member] = {}
        self.commits: dict[bytes, Commit] = {}
        self.has_merged = trio.Event()
        self.plans: set[tuple[object, ...]] = set()
        self.delays_s: list[float] = []
        """The time from each contribution to its adoption."""
        self.factors: dict[tuple[BlobRef, ...], list[float]] = {}
        """For the inputs of each sum, their weights after clipping, relative to the median voter's."""
        self.banned: set[str] = set()
        self.events = Counter[str]()
        self.bytes_sent = Counter[str]()
        """By protocol."""
        self.bytes_written = 0
        self.state_fetches = 0
        self._protocols: defaultdict[tuple[int, int, int], str] = defaultdict(lambda: "close")

    def begin(self) -> None:
        """Note that training begins. Times in the trace count from here."""
        self.began_s = trio.current_time()
        self.events.clear()
        self.bytes_sent.clear()

    def offer_of(self, contribution: Contribution) -> Offer:
        return self.members[contribution.peer].offers[contribution.inputs[0]]

    # --- the world ----------------------------------------------------------------------------------------------

    def started(self, machine: SimMachine) -> None:
        node = machine.weights_node
        assert node is not None
        host = node.mode.merge_host
        member = self.members[machine.peer] = Member(machine.number, host, trio.current_time())
        _hook(trainer_of(node).learner.run_slice).after(partial(self._stepped, member))
        _hook(host.contributions.contribute).after(partial(self._offered, member))
        _hook(host.adopted).after(partial(self._adopted, member))
        _hook(node.mode.merger.chain.add).after(self._committed)
        _hook(machine.disk.write_atomic).after(self._written)
        if self.began_s:
            self._trace(f"  m{machine.number} joins")

    def stopped(self, machine: SimMachine, how: str) -> None:
        self.members[machine.peer].stopped_s = trio.current_time()
        self._trace(f"  m{machine.number} ends: {how}")

    def delivered(
        self, at_s: float, source: int, target: int, kind: FrameType, stream_id: int, payload: Data
    ) -> None:
        stream = (source, target, stream_id) if source < target else (target, source, stream_id)
        if kind is FrameType.OPEN:
            self._protocols[stream] = sys.intern(str(payload, "utf-8").split("/")[2])
        self.bytes_sent[self._protocols[stream]] += len(payload) + FRAME_OVERHEAD_BYTES

    def _stepped(self, member: Member, _: object, steps: int) -> None:
        member.steps_s += [trio.current_time()] * steps

    def _offered(self, member: Member, contribution: Contribution | None, *_: object, **__: object) -> None:
        if contribution is not None:
            offer = Offer(trio.current_time(), member.host.progress.settled)
            member.offers.setdefault(contribution.inputs[0], offer)

    def _adopted(self, member: Member, _: None, adoption: Adoption) -> None:
        if member.downloaded_s is None:
            self._downloaded(member, adoption.record.height)
        for entry in adoption.record.contributors:
            if entry.peer == member.host.local:
                self.delays_s.append(trio.current_time() - self.offer_of(entry).at_s)

    def _downloaded(self, member: Member, height: int) -> None:
        newest = max(commit.committed.record.height for commit in self.commits.values())
        if member.first_adopted_s is None:
            member.first_adopted_s = trio.current_time()
        if height >= newest:
            member.downloaded_s = trio.current_time()
        if member.started_s > self.began_s:
            self._trace(f"  m{member.number} has the state of merge {height} of {newest}")

    def _committed(self, _: None, committed: CommittedRecord) -> None:
        record = committed.record
        if (digest := record_hash(record)) not in self.commits:
            self.commits[digest] = Commit(trio.current_time(), committed)
            self.has_merged.set()
            self._trace(
                f"merge {record.height}: {self._attendance(record.contributors)}, {len(record.roster)} voters"
            )

    def _written(self, _: None, path: str, data: bytes, **__: object) -> None:
        if path.startswith(("shards", "merges")):
            self.bytes_written += len(data)

    # --- probes -------------------------------------------------------------------------------------------------

    def proposer_acted(self, effects: list[Any]) -> None:
        for effect in effects:
            match effect:
                case SendRequest(request=MergePlan() as plan, stage=stage):
                    if (key := (plan.parent, plan.ballot, stage)) not in self.plans:
                        self.plans.add(key)
                        attendance = self._attendance(plan.contributors)
                        self._trace(
                            f"  {current_machine_name()} plans: {attendance}, timeout {plan.timeout_s:.0f} s"
                        )
                case AttemptFailed(why=why):
                    self._count(f"attempt failed: {why}")
                    self._trace(f"  {current_machine_name()} fails: {why}")

    def download_began(self, ref: BlobRef) -> None:
        self.state_fetches += ref.size in next(iter(self.members.values())).host.shape.states

    def averaged(
        self, blobs: Sequence[tuple[PeerId, BlobRef, int]], trust: Sequence[Trust], average: RobustAverage
    ) -> None:
        kept = (weight for _, weight in average.inputs)
        weights = [next(kept) if factor > 0 else 0 for factor in average.judgement.factors]
        voters = [
            weight for weight, each in zip(weights, trust, strict=True) if weight and each.is_established
        ]
        typical = statistics.median(voters or [max(weights)])
        self.factors[tuple(ref for _, ref, _ in blobs)] = [weight / typical for weight in weights]

    # --- logs and the trace -------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def reading_logs(self) -> Iterator[None]:
        before = structlog.get_config()
        structlog.configure(
            processors=[self._logged], wrapper_class=structlog.make_filtering_bound_logger(logging.INFO)
        )
        try:
            yield
        finally:
            structlog.configure(**before)

    def _logged(self, _: object, level: str, entry: Any) -> NoReturn:
        event = entry.pop("event")
        if event in ("banned", "blocked"):
            self.banned.add(entry["peer"])
        if event in COUNTED_LOGS:
            self._count(f"{event}: {entry.get('reason') or entry.get('problem')}")
        if event in COUNTED_LOGS or level != "info":
            self._trace(f"  {current_machine_name()} {event}: {', '.join(map(str, entry.values()))}")
        raise structlog.DropEvent

    def _count(self, event: str) -> None:
        self.events[re.sub(rf"{PEER_ID}|\b[0-9a-f]*\d[0-9a-f.]*", "#", event)[:90]] += 1

    def _attendance(self, contributors: Sequence[Contribution]) -> str:
        present = {entry.peer for entry in contributors}
        missing = [peer for peer, each in self.members.items() if peer not in present and not each.stopped_s]
        return f"{len(present)} contributors" + (f" (without {' '.join(missing)})" if missing else "")

    def _trace(self, text: str) -> None:
        if self._verbose:
            text = re.sub(PEER_ID, lambda peer: self._name_of(peer[0]), text)
            print(f"{trio.current_time() - self.began_s:7.1f} {text}", file=sys.stderr)

    def _name_of(self, peer: str) -> str:
        return f"m{self.members[peer].number}" if peer in self.members else peer


def _hook(method: Callable[..., Any]) -> Hook[..., Any]:
    def on_bug(name: str, error: Exception) -> NoReturn:
        raise RuntimeError(f"the observer of {name} failed") from error

    return Hook(method, on_bug)

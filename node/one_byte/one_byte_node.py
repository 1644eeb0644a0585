"""The node of one-byte mode: probes directions on its own data, and applies what everybody's probes said.

Owns the wiring of the mode, and the way of a record: probed and applied here (``node.one_byte.applied_probes``),
collected into a batch that is signed and durable (``gossip.probes.author``), pushed (``gossip.probes.broadcast``),
counted at every node alike (``gossip.probes.logs``) and applied there. There are no rounds and no agreement: who holds
the same batches holds the same weights.
"""

from __future__ import annotations

import structlog
import trio

from gossamer.gossip.blobs.server import ShardServer
from gossamer.gossip.membership.messages import Heartbeat
from gossamer.gossip.probes.author import RecordAuthor
from gossamer.gossip.probes.batches import LogRules
from gossamer.gossip.probes.broadcast import LogSpread
from gossamer.node.home.folder import remedy_for
from gossamer.node.model.base import files_ref, weights_ref
from gossamer.node.node import LOSS_TOLD_MAX, STOP_TIMEOUT_S, Node, Weights, Which
from gossamer.node.one_byte.probe_keeper import RecordKeeper
from gossamer.node.one_byte.snapshots import RecordSnapshots
from gossamer.node.persistent_state import NodeState
from gossamer.node.runtime import NodeOptions, Runtime
from gossamer.p2p.transport import PeerId
from gossamer.training.one_byte.learner import RecordLearner
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import OneByteSpec

WAIT_TOLD_S = 30.0
"""Without room for a record of one's own; a moment of it is usual where shares are bounded."""
LOOK_S = 1.0
"""A state hash may be due although nothing new has come."""
JOIN_S = 600.0
"""The longest that a newcomer tries to come to where the others are before it learns."""
RETURN_S = 30.0
"""The longest that a node waits to hear what members hold of its own log: its disk may be an older one, put back; to go
on from there would be a fork."""
JOIN_LOOK_S = 0.5
JOIN_LOOKS = 6
"""Looks at what members tell, before a newcomer takes it that there is no snapshot."""
RETRY_S = 5.0
"""After the disk would not take a batch."""
FINISH_S = 120.0
"""Without any news: whoever says that it is not done, or that it holds something else, is waited for no longer."""
log = structlog.get_logger()


class OneByteNode(Node):
    """One peer of one run in one-byte mode."""

    pace = 5.0

    def __init__(
        self,
        runtime: Runtime,
        options: NodeOptions,
        *,
        spec: RunSpec,
        state: NodeState,
        learner: RecordLearner,
        shards: ShardServer | None = None,
    ) -> None:
        super().__init__(runtime, options, spec=spec, state=state, shards=shards)
        assert isinstance(spec.one_byte, OneByteSpec)
        self.learner = learner
        self._one_byte: OneByteSpec = spec.one_byte
        self._rules = rules_of(spec.one_byte)
        self.keeper = RecordKeeper(
            runtime,
            run=self.run_id,
            rules=self._rules,
            learner=learner,
            checkpoints=self.checkpoints,
            changed=self._state_known,
        )
        self.logs = self.keeper.logs
        self.applied = self.keeper.applied
        self.spread = LogSpread(self.swarm, self.logs, changed=self._news)
        self.snapshots = RecordSnapshots(
            self.swarm,
            self.notices,
            store=self.store,
            fetcher=self.fetcher,
            keeper=self.keeper,
            learned=self._learned_members,
            spec=spec.one_byte,
        )
        self.remembers = False
        """Whether what earlier lives have written is known; nothing can be told of records before."""
        self.author: RecordAuthor
        """Who writes our log, once this node remembers."""
        self._began_batch_s = 0.0
        self._learned = trio.Event()
        """Set while no steps are taken and all records are sealed."""
        self._learned.set()
        self._news_s = trio.current_time()
        """When something last came that was not held, or a member came or went."""
        self._were_alive: list[PeerId] = []
        self._contradicted: dict[PeerId, Heartbeat] = {}
        """Of members that told of another state at a vector of ours: their last word."""

    # --- what it says of itself -----------------------------------------------------------------------------------

    @property
    def step(self) -> int:
        """Minibatches probed on since the run began."""
        return self.learner.step

    @property
    def tokens(self) -> int:
        """What they held."""
        return self.learner.tokens

    def facts(self) -> dict[str, int]:
        """Records applied so far, of everybody."""
        return {"records": self.applied.records}

    async def weights(self, which: Which) -> Weights:
        """The weights that hold every record that counts here, and the state hash. There is no other model."""
        while True:
            found = await self.keeper.in_lane(self.keeper.weights)
            if found is not None:
                return found
            await self._progress.wait()

    async def wait_finished(self) -> None:
        """Return once our steps are taken and everybody who is alive is done too and has told of our vector."""
        while not self._finished():
            await self._progress.wait()

    def _finished(self) -> bool:
        if self.phase != "finished" or self.keeper.state_hash is None:
            return False
        now_s = trio.current_time()
        if now_s - self._news_s > max(FINISH_S, 3 * self._one_byte.batch_s_max):
            return True
        beats = [beat for _, beat, _ in self.members.latest_heartbeats(now_s)]
        return all(beat.step >= beat.steps_total and beat.vector == self.logs.digest() for beat in beats)

    @property
    def diverged(self) -> PeerId | None:
        """A member that holds what we hold and comes to another state; None where others come to ours."""
        beats = self.members.latest_heartbeats(trio.current_time())
        if any(beat.state and beat.state == self.keeper.state_at(beat.vector) for _, beat, _ in beats):
            return None
        return next((peer for peer, beat, _ in beats if self._contradicted.get(peer) is beat), None)

    def problems(self) -> list[str]:
        """What stands in the way now, for people, the gravest first."""
        own = [
            self._other_state_problem(),
            *super().problems(),
            self.losses.problem(finished=self.phase == "finished"),
            self._stall_problem(),
            self._room_problem(),
            self.keeper.problem,
            self.snapshots.problem,
            self._problem,
        ]
        return [problem for problem in own if problem]

    def _room_problem(self) -> str:
        if self._held or self.phase != "waiting" or trio.current_time() - self._stepped_s < WAIT_TOLD_S:
            return ""
        return (
            f"this node waits for records of others: it has made as many as log_share_percent"
            f" ({self._one_byte.log_share_percent}) lets one member make, and nobody adds to them. Have others join:"
            " gossamer invite"
        )

    def _other_state_problem(self) -> str:
        if self.diverged is None:
            return ""
        return (
            f"{self.diverged} holds the same records and other weights; one of the two machines is broken. "
            "Type on both: gossamer log verify"
        )

    def _heartbeat(self) -> Heartbeat:
        return Heartbeat(
            addresses=list(self.runtime.transport.local.addresses)[: self.limits.addresses_per_peer_max],
            agent=self._agent,
            step=self.learner.step,
            steps_total=self.spec.train.steps,
            steps_per_s=self.steps_per_s,
            tokens=self.learner.tokens,
            loss=min(self.loss or 0.0, LOSS_TOLD_MAX),
            head=bytes(32),
            head_height=0,
            head_participants=0,
            leaving=self._leaving,
            records=self.logs.records,
            vector=self.logs.digest(),
            state=self.keeper.state_hash or b"",
        )

    def _heard(self, author: PeerId, beat: Heartbeat) -> None:
        if beat.vector:
            self.spread.heard_digest(author, beat.vector)
        ours = self.keeper.state_at(beat.vector)
        if beat.state and ours is not None and beat.state != ours:
            members = self.members.peers()
            self._contradicted = {peer: told for peer, told in self._contradicted.items() if peer in members}
            self._contradicted[author] = beat
            self.ledger.note(author, "other-state", "at the records that we hold")
            if self.diverged is not None:
                log.error("weights differ at the same records", peer=author, vector=beat.vector.hex())
        else:
            self._contradicted.pop(author, None)
        if (alive := self.swarm.alive()) != self._were_alive:
            self._were_alive, self._news_s = alive, trio.current_time()
        self._progress.made()

    def _learned_members(self) -> list[PeerId]:
        words = self.members.latest_heartbeats(trio.current_time())
        holding = [peer for peer, beat, _ in words if beat.records]
        return [*holding, self.local] if self.logs.records else holding

    def _news(self) -> None:
        self._news_s = trio.current_time()
        self._progress.made()

    # --- starting and stopping ------------------------------------------------------------------------------------

    async def _remember(self) -> None:
        for ref in (files_ref(self.spec), weights_ref(self.spec)):
            if ref is not None:
                self.store.pin(ref, "base")  # Newcomers ask for it.
        certified = await self.keeper.load(self.store)
        if certified is not None:
            await self.snapshots.resume(certified)
        self.author = RecordAuthor(
            run=self.run_id,
            signer=self.runtime.signer,
            logs=self.logs,
            archive=self.keeper.archive,
            rules=self._rules,
            rng=self.runtime.rng,
        )
        self.remembers = True

    def _begin(self, nursery: trio.Nursery) -> None:
        nursery.start_soon(self._take_part, nursery)

    async def _take_part(self, nursery: trio.Nursery) -> None:
        """Go first where the others are; who holds nothing waits longer for them than who has been there before."""
        joining = not self.logs.records
        until_s = trio.current_time() + (JOIN_S if joining else RETURN_S)
        if joining and len(self.book):
            self.phase = "joining"
            with trio.move_on_at(until_s):
                await self._find_snapshot()
        nursery.start_soon(self.spread.run)
        nursery.start_soon(self._follow)
        nursery.start_soon(self.snapshots.run)
        if len(self.book):
            with trio.move_on_at(until_s):
                await self._catch_up(joining)
            if not joining:
                await self._take_what_stands_for_the_rest()
        nursery.start_soon(self._learn)

    async def _find_snapshot(self) -> None:
        """Return once one was taken over, which spares all batches below it, or members are heard that know of none."""
        looks = 0
        while self.snapshots.certified is None and looks < JOIN_LOOKS:
            await trio.sleep(JOIN_LOOK_S)
            await self.snapshots.look()
            heard = self._is_first() or bool(self.members.peers())
            looks += heard and not self.snapshots.offered

    async def _catch_up(self, joining: bool) -> None:
        """Return once the weights hold all that one member held, or a newcomer turns out to be the first. Whoever has a
        log gives members the time to come back: they may hold more of it."""
        compared = self.spread.exchange.compared
        while not compared.is_set() and not (joining and self._is_first()):
            with trio.move_on_after(JOIN_LOOK_S):
                await compared.wait()
        await self.keeper.apply_changes()

    async def _take_what_stands_for_the_rest(self) -> None:
        """Members may have let go of batches that are lacking here: a snapshot stands for them, and whoever learned
        before it is taken over would learn on old weights."""
        with trio.move_on_after(RETURN_S):
            while self._one_byte.snapshot_records and self.spread.exchange.behind:
                self.phase = "joining"
                await trio.sleep(JOIN_LOOK_S)
        await self.keeper.apply_changes()

    def _is_first(self) -> bool:
        """Whether a neighbour has told of all members that it knows, and none may be up: it is a rendezvous then, and
        has no records to compare."""
        return self.anti_entropy.rounds > 0 and not self.swarm.heads()

    async def wait_settled(self) -> None:
        """Every moment is good: whatever is collected when this node stops is sealed and kept."""

    async def _make_durable(self) -> None:
        self._progress.made()  # Who waits for more room to learn is to notice that there is no need of it.
        with trio.move_on_after(STOP_TIMEOUT_S):
            await self._learned.wait()
            await self.keeper.apply_changes()
            await self.keeper.save()

    # --- learning -------------------------------------------------------------------------------------------------

    async def _learn(self) -> None:
        """Probe until all steps are taken; stop for as long as our share of the records is used up."""
        author, probes = self.author, self._one_byte.probes
        self._learned = trio.Event()
        await self._wait_for_release()
        while self.learner.step < self.spec.train.steps and not self._stopping.is_set():
            if author.disowned:
                await self._begin_anew("it was continued elsewhere")
            elif author.stranded:
                await self._begin_anew("it waits for records that a fork took away")
            if author.room < probes and author.open:
                await self._seal()
            if author.room < probes:
                self.phase = "waiting"
                await self._progress.wait()
                continue
            self.phase = "training"
            await self._take_step()
            aged_s = trio.current_time() - self._began_batch_s
            if author.room < probes or aged_s >= self._one_byte.batch_s_max:
                await self._seal()
        if author.open:
            await self._seal()
        if not self._stopping.is_set():
            self.phase = "finished"
        self._learned.set()
        self._progress.made()

    async def _begin_anew(self, why: str) -> None:
        """Our log goes on otherwise than we wrote it, or ends in a fork: another life of ours is, or was, at it too. Or
        nobody would count what we added to it."""
        log.warning("starting another log", why=why, log=self.author.log.hex())
        await self.keeper.take_back()
        self.author.begin_anew()

    async def _take_step(self) -> None:
        author = self.author
        began_s = trio.current_time()
        if not author.open:
            self._began_batch_s = began_s
        tokens = self.learner.tokens
        cost_s = self._one_byte.probes * self.runtime.costs.step_s
        clock = author.clock
        probed = await self.keeper.take_step(author.log, author.next, clock, cost_s=cost_s)
        author.add(probed.records, clock)
        elapsed_s = max(trio.current_time() - began_s, 1e-6)
        self._took(1, self.learner.tokens - tokens, probed.loss, elapsed_s)

    async def _seal(self) -> None:
        """Sign what was collected, make it durable, push it; then the weights hold what counts and nothing else."""
        while True:
            if self.author.disowned:
                await self._begin_anew("it was continued elsewhere")
                return
            try:
                packed = await self.author.seal()
                break
            except OSError as error:
                self._report_problem(f"records cannot be kept: {error.strerror}; {remedy_for(error)}")
                await trio.sleep(RETRY_S)
        self._problem = ""
        self.spread.publish(packed)
        await self.keeper.apply_changes()
        await self.keeper.take_stock()

    # --- following ------------------------------------------------------------------------------------------------

    async def _follow(self) -> None:
        """Apply what comes to count, whoever made it."""
        while True:
            await self.keeper.apply_changes()
            await self.keeper.take_stock()
            with trio.move_on_after(LOOK_S):
                await self._progress.wait()

    def _state_known(self) -> None:
        if self.phase == "finished":
            self._publish_heartbeat()
        self._progress.made()


def rules_of(spec: OneByteSpec) -> LogRules:
    """The rules of the logs of a run."""
    return LogRules(
        records_max=spec.batch_records,
        allowance=spec.log_allowance,
        share_percent=spec.log_share_percent,
        reach=spec.log_reach,
        opening_cost=spec.log_opening_cost,
    )

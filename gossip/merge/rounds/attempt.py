"""Runs a proposer's attempt at a round: the requests, timers and checks that its ``Proposal`` asks for."""

from collections.abc import Callable
from functools import partial

import trio

from gossamer.common.errors import CallRefused, GossamerError
from gossamer.common.limits import Limits
from gossamer.gossip.merge.context import MergeContext
from gossamer.gossip.merge.defense.auditor import Ask
from gossamer.gossip.merge.defense.guard import Guard
from gossamer.gossip.merge.host import (
    ResultRefused,
)
from gossamer.gossip.merge.messages import (
    Acknowledgement,
    MergeAccept,
    MergeCall,
    MergeOffer,
    MergeReply,
    WrongParent,
)
from gossamer.gossip.merge.paxos.assistants import AssistantRecord
from gossamer.gossip.merge.paxos.effects import (
    AssistantsFailed,
    AttemptFailed,
    AwaitStragglers,
    InspectResults,
    ProposerEffect,
    PublishEvidence,
    RecomputeSum,
    ReportPeer,
    RoundDecided,
    SendRequest,
    StartTimer,
)
from gossamer.gossip.merge.paxos.proposer import OWNER_MARGIN, Proposal
from gossamer.gossip.merge.rules.record import assistants_of, input_bytes
from gossamer.gossip.merge.transfer.sources import BlobSources
from gossamer.p2p.transport import PeerId

ASSISTED_PATIENCE = 2
"""Assistants get this multiple of the usual time to send their sums."""

EventSender = trio.MemorySendChannel[Callable[[], list[ProposerEffect]]]


class AttemptRunner:
    """``heads_changed`` receives the head of each member that turns out to be in another round."""

    def __init__(
        self,
        context: MergeContext,
        *,
        sources: BlobSources,
        guard: Guard,
        limits: Limits,
        ask: Ask,
        heads_changed: Callable[[PeerId, bytes, int, int], None],
    ) -> None:
        self._swarm = context.swarm
        self._timeouts = context.timeouts
        self._all_reduce = context.all_reduce
        self._sources = sources
        self._guard = guard
        self._limits = limits
        self._request = ask
        self._heads_changed = heads_changed
        self._non_voters = context.non_voters
        self._asked: dict[PeerId, SendRequest] = {}
        self.assistants = AssistantRecord()
        self.refusals: dict[PeerId, str] = {}
        """The codes with which members refused the latest attempt."""

    async def run(self, proposal: Proposal) -> RoundDecided | AttemptFailed:
        """Execute the effects of ``proposal`` and feed their outcomes back to it until it ends."""
        self.refusals.clear()
        self._asked.clear()
        events_in, events = trio.open_memory_channel[Callable[[], list[ProposerEffect]]](0)
        async with trio.open_nursery() as nursery:
            effects, stage_began_s = proposal.start(), trio.current_time()
            while True:
                for effect in effects:
                    match effect:
                        case SendRequest():
                            nursery.start_soon(self._ask, proposal, effect, events_in)
                        case StartTimer():
                            stage_began_s = trio.current_time()
                            nursery.start_soon(self._wait, proposal, effect, events_in)
                        case AwaitStragglers():
                            taken_s = trio.current_time() - stage_began_s
                            for peer in effect.peers:
                                nursery.start_soon(
                                    self._await_straggler, proposal, effect, peer, taken_s, events_in
                                )
                        case RecomputeSum():
                            nursery.start_soon(self._recompute, proposal, effect, events_in)
                        case InspectResults():
                            nursery.start_soon(self._inspect, proposal, effect, events_in)
                        case ReportPeer():
                            self._swarm.report(effect.peer, effect.code, effect.what)
                        case PublishEvidence():
                            self._guard.accuse(effect.evidence)
                        case AssistantsFailed(peers, has_lied):
                            now_s = trio.current_time()
                            self.assistants.failed(
                                peers, wasted_s=now_s - stage_began_s, has_lied=has_lied, now_s=now_s
                            )
                        case RoundDecided() | AttemptFailed():
                            nursery.cancel_scope.cancel()
                            return effect
                effects = (await events.receive())()

    async def _ask(self, proposal: Proposal, effect: SendRequest, events: EventSender) -> None:
        began_s, self._asked[effect.peer] = trio.current_time(), effect
        calling = isinstance(effect.request, MergeCall)
        timeout_s = self._timeouts.call_s_max() if calling else self._limits.merge_transfer_timeout_s
        try:
            reply = await self._request(effect.peer, effect.request, timeout_s)
        except GossamerError as error:
            self._note_failure(effect, error.code if isinstance(error, CallRefused) else "timeout")
            reply = None
        else:
            if calling:
                self._timeouts.observe_call(trio.current_time() - began_s)
            self._note_reply(proposal, effect, reply)
        await events.send(partial(proposal.on_reply, effect.peer, effect.stage, reply))

    def _note_reply(self, proposal: Proposal, effect: SendRequest, reply: MergeReply | None) -> None:
        if isinstance(reply, MergeOffer | Acknowledgement):
            self._non_voters.served(effect.peer, accepted=isinstance(reply, Acknowledgement))
        elif isinstance(reply, WrongParent):
            self._heads_changed(effect.peer, reply.head, reply.height, reply.participants)
            is_ahead = reply.participants > proposal.round.participants_total
            self._note_failure(effect, "decided" if is_ahead else "behind")

    def _note_failure(self, effect: SendRequest, code: str) -> None:
        """Only votes count, and a member that is not alive is timed by its silence."""
        if isinstance(effect.request, MergeCall | MergeAccept) and effect.peer in self._swarm.alive():
            self.refusals[effect.peer] = code
            to_accept = isinstance(effect.request, MergeAccept)
            self._non_voters.failed(effect.peer, code, trio.current_time(), to_accept=to_accept)

    async def _wait(self, proposal: Proposal, effect: StartTimer, events: EventSender) -> None:
        await trio.sleep(effect.seconds)
        for peer, asked in self._asked.items():
            if proposal.awaits(peer, effect.stage):
                self._note_failure(asked, "timeout")
        await events.send(partial(proposal.on_deadline, effect.stage))

    async def _await_straggler(
        self, proposal: Proposal, effect: AwaitStragglers, peer: PeerId, taken_s: float, events: EventSender
    ) -> None:
        """Give up on an owner that takes much longer than most. It has had time to give up on a late input itself."""
        await trio.sleep(self._timeouts.grace_s([peer], effect.model_bytes, taken_s) / OWNER_MARGIN)
        if proposal.awaits(peer, effect.stage):
            self._sources.note_straggler(peer)
            await events.send(partial(proposal.on_reply, peer, effect.stage, None))

    async def _recompute(self, proposal: Proposal, effect: RecomputeSum, events: EventSender) -> None:
        parent, timeout_s = proposal.round.parent, self._timeouts.transfer_s_max
        result = await self._all_reduce.recompute(parent, effect.partition, effect.contributors, timeout_s)
        await events.send(partial(proposal.on_recomputed, effect.partition, result))

    async def _inspect(self, proposal: Proposal, effect: InspectResults, events: EventSender) -> None:
        record, timeout_s = effect.record, self._timeouts.transfer_s_max
        if assistants_of(record):  # They may be most of the owners, so no majority shows that they are late.
            timeout_s = min(
                timeout_s, ASSISTED_PATIENCE * self._timeouts.usual_s(input_bytes(record.contributors))
            )
        faults = await self._all_reduce.inspect(record, timeout_s)
        codes = {
            partition: error.code if isinstance(error, ResultRefused) else None
            for partition, error in faults.items()
        } or await self._guard.check_assisted(record, proposal.round)
        await events.send(partial(proposal.on_inspected, effect.record, codes))

"""Notices a merge that is overdue, whatever the cause, and names the members that hold it up."""

import math

import trio

from gossamer.gossip.merge.context import MergeContext
from gossamer.gossip.merge.history.non_voters import refusal_text
from gossamer.gossip.merge.paxos.proposer_rotation import ProposerRotation
from gossamer.gossip.merge.paxos.waiting import NAMED_MAX
from gossamer.gossip.merge.rounds.adopter import Adopter
from gossamer.gossip.merge.rounds.outer_step import OuterStep
from gossamer.gossip.merge.rounds.turns import ProposerTurns
from gossamer.p2p.transport import PeerId

OVERDUE_S, OVERDUE_TURNS = 120.0, 2.0
"""A merge is overdue after this time, or after this many of a proposer's turns if merges are large."""
POLL_S, HUNG_S = 10.0, 30.0


class Watchdog:
    def __init__(
        self,
        context: MergeContext,
        rotation: ProposerRotation,
        turns: ProposerTurns,
        step: OuterStep,
        adopter: Adopter,
    ) -> None:
        self._swarm = context.swarm
        self._chain = context.chain
        self._timeouts = context.timeouts
        self._non_voters = context.non_voters
        self._rotation = rotation
        self._turns = turns
        self._step = step
        self._blobs = context.host.blobs
        self._adopter = adopter
        self._host = context.host
        self._probed_s = math.inf
        """Since when this node has been waiting for its own workers."""
        self._held_s = -math.inf
        """When this node last held its merges back on purpose, was downloading a state, or woke up."""
        self.were_away: set[PeerId] = set()
        """The voters that an outage, of theirs or of this node, may have kept out of a record of the current round."""

    @property
    def undisturbed_s(self) -> float:
        """The time for which only the swarm has determined how long this node's merges take."""
        return trio.current_time() - self._held_s

    async def run(self) -> None:
        """Requests may take as long as their transfers, so their timeouts would reveal a hung member only late."""
        self.were_away.update(self._chain.current_round.members)
        while True:
            polled_s = trio.current_time()
            await trio.sleep(POLL_S)
            has_slept = trio.current_time() > polled_s + POLL_S + HUNG_S
            is_held = self._rotation.is_wanted and not self._adopter.is_behind and self._turns.holds_back()
            if is_held or has_slept or self._adopter.is_downloading_state:
                self._held_s = trio.current_time()
            voters = self._chain.current_round.members
            self.were_away.update(voters if is_held or has_slept else filter(self._is_silent, voters))
            if not self._step.has_contributed and self._step.adopted == self._chain.head:
                self._rotation.forget_call(trio.current_time() - OVERDUE_S + 2 * POLL_S)
            if (
                self._rotation.began_s is not None
                and trio.current_time() > self._rotation.began_s + 2 * HUNG_S
            ):
                self._turns.restart_if_blocked()
                self._probed_s = trio.current_time()
                await self._host.wait_responsive()
                self._probed_s = math.inf

    def _is_silent(self, peer: PeerId) -> bool:
        return peer != self._swarm.local and self._swarm.unheard_s(peer) > HUNG_S

    @property
    def is_overdue(self) -> bool:
        if (
            self._rotation.began_s is None
            or self._adopter.is_downloading_state
            or (self._turns.is_problem_routine and not self._is_hung)
        ):
            return False
        waited_s = trio.current_time() - max(self._rotation.began_s, self._held_s)
        turns_s = OVERDUE_TURNS * self._timeouts.silence_s(self._rotation.model_bytes)
        return waited_s > OVERDUE_S and (waited_s > turns_s or self._has_evident_fault)

    @property
    def _has_evident_fault(self) -> bool:
        """True if this node's disk or workers have failed, so that more time for transfers would not help."""
        lapse = self._non_voters.lapses.get(self._swarm.local)
        busy_s_max = max(OVERDUE_S, self._timeouts.usual_s(self._rotation.model_bytes))
        return (
            lapse is not None and lapse.code == "disk"
        ) or trio.current_time() > self._probed_s + busy_s_max

    @property
    def is_stuck(self) -> bool:
        """True if a merge is overdue and the cause can only be on this machine."""
        if not self.is_overdue:
            return False
        local, voters = self._swarm.local, self._chain.current_round.members
        if local in self._non_voters.lapses or self._step.adopted != self._chain.head:
            return True
        return voters == {local} or self._is_hung

    @property
    def _is_hung(self) -> bool:
        return trio.current_time() > self._probed_s + HUNG_S

    def decided(self) -> None:
        self.were_away.clear()

    @property
    def problem(self) -> str:
        if not self.is_overdue:
            return ""
        height = self._chain.current_round.height
        if self._step.adopted != self._chain.head and not all(
            map(self._blobs.holds, self._adopter.downloading)
        ):
            return f"merge {height - 1} is overdue: this node has not received it yet. It continues by itself"
        if self._step.adopted != self._chain.head:
            return (
                f"merge {height - 1} is overdue: this node has not applied it, so the others go on without it. Test its"
                " device and disk: gossamer doctor"
            )
        codes = self._turns.refusals | {peer: each.code for peer, each in self._non_voters.lapses.items()}
        why = self._describe(codes) or self._turns.failure or "no attempt has ended yet"
        return f"merge {height} is overdue: {why}. List the members: gossamer peers"

    def _describe(self, codes: dict[PeerId, str]) -> str:
        return "; ".join(
            ("this node " if peer == self._swarm.local else f"member {peer[-8:]} ") + refusal_text(code)
            for peer, code in sorted(codes.items())[:NAMED_MAX]
        )

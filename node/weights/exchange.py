"""The background exchange: ask peers for a snapshot of one fragment, pull it, mix it with one's own of the same moment.

Owns the order of an exchange. Never stops training: weights are changed only by a short call in the ``train`` lane, and
the result is blended with the progress made meanwhile, ``live <- live + (mixed - own snapshot)``. Nothing of a failed
exchange is applied.

Relies on: ``node.weights.snapshots`` for values that may be mixed, ``training.outer.outliers`` for which of them are.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TypeVar

import structlog
import torch
import trio

from gossamer.gossip.membership.swarm import Swarm
from gossamer.node.status import MixReport
from gossamer.node.weights.live import LiveWeights
from gossamer.node.weights.partners import Partners
from gossamer.node.weights.rounds import Exchange
from gossamer.node.weights.snapshots import SnapshotPuller
from gossamer.p2p.transport import PeerId
from gossamer.training.outer.mixing import Measured, MixResult, mix_measured
from gossamer.training.outer.outliers import NO_OBJECTION, Distances, Judgement
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.schedules import Schedule

T = TypeVar("T")
log = structlog.get_logger()


BEGINNER_MIXES = 10
"""After so many mixes our own weights are a measure for everybody's, whatever they say of themselves."""


class Exchanger:
    """Carries out one exchange at a time for ``node.node``."""

    def __init__(
        self,
        swarm: Swarm,
        live: LiveWeights,
        *,
        spec: RunSpec,
        puller: SnapshotPuller,
        partners: Partners,
        is_elder: Callable[[PeerId], bool],
    ) -> None:
        self._swarm = swarm
        self._live = live
        self._trainer = live.trainer
        self._rule = spec.exchange.rule
        self._outliers = spec.outliers
        self._schedule = Schedule.of(spec)
        self._puller = puller
        self._rng = swarm.rng
        self._partners = partners
        self._is_elder = is_elder
        self._distances: dict[int, Distances] = {}
        """By fragment."""
        self._weights_epoch = 0
        self.mixes = 0
        self.mixes_failed = 0
        self.one_sided = 0
        """Pulls have one side."""
        self.last_mix: MixReport | None = None

    def void_mixes(self) -> None:
        """Have a mix under way come to nothing: the weights it began with were contributed to a merge, or re-based.

        To be called in the ``train`` lane.
        """
        self._weights_epoch += 1

    async def exchange(self, due: Exchange) -> None:
        """Pull the fragment from some random members and mix; failures are counted, logged, never raised.

        How many, and with what chance anything happens at all, is the schedule's.
        """
        rule, epoch = self._rule, self._weights_epoch
        phase = self._schedule.at(due.step / self._trainer.spec.train.steps)
        if self._rng.random() >= phase.probability:
            return
        chosen = self._partners.choose(phase.peers)
        if not chosen:
            return
        spans = self._trainer.layout.fragment_spans(due.fragment)
        own = await self._live.beside(lambda: Measured.of(self._trainer.read(due.fragment), spans))
        pulled = await self._pull(chosen, due.fragment, own)
        if not pulled:
            self.mixes_failed += 1
            return
        beginner = any(self._is_beginner(peer) for peer, _ in pulled)

        def mixed() -> tuple[Judgement, MixResult | None]:
            judgement = (
                NO_OBJECTION
                if beginner
                else self._judge(due.fragment, own.values, [theirs.values for _, theirs in pulled])
            )
            near = [theirs for number, (_, theirs) in enumerate(pulled) if number not in judgement.left_out]
            return judgement, mix_measured(rule, own, *near) if near else None

        judgement, result = await self._live.beside(mixed, cost_s=self._live.costs.mix_s)
        for number, refused in judgement.opposed.items():
            self._swarm.report(pulled[number][0], refused.code, refused.text)
        if result is None:
            self.mixes_failed += 1
            return
        applied = await self._live.between_steps(
            lambda: self._apply(epoch, due.fragment, result.values - own.values)
        )
        if not applied:
            return
        self.mixes += 1
        self.last_mix = MixReport(
            rule=rule,
            fragment=due.fragment,
            peers=[peer for number, (peer, _) in enumerate(pulled) if number not in judgement.left_out],
            step=due.step,
            variance_ratio_before=result.variance_ratio_before,
            variance_ratio_after=result.variance_ratio_after,
        )
        log.debug(
            "mixed",
            step=due.step,
            fragment=due.fragment,
            peers=self.last_mix.peers,
            steps_late=self._trainer.step - due.step,
            variance_ratio=round(result.variance_ratio_before, 4),
        )

    def _is_beginner(self, peer: PeerId) -> bool:
        """Whether our weights are no measure for those of ``peer``."""
        return self._is_elder(peer) and self.mixes < BEGINNER_MIXES

    def _judge(self, fragment: int, own: torch.Tensor, values: Sequence[torch.Tensor]) -> Judgement:
        if self._outliers == "keep":
            return NO_OBJECTION
        return self._distances.setdefault(fragment, Distances()).judge(own, values)

    def _apply(self, epoch: int, fragment: int, delta: torch.Tensor) -> bool:
        # Runs in the train lane, where merges re-base the weights too: the epoch cannot change underneath.
        if epoch != self._weights_epoch:
            return False
        self._trainer.add(fragment, delta)
        return True

    async def _pull(
        self, partners: list[PeerId], fragment: int, own: Measured
    ) -> list[tuple[PeerId, Measured]]:
        """The fragment from each of ``partners`` that serves it and passes the checks; by ascending peer."""
        pulled: list[tuple[PeerId, Measured]] = []
        async with trio.open_nursery() as nursery:
            for peer in partners:
                nursery.start_soon(self._pull_one, peer, fragment, own, pulled)
        return sorted(pulled, key=lambda item: item[0])

    async def _pull_one(
        self, peer: PeerId, fragment: int, own: Measured, pulled: list[tuple[PeerId, Measured]]
    ) -> None:
        began_s = trio.current_time()
        theirs = await self._puller.pull(peer, fragment, own, beginner=self._is_beginner(peer))
        self._partners.pulled(peer, trio.current_time() - began_s)
        if theirs is not None:
            pulled.append((peer, theirs))

"""The background exchange: pull one fragment from a few peers and mix it with a simultaneous local snapshot.

Training never pauses. The weights change in one short call on the training worker, which preserves the
progress made in the meantime: ``live <- live + (mixed - own snapshot)``. A failed exchange changes nothing.
"""

from collections.abc import Callable, Sequence

import structlog
import torch
import trio

from gossamer.gossip.membership.swarm import Swarm
from gossamer.node.status import MixReport
from gossamer.node.trainer.handle import TrainerHandle
from gossamer.node.weights.exchanges.partners import Partners
from gossamer.node.weights.exchanges.snapshots import SnapshotPuller
from gossamer.node.weights.pacing.schedule import Exchange
from gossamer.p2p.transport import PeerId
from gossamer.training.outer.mixing import MeasuredValues, MixResult, mix_measured
from gossamer.training.outer.outliers import NO_OUTLIERS, DistanceCheck, PullOutliers
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.schedules import Schedule

log = structlog.get_logger()


WARM_UP_MIXES = 10
"""After this many mixes, a node checks all peers' weights against its own, however far ahead they claim to be."""


class Exchanger:
    def __init__(
        self,
        swarm: Swarm,
        trainer: TrainerHandle,
        *,
        spec: RunSpec,
        puller: SnapshotPuller,
        partners: Partners,
        is_far_ahead: Callable[[PeerId], bool],
    ) -> None:
        self._swarm = swarm
        self._trainer = trainer
        self._rule = spec.exchange.rule
        self._outliers = spec.outliers
        self._puller = puller
        self._rng = swarm.rng
        self._partners = partners
        self._is_far_ahead = is_far_ahead
        self._distances: dict[int, DistanceCheck] = {}
        """By fragment."""
        self._weights_epoch = 0
        self.mixes = 0
        self.mixes_failed = 0
        self.one_sided = 0
        """Always 0. Only pair exchanges can end one-sided."""
        self.last_mix: MixReport | None = None

    def cancel_mixes(self) -> None:
        """Invalidate any mix in progress, because a merge took or rebased its weights. Training worker only."""
        self._weights_epoch += 1

    async def exchange(self, due: Exchange) -> None:
        """Pull and mix the fragment, with the scheduled probability. Failures are counted and logged, never raised."""
        rule, epoch = self._rule, self._weights_epoch
        phase = Schedule.of(self._trainer.spec).at(due.step / self._trainer.spec.train.steps)
        if self._rng.random() >= phase.probability:
            return
        chosen = self._partners.choose(phase.peers)
        if not chosen:
            return
        spans = self._trainer.layout.fragment_spans(due.fragment)
        own = await self._trainer.in_background(
            lambda: MeasuredValues.of(self._trainer.read(due.fragment), spans)
        )
        pulled = await self._pull(chosen, due.fragment, own)
        if not pulled:
            self.mixes_failed += 1
            return
        warming_up = any(self._is_warming_up(peer) for peer, _ in pulled)

        def mixed() -> tuple[PullOutliers, MixResult | None]:
            judgement = (
                NO_OUTLIERS
                if warming_up
                else self._judge(due.fragment, own.values, [theirs.values for _, theirs in pulled])
            )
            inliers = [theirs for index, (_, theirs) in enumerate(pulled) if index not in judgement.excluded]
            return judgement, mix_measured(rule, own, *inliers) if inliers else None

        judgement, result = await self._trainer.in_background(mixed, cost_s=self._trainer.costs.mix_s)
        for index, refused in judgement.opposed.items():
            self._swarm.report(pulled[index][0], refused.code, refused.text)
        if result is None:
            self.mixes_failed += 1
            return
        applied = await self._trainer.between_steps(
            lambda: self._apply(epoch, due.fragment, result.values - own.values)
        )
        if not applied:
            return
        self.mixes += 1
        self.last_mix = MixReport(
            rule=rule,
            fragment=due.fragment,
            peers=[peer for index, (peer, _) in enumerate(pulled) if index not in judgement.excluded],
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

    def _is_warming_up(self, peer: PeerId) -> bool:
        return self._is_far_ahead(peer) and self.mixes < WARM_UP_MIXES

    def _judge(self, fragment: int, own: torch.Tensor, values: Sequence[torch.Tensor]) -> PullOutliers:
        if self._outliers == "keep":
            return NO_OUTLIERS
        return self._distances.setdefault(fragment, DistanceCheck()).judge(own, values)

    def _apply(self, epoch: int, fragment: int, delta: torch.Tensor) -> bool:
        # Merges also rebase on the training worker, so the epoch cannot change during this call.
        if epoch != self._weights_epoch:
            return False
        self._trainer.add(fragment, delta)
        return True

    async def _pull(
        self, partners: list[PeerId], fragment: int, own: MeasuredValues
    ) -> list[tuple[PeerId, MeasuredValues]]:
        """Return the fragment of each partner that serves a valid one, sorted by peer."""
        pulled: list[tuple[PeerId, MeasuredValues]] = []
        async with trio.open_nursery() as nursery:
            for peer in partners:
                nursery.start_soon(self._pull_one, peer, fragment, own, pulled)
        return sorted(pulled, key=lambda item: item[0])

    async def _pull_one(
        self, peer: PeerId, fragment: int, own: MeasuredValues, pulled: list[tuple[PeerId, MeasuredValues]]
    ) -> None:
        began_s = trio.current_time()
        theirs = await self._puller.pull(peer, fragment, own, warming_up=self._is_warming_up(peer))
        self._partners.pulled(peer, trio.current_time() - began_s)
        if theirs is not None:
            pulled.append((peer, theirs))

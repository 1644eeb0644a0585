"""Plugs exchanges and merge previews into weights mode. Previews need snapshots, so every run serves them."""

import statistics
from collections.abc import Callable
from functools import partial
from typing import cast

import structlog
import torch
import trio
from msgspec.structs import replace

from gossamer.common.errors import GossamerError
from gossamer.gossip.membership.states import is_paused
from gossamer.node.status import MergePreview, NodeStatus
from gossamer.node.weights.exchanges.exchange import Exchanger
from gossamer.node.weights.exchanges.pairs import PairExchanger
from gossamer.node.weights.exchanges.partners import Partners
from gossamer.node.weights.exchanges.snapshots import SnapshotPuller, SnapshotServer
from gossamer.node.weights.mode import WeightsMode, WeightsNode
from gossamer.node.weights.pacing.schedule import Exchange
from gossamer.p2p.transport import PeerId
from gossamer.training.codecs.registry import WEIGHT_CODECS
from gossamer.training.outer.averaging import weighted_average
from gossamer.training.outer.mixing import WARMING_UP_TOKENS_SHARE, MeasuredValues
from gossamer.training.spec.run_spec import needs_program
from gossamer.training.spec.schedules import Schedule
from gossamer.training.spec.sections import PairsSpec

CONCURRENT_PULLS_MAX = 4

log = structlog.get_logger()


class PeerExchanges:
    """Implements ``Exchanges``. ``eligible`` restricts the members that this node may mix with."""

    def __init__(self, mode: WeightsMode, eligible: Callable[[PeerId], bool]) -> None:
        node, trainer, spec, swarm = mode.node, mode.trainer, mode.node.spec, mode.node.contact.swarm
        self._mode = mode
        self._contact = node.contact
        self._eligible = eligible
        self.problem = ""
        self.due, self._due = trio.open_memory_channel[Exchange](1)
        wire, limiter = spec.exchange.wire, node.download_limiter
        peers_max = Schedule.of(spec).peers_max
        self.snapshots = SnapshotServer(swarm, trainer, store=node.store, peers_max=peers_max, wire=wire)
        self._puller = SnapshotPuller(
            swarm, trainer, fetcher=node.fetcher, codec=WEIGHT_CODECS[wire], limiter=limiter
        )
        partners = Partners(
            spec.exchange.partners,
            rng=swarm.rng,
            members=swarm.members.peers,
            may_mix_with=self._may_mix_with,
        )
        build = (
            partial(PairExchanger, store=node.store, fetcher=node.fetcher, limiter=limiter)
            if isinstance(spec.outer, PairsSpec)
            else partial(Exchanger, puller=self._puller)
        )
        self.exchanger = build(swarm, trainer, spec=spec, partners=partners, is_far_ahead=mode.is_far_ahead)

    def start(self, nursery: trio.Nursery) -> None:
        if not self._mode.node.spec.is_custom:  # Reading its weights pauses a program.
            self.snapshots.serve()
        if isinstance(self.exchanger, PairExchanger):
            self.exchanger.serve(nursery)
        nursery.start_soon(self._exchange)

    def cancel_mixes(self) -> None:
        self.exchanger.cancel_mixes()

    async def preview_merge(self, bytes_max: int) -> MergePreview:
        """Download every live member's model, and evaluate each and their average on ``bytes_max`` of held-out text.

        This shows that members have drifted too far apart long before a merge would ruin the model (mergeability,
        arXiv 2507.06542). Raises GossamerError if no peer's model is available.
        """
        if (evaluator := self._mode.evaluator) is None:
            raise needs_program(self._mode.node.spec, "cannot be evaluated by the node")
        swarm, trainer, layout = self._contact.swarm, evaluator.trainer, evaluator.trainer.layout

        trainer.link()  # Fail before the downloads if there is no model to evaluate them with.

        def measure() -> tuple[torch.Tensor, list[MeasuredValues]]:
            own = trainer.read()
            return own, [
                MeasuredValues.of(layout.cut(own, fragment), layout.fragment_spans(fragment))
                for fragment in range(layout.fragments)
            ]

        own, fragments = await trainer.in_background(measure)
        models = {swarm.local: own}
        limiter = trio.CapacityLimiter(CONCURRENT_PULLS_MAX)

        async def pull(peer: PeerId) -> None:
            parts: list[torch.Tensor] = []
            async with limiter:
                for number, fragment in enumerate(fragments):
                    part = await self._puller.pull(peer, number, fragment, warming_up=False)
                    if part is None:
                        return
                    parts.append(part.values)
            models[peer] = layout.join(parts)

        async with trio.open_nursery() as nursery:
            for peer in swarm.alive():
                if peer != swarm.local:
                    nursery.start_soon(pull, peer)
        if len(models) == 1:
            raise GossamerError(
                "no other member's weights are available",
                why="a merge preview needs at least two models",
                fix="list the members: gossamer peers",
            )

        ordered = [models[peer] for peer in sorted(models)]
        merged = await evaluator.loss(
            weighted_average([(values, 1) for values in ordered]), bytes_max=bytes_max
        )
        losses = {peer: await evaluator.loss(models[peer], bytes_max=bytes_max) for peer in sorted(models)}
        return MergePreview(
            losses={str(peer): loss for peer, loss in losses.items()},
            merged=merged,
            local=statistics.fmean(losses.values()),
        )

    def annotate(self, status: NodeStatus) -> NodeStatus:
        return replace(
            status,
            mixes=self.exchanger.mixes,
            mixes_failed=self.exchanger.mixes_failed,
            mixes_one_sided=self.exchanger.one_sided,
            last_mix=self.exchanger.last_mix,
        )

    async def _exchange(self) -> None:
        async for due in self._due:
            try:
                await self.exchanger.exchange(due)
                self.problem = ""
            except (GossamerError, OSError) as error:
                self.problem = f"exchange skipped: {error}"
                log.warning("problem", text=self.problem)
            finally:
                self._mode.schedule.exchange_ended()

    def _may_mix_with(self, peer: PeerId) -> bool:
        """Return whether ``peer`` is alive, not blocked, and not so far behind that mixing would undo progress."""
        member = self._contact.members.get(peer, trio.current_time())
        if member is None or member.state != "alive":
            return False
        if is_paused(member.heartbeat) or self._mode.node.pause.is_active:
            return False
        warmed_up = member.heartbeat.tokens >= WARMING_UP_TOKENS_SHARE * self._mode.trainer.tokens
        reputation = self._contact.reputation
        is_blocked = reputation.is_blocked(peer) or peer in reputation.block_list
        return warmed_up and self._eligible(peer) and not is_blocked


def exchanges_of(node: WeightsNode) -> PeerExchanges:
    """Return the plug-in of a node that ``node.factory`` has built."""
    return cast(PeerExchanges, node.mode.exchanges)

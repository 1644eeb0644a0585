"""The liveness phase that ends a seed: faults stop, and a core of machines has to converge and perhaps to finish."""

from collections.abc import Collection

import trio

from gossamer.gossip.stewards.messages import EndRun
from gossamer.netsim.plan import draw
from gossamer.netsim.run.faults import RecordEvent
from gossamer.netsim.scenario import Scenario
from gossamer.netsim.world.world import World
from gossamer.node.status import Phase
from gossamer.node.weights.mode import WeightsNode

POLL_S = 1.0
RESUMED_S = 10.0
"""By then, the nodes that the phase has started have loaded their checkpoints."""


class LivenessPhase:
    def __init__(
        self,
        world: World,
        scenario: Scenario,
        seed: int,
        record_event: RecordEvent,
        *,
        gone: Collection[int],
        was_all_off: bool,
    ) -> None:
        self._world = world
        self._spec = scenario.liveness
        self._seed = seed
        self._record_event = record_event
        self._gone = gone
        self._must_resume = was_all_off or bool(gone)
        members = [machine for machine in world.machines if machine.honest and machine.number not in gone]
        self.core = draw.core(scenario, seed, [machine.number for machine in members])
        self._healthy = [each for each in members if each.number in self.core or self._spec.ailing_after_s]

    async def run(self, nursery: trio.Nursery) -> None:
        """Run until the swarm has settled, if the scenario ends then, and otherwise until cancelled."""
        self._begin()
        if self._spec.reunion_s_max:
            with trio.move_on_after(self._spec.reunion_s_max):
                await self._wait_for_reunion()
        if self._spec.finish_after_s:
            nursery.start_soon(self._finish)
        if self._spec.ailing_after_s:
            nursery.start_soon(self._ail)
        if not self._spec.settled_s:
            await trio.sleep_forever()
        await self._wait_until_settled()

    def _begin(self) -> None:
        """Heal the network, start the core machines and kill all others, unless they are to ail."""
        world = self._world
        world.core = self.core
        self._record_event("phase", self.core, "liveness: faults are over, this core stays", None)
        world.network.heal()
        for machine in world.machines:
            if machine not in self._healthy:
                world.kill(machine.number)
            elif not machine.wanted:
                world.switch_on(machine.number, bootstrap=None if machine.starts_s else self.core[:3])
        world.fault_free_since_s = trio.current_time()

    def _nodes(self) -> list[WeightsNode]:
        return [machine.weights_node for machine in self._healthy if machine.weights_node]

    def _share_a_head(self) -> bool:
        heads = [node.mode.merger.head for node in self._nodes()]
        return len(heads) == len(self._healthy) and len(set(heads)) == 1

    def _have_finished(self) -> bool:
        return self._share_a_head() and all(node.phase == Phase.FINISHED for node in self._nodes())

    async def _wait_for_reunion(self) -> None:
        """Wait until all members share a head, and none has unmerged steps from before the phase.

        After an outage or without the founder, they must also have trained again.
        """
        await trio.sleep(RESUMED_S)
        trained = {node.contact.local: node.mode.trainer.tokens for node in self._nodes()}

        def has_merged(node: WeightsNode) -> bool:
            tokens = node.mode.trainer.tokens
            return node.mode.merge_host.progress.settled >= trained.setdefault(node.contact.local, tokens)

        def has_resumed() -> bool:
            return any(
                node.steps_per_s and node.mode.trainer.tokens > trained[node.contact.local]
                for node in self._nodes()
            )

        while not self._have_finished():
            is_reunited = self._share_a_head() and all(map(has_merged, self._nodes()))
            if is_reunited and (not self._must_resume or has_resumed()):
                return
            await trio.sleep(POLL_S)

    async def _wait_until_settled(self) -> None:
        unfinished_s = trio.current_time()
        while trio.current_time() < unfinished_s + self._spec.settled_s:
            await trio.sleep(POLL_S)
            if not self._have_finished():
                unfinished_s = trio.current_time()

    async def _ail(self) -> None:
        """Give the machines outside the core faults that never end."""
        await trio.sleep(self._spec.ailing_after_s)
        self._world.fault_free_since_s = None
        self._healthy = [self._world.machines[number] for number in self.core]
        for machine in (each for each in self._world.up() if each.number not in self.core):
            kind = draw.generator(self._seed, "ailment", machine.number).choice(("disk-full", "suspend"))
            self._record_event(kind, [machine.number], "for good", None)
            if kind == "suspend":
                machine.compute.suspend()
            else:
                machine.disk.capacity_bytes = 0

    async def _finish(self) -> None:
        await trio.sleep(self._spec.finish_after_s)
        self._record_event("phase", self.core, "the members ask to finish", None)
        for number in self.core:
            node = self._world.machines[number].weights_node
            if node and node.spec.stewards and self._gone:
                self._end_for_steward(node)
            may_ask = node and (node.contact.stewardship.is_steward or not node.spec.stewards)
            if node and may_ask and not node.mode.has_final_merge():
                node.mode.request_finish(cancel=False)

    def _end_for_steward(self, node: WeightsNode) -> None:
        """Sign the end with the absent founder's key, so that the seed need not train to the planned one."""
        stewardship, founder = node.contact.stewardship, self._world.machines[0].identity
        decided = stewardship.known.deciding(EndRun(in_ms=0), founder, node.runtime.wall_time_s())
        stewardship.learn(decided.entries)

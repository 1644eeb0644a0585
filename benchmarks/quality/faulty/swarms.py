"""Runs one case: production nodes in the simulator, on home links."""

import msgspec
import trio

from benchmarks.quality.faulty.cases import Case
from benchmarks.quality.faulty.models import Model, trainer_for
from benchmarks.quality.trials import LATENCY_S, LINK_BITS_PER_S
from gossamer.gossip.merge.messages import MergeRecord
from gossamer.netsim.run.trained_swarm import LinkSpec, train_swarm
from gossamer.netsim.world.queries import height_of
from gossamer.netsim.world.world import World
from gossamer.node.weights.mode import WeightsNode
from gossamer.training.spec.run_spec import RunSpec

STEP_S = 0.2
POLL_S = 0.1


class Outcome(msgspec.Struct, frozen=True, kw_only=True):
    loss: float
    merges: int
    time_s: float
    bytes_per_merge: float
    """What an honest member has sent, on average."""
    merge_s: float
    """The mean duration of a merge on the first member."""
    honest_rejected: float
    """This and ``faulty_rejected`` are the shares of these members' contributions that were left out."""
    faulty_rejected: float
    honest_banned: int
    """The honest members that an honest member has ever banned or blocked."""
    faulty_banned: int
    faulty_voters_max: int
    """The most faulty members that were ever on the roster."""


class Observer:
    """Implements ``netsim.run.trained_swarm.Script``."""

    def __init__(self, case: Case) -> None:
        self._case = case
        self.faulty: set[str] = set()
        self.banned: set[str] = set()
        self.durations_s: dict[int, float] = {}
        self.faulty_voters_max = 0
        self.last: MergeRecord | None = None

    def prepare(self, world: World) -> None:
        world.measures = ["curve"]  # The default, on which the vote against harmful merges depends.
        self._world = world
        if not self._case.join_at_merge:
            self._corrupt()

    def _corrupt(self) -> None:
        corrupt = self._case.attack(self.faulty) if self._case.attack else lambda node: None
        for machine in self._world.machines[self._case.honest :]:
            self.faulty.add(machine.peer)
            machine.corrupt = corrupt

    async def run(self, world: World) -> None:
        nodes = [
            machine.weights_node for machine in world.machines if machine.honest and machine.weights_node
        ]
        while True:
            await trio.sleep(POLL_S)
            self._observe(nodes)
            if (
                self._case.join_at_merge
                and not self.faulty
                and height_of(nodes[0]) >= self._case.join_at_merge
            ):
                self._start_crowd(world)

    def _start_crowd(self, world: World) -> None:
        for _ in range(self._case.faulty):
            machine = world.add_machine(costs=world.machines[0].costs)
            world.network.set_bandwidth(
                machine.peer, up_bytes_per_s=LINK_BITS_PER_S / 8, down_bytes_per_s=LINK_BITS_PER_S / 8
            )
        self._corrupt()
        for machine in world.machines[self._case.honest :]:
            world.switch_on(machine.number, bootstrap=range(self._case.honest))

    def _observe(self, nodes: list[WeightsNode]) -> None:
        for node in nodes:
            reputation = node.contact.reputation
            self.banned.update(
                reputation.block_list, filter(reputation.is_banned, node.contact.members.peers())
            )
        mode = nodes[0].mode
        if (report := mode.merges.last) is not None:
            self.durations_s[report.height] = report.duration_s
        if (head := mode.merger.head_record) is not None:
            self.last = head.record
            voters = sum(entry.peer in self.faulty for entry in head.record.roster)
            self.faulty_voters_max = max(self.faulty_voters_max, voters)

    def rejected_share(self, *, faulty: bool) -> float:
        standings = self.last.review.standings if self.last and self.last.review else []
        counted = [each for each in standings if (each.peer in self.faulty) == faulty]
        return sum(each.rejected for each in counted) / max(
            1, sum(each.accepted + each.rejected for each in counted)
        )


def train(model: Model, case: Case, spec: RunSpec) -> Outcome:
    trainers = [trainer_for(model, case, spec, number) for number in range(case.honest + case.faulty)]
    speeds = [*(case.speeds or [1.0] * case.honest), *[1.0] * (0 if case.join_at_merge else case.faulty)]
    # A run lasts as long as the median member needs, so its steps take the usual time.
    median = sorted(speeds)[len(speeds) // 2]
    observer = Observer(case)
    result = train_swarm(
        spec,
        trainers,
        LinkSpec(LINK_BITS_PER_S / 8, LATENCY_S),
        seed=spec.seed,
        step_s=[STEP_S * median / speed for speed in speeds],
        script=observer,
    )
    return Outcome(
        loss=min(result.loss, 1e9),
        merges=result.merges,
        time_s=result.time_s,
        bytes_per_merge=result.bytes_per_node / max(1, result.merges),
        merge_s=sum(observer.durations_s.values()) / max(1, len(observer.durations_s)),
        honest_rejected=observer.rejected_share(faulty=False),
        faulty_rejected=observer.rejected_share(faulty=True),
        honest_banned=len(observer.banned - observer.faulty),
        faulty_banned=len(observer.banned & observer.faulty),
        faulty_voters_max=observer.faulty_voters_max,
    )

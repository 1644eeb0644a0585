"""Each fault has its documented effect and duration, and is undone when it ends, overlaps or is cancelled."""

import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

import pytest
import trio

from gossamer.netsim.plan import draw
from gossamer.netsim.plan.registry import parse_scenario
from gossamer.netsim.run.faults import FaultInjector
from gossamer.netsim.scenario import Scenario
from gossamer.netsim.world.attackers import ATTACKERS
from gossamer.netsim.world.circuits import Route
from gossamer.netsim.world.world import SimMachine, World
from tests.netsim.checked_world import merging_every, simulate
from tests.netsim.waiting import FINE_POLL_S, idle, until

SEED = 1
MACHINES = 4
ALL = tuple(range(MACHINES))
FIRST_S = 2.0
"""The time of the first fault, when all machines are up and connected."""


def scenario(*faults: str, more: str = "") -> Scenario:
    """Return a four-machine scenario. Each of ``faults`` is the body of a ``[[fault]]`` table."""
    tables = "".join(f"[[fault]]\n{fault}\n" for fault in faults)
    return parse_scenario(f"""
name = "faults"
nodes = {MACHINES}
duration_s = 1000
[run]
name = "faults"
[machines]
disk_bytes = {1 << 30}
{more}
{tables}
""")


@dataclass
class Scene:
    """A world in which a scenario's faults are being injected."""

    world: World
    events: list[tuple[float, str, tuple[int, ...], str, float | None]] = field(default_factory=list)
    """(time, kind, machines, detail, end time) for each event."""
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    """Cancels the fault injection."""
    closed: trio.Event = field(default_factory=trio.Event)

    def record_event(self, what: str, machines: object, detail: str, until_s: float | None) -> None:
        self.events.append((trio.current_time(), what, tuple(machines), detail, until_s))  # type: ignore[arg-type]

    def targets_of(self, what: str) -> list[tuple[int, ...]]:
        return [machines for _, kind, machines, _, _ in self.events if kind == what]

    def up(self) -> list[int]:
        return [machine.number for machine in self.world.up()]

    def machine(self, number: int) -> SimMachine:
        return self.world.machines[number]

    def reaches(self, source: int, target: int) -> bool:
        machines = self.world.machines
        return not self.world.network.cuts.blocks(machines[source].peer, machines[target].peer)

    def open_paths(self) -> set[tuple[int, int]]:
        """Return the (source, target) pairs that no network partition blocks."""
        return {(a, b) for a in ALL for b in ALL if a != b and self.reaches(a, b)}

    def hardware(self) -> list[tuple[object, ...]]:
        """Return each machine's hardware state, including pending disk hooks."""
        states: list[tuple[object, ...]] = []
        for machine in self.world.machines:
            disk, lines = machine.disk, self.world.network._access_links_of(machine.peer)
            hooks = disk.on_operation, disk.on_effect
            rates = lines.up.bytes_per_s, lines.down.bytes_per_s
            states.append((machine.compute.slowness, disk.operation_s, disk.capacity_bytes, *hooks, *rates))
        return states


def play(spec: Scenario, script: Callable[[Scene], Awaitable[None]], *, step_s: float = 1.0) -> None:
    """Inject the faults of ``spec`` while ``script`` runs."""

    async def main(world: World) -> None:
        scene = Scene(world)
        faults = FaultInjector(
            world,
            spec,
            draw.plan(spec, SEED),
            seed=SEED,
            record_event=scene.record_event,
            add_machine=world.add_machine,
            neighbours=lambda number: (),
        )

        async def strike() -> None:
            with scene.scope:
                await faults.run()
            scene.closed.set()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(strike)
            await script(scene)
            nursery.cancel_scope.cancel()

    simulate(
        main,
        machines=MACHINES,
        seed=SEED,
        spec=merging_every(60, step_s=step_s),
        checked=False,
        step_s=step_s,
    )


ALL_PATHS = {(a, b) for a in ALL for b in ALL if a != b}


# --- arrivals and departures ------------------------------------------------------------------------------------


def test_machines_arrive_on_schedule() -> None:
    more = "[arrivals]\nover_s = 4\nlater = 2\nlater_at_s = 10\nlater_over_s = 4\n"

    async def script(scene: Scene) -> None:
        await trio.sleep(20)
        starts = {machines[0]: at_s for at_s, what, machines, _, _ in scene.events if what == "start"}
        assert starts == {0: 0, 1: 4, 2: 10, 3: 12}
        assert [machine.starts_s for machine in scene.world.machines] == [[0], [4], [10], [12]]
        assert [machine.bootstrap for machine in scene.world.machines] == [(), (0,), (0,), (0,)]

    play(scenario(more=more), script)


def test_newcomer_bootstraps_from_others_if_the_founder_is_down() -> None:
    more = "[arrivals]\nlater = 1\nlater_at_s = 10\n"

    async def script(scene: Scene) -> None:
        await trio.sleep(20)
        assert sorted(scene.machine(3).bootstrap) == [1, 2]
        assert len(scene.machine(3).node.contact.members.alive(trio.current_time())) == 2  # type: ignore[union-attr]

    play(scenario('kind = "kill"\nat_s = 5\nmachines = ["founder"]', more=more), script)


@pytest.mark.parametrize("kind", ["kill", "power-cut", "leave"])
def test_machine_stops_and_restarts(kind: str) -> None:
    async def script(scene: Scene) -> None:
        await trio.sleep(FIRST_S - 0.1)
        node, cuts = scene.machine(2).node, scene.machine(2).disk._power_cuts
        assert node is not None
        await trio.sleep(1.5)
        assert scene.up() == [0, 1, 3]
        assert node._stopping.is_set() == (kind == "leave")
        assert scene.machine(2).disk._power_cuts == cuts + (kind == "power-cut")
        others = [host for host in scene.world.network.hosts.values() if node.contact.local in host.peers()]
        assert bool(others) == (kind == "power-cut"), "only a power cut goes unnoticed at first"
        await trio.sleep(5)
        assert scene.up() == list(ALL)
        assert scene.machine(2).node is not node

    play(scenario(f'kind = "{kind}"\nat_s = {FIRST_S}\nfor_s = 4\nmachines = [2]'), script)


@pytest.mark.parametrize("kind", ["kill", "power-cut", "leave", "crash"])
def test_zero_duration_is_permanent(kind: str) -> None:
    async def script(scene: Scene) -> None:
        await idle(60)
        assert scene.up() == [0, 1, 3]

    play(scenario(f'kind = "{kind}"\nat_s = {FIRST_S}\nmachines = [2]'), script)


def test_newcomers_join_one_after_the_other() -> None:
    async def script(scene: Scene) -> None:
        await trio.sleep(30)
        assert [machine.starts_s for machine in scene.world.machines[4:]] == [[2], [12], [22]]
        assert scene.targets_of("join") == [(4, 5, 6)]

    play(scenario(f'kind = "join"\nat_s = {FIRST_S}\nfor_s = 20\ncount = 3'), script)


def test_churn_has_the_configured_rate() -> None:
    churn = "[churn]\nper_hour = {rate}\nkilled = {killed}\nreplaced = {replaced}\naway_s = [1, 2]\n"

    async def script(scene: Scene) -> None:
        for machine in scene.world.machines:
            machine.trains = False  # Every departure would cost a merge.
        await trio.sleep(100)
        gone = [(what, detail) for _, what, _, detail, _ in scene.events if detail.startswith("churn")]
        kinds.update(what for what, _ in gone)
        details.update(detail for _, detail in gone)
        counts.append(len(gone))
        newcomers.append(len(scene.world.machines) - MACHINES)
        assert sum(machine.retired for machine in scene.world.machines) == newcomers[-1]
        with trio.fail_after(10):  # At any one moment several may be away.
            while len(scene.up()) < MACHINES:
                await trio.sleep(0.1)

    kinds: set[str] = set()
    details: set[str] = set()
    counts: list[int] = []
    newcomers: list[int] = []
    play(scenario(more=churn.format(rate=448, killed=0, replaced=0)), script)
    assert (kinds, details, newcomers) == ({"leave"}, {"churn"}, [0])
    assert 35 <= counts[0] <= 65  # 4 machines x 448 an hour x 100 s: 50
    kinds.clear()
    details.clear()
    play(scenario(more=churn.format(rate=100, killed=1, replaced=1)), script)
    assert (kinds, details) == ({"kill", "power-cut"}, {"churn, for good"})
    assert newcomers[1] >= counts[1] - 2


# --- targets ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("which", "count"),
    [
        ('machines = ["all"]', 4),
        ('machines = ["founder", 3]', 2),
        ("machines = [1]", 1),
        ("count = 3", 3),
        ("count = 9", 4),
        ("share = 0.6", 3),
        ("", 1),
    ],
)
def test_fault_affects_the_selected_machines(which: str, count: int) -> None:
    async def script(scene: Scene) -> None:
        await trio.sleep(FIRST_S + 1)
        (targets,) = scene.targets_of("slow")
        slow = [machine.number for machine in scene.world.machines if machine.compute.slowness > 1]
        assert list(targets) == slow
        assert len(targets) == count
        if "founder" in which:
            assert targets == (0, 3)

    play(scenario(f'kind = "slow"\nat_s = {FIRST_S}\n{which}'), script)


def test_fault_affects_only_running_machines() -> None:
    async def script(scene: Scene) -> None:
        await trio.sleep(10)
        assert scene.targets_of("slow") == [(0, 2, 3)]

    down = 'kind = "kill"\nat_s = 1\nmachines = [1]'
    play(scenario(down, f'kind = "slow"\nat_s = {FIRST_S}\nmachines = ["all"]'), script)


# --- the network ------------------------------------------------------------------------------------------------


def test_network_partition_heals() -> None:
    async def script(scene: Scene) -> None:
        await trio.sleep(FIRST_S + 5)
        assert scene.open_paths() == {(0, 3), (3, 0), (1, 2), (2, 1)}
        await trio.sleep(6)
        assert scene.open_paths() == ALL_PATHS
        await scene.closed.wait()

    play(scenario(f'kind = "partition"\nat_s = {FIRST_S}\nfor_s = 10\nmachines = [0, 3]'), script)


def test_one_way_partition_blocks_one_direction() -> None:
    async def script(scene: Scene) -> None:
        await trio.sleep(FIRST_S + 5)
        assert scene.open_paths() == ALL_PATHS - {(2, 0), (2, 1), (2, 3)}
        await trio.sleep(6)
        assert scene.open_paths() == ALL_PATHS

    play(
        scenario(f'kind = "partition"\nat_s = {FIRST_S}\nfor_s = 10\nmachines = [2]\none_way = true'), script
    )


@pytest.mark.parametrize(("parts", "open_ways"), [(2, 4), (3, 2), (4, 0)])
def test_network_splits_into_the_given_number_of_parts(parts: int, open_ways: int) -> None:
    async def script(scene: Scene) -> None:
        await trio.sleep(FIRST_S + 5)
        assert len(scene.open_paths()) == open_ways
        await trio.sleep(6)
        assert scene.open_paths() == ALL_PATHS

    play(scenario(f'kind = "partition"\nat_s = {FIRST_S}\nfor_s = 10\nparts = {parts}'), script)


def test_flapping_partition_alternates_at_equal_intervals() -> None:
    async def script(scene: Scene) -> None:
        seen = ""
        await trio.sleep(FIRST_S + 1)
        for _ in range(6):
            seen += "|" if scene.open_paths() == ALL_PATHS else "x"
            await trio.sleep(2)
        assert seen == "x|x|x|"

    play(scenario(f'kind = "partition"\nat_s = {FIRST_S}\nfor_s = 10\nflaps = 3\nmachines = [1]'), script)


def test_overlapping_partitions_heal_independently() -> None:
    async def script(scene: Scene) -> None:
        await trio.sleep(FIRST_S + 5)
        assert scene.open_paths() == {(2, 3), (3, 2)}
        await trio.sleep(6)
        assert scene.open_paths() == {(0, 2), (2, 0), (0, 3), (3, 0), (2, 3), (3, 2)}
        await trio.sleep(10)
        assert scene.open_paths() == ALL_PATHS

    first = f'kind = "partition"\nat_s = {FIRST_S}\nfor_s = 10\nmachines = [0]'
    play(scenario(first, 'kind = "partition"\nat_s = 4\nfor_s = 18\nmachines = [1]'), script)


@pytest.mark.parametrize(
    ("fault", "reached"),
    [
        ('kind = "partition"\nmachines = [0, 3]', {1, 2}),
        ('kind = "stall"\nmachines = [1, 2]', {0, 3}),
        ('kind = "partition"\nparts = 2', None),
        ('kind = "partition"\nparts = 4', None),
    ],
)
def test_machine_that_joins_during_a_partition_is_on_one_side(fault: str, reached: set[int] | None) -> None:
    async def script(scene: Scene) -> None:
        await trio.sleep(FIRST_S + 5)
        for newcomer in (4, 5, 6):
            side = {number for number in ALL if scene.reaches(newcomer, number)}
            assert side
            assert side == {number for number in ALL if scene.reaches(number, newcomer)}
            assert all((a, b) in scene.open_paths() for a in side for b in side if a != b)
            assert reached in (None, side)

    joining = f'kind = "join"\nat_s = {FIRST_S + 1}\nfor_s = 2\ncount = 3'
    play(scenario(f"{fault}\nat_s = {FIRST_S}\nfor_s = 10", joining), script)


def test_stall_blocks_traffic_but_keeps_connections() -> None:
    async def script(scene: Scene) -> None:
        await trio.sleep(FIRST_S - 0.1)
        before = {host.number: host.endpoints() for host in scene.world.network.hosts.values()}
        heard = scene.world.network.deliveries
        await trio.sleep(5)
        assert scene.open_paths() == {(0, 3), (3, 0)}, "the stalled ones do not reach each other either"
        await trio.sleep(10)
        assert scene.open_paths() == ALL_PATHS
        assert {host.number: host.endpoints() for host in scene.world.network.hosts.values()} == before
        assert scene.world.network.deliveries > heard

    play(scenario(f'kind = "stall"\nat_s = {FIRST_S}\nfor_s = 8\nmachines = [1, 2]'), script)


def test_broken_connections_are_dialled_again() -> None:
    async def script(scene: Scene) -> None:
        await trio.sleep(FIRST_S - 0.1)
        peer = scene.machine(1).peer
        host = scene.world.network.hosts[peer]
        before = host.endpoints()
        assert before
        await trio.sleep(0.2)
        assert all(side.closed for side in before)
        assert scene.world.network.connections_broken == len(before)
        await trio.sleep(30)
        assert len(host.peers()) == len(before)
        await scene.closed.wait()

    play(scenario(f'kind = "break"\nat_s = {FIRST_S}\nmachines = [1]'), script)


# --- the machines -----------------------------------------------------------------------------------------------


def test_a_suspended_machine_computes_nothing() -> None:
    async def script(scene: Scene) -> None:
        await trio.sleep(FIRST_S + 1)
        nodes = [machine.node for machine in scene.world.machines]
        steps = [node.step for node in nodes if node is not None]
        await trio.sleep(8)
        moved = [node.step - step for node, step in zip(nodes, steps, strict=True) if node is not None]
        assert moved[1] == 0
        assert min(moved[0], *moved[2:]) > 20
        await trio.sleep(10)
        assert nodes[1] is not None
        assert nodes[1].step > steps[1] + 20

    play(scenario(f'kind = "suspend"\nat_s = {FIRST_S}\nfor_s = 10\nmachines = [1]'), script, step_s=0.1)


@pytest.mark.parametrize("for_s", [0, 500], ids=["permanent", "temporary"])
def test_a_suspension_lasts_until_the_faults_end(for_s: float) -> None:
    async def script(scene: Scene) -> None:
        await trio.sleep(FIRST_S + 1)
        node = scene.machine(1).node
        assert node is not None
        before = node.step
        await trio.sleep(20)
        assert node.step == before
        scene.scope.cancel()
        await trio.sleep(5)
        assert node.step > before + 20

    play(scenario(f'kind = "suspend"\nat_s = {FIRST_S}\nfor_s = {for_s}\nmachines = [1]'), script, step_s=0.1)


def test_slow_fault_multiplies_the_step_time() -> None:
    async def script(scene: Scene) -> None:
        await trio.sleep(FIRST_S + 1)
        node = scene.machine(1).node
        assert node is not None
        before = node.step
        await trio.sleep(25)
        assert 8 <= node.step - before <= 11

    play(
        scenario(f'kind = "slow"\nat_s = {FIRST_S}\nfor_s = 30\nmachines = [1]\ntimes = 25'),
        script,
        step_s=0.1,
    )


def test_bit_flip_damages_one_file_per_machine() -> None:
    async def script(scene: Scene) -> None:
        await trio.sleep(FIRST_S + 1)
        assert [len(machine.disk.damaged) for machine in scene.world.machines] == [0, 1, 1, 0]

    play(scenario(f'kind = "bit-flip"\nat_s = {FIRST_S}\nmachines = [1, 2]'), script)


DEGRADATIONS = {
    "slow": ("times = 5", (5.0, 0.0, 1 << 30, None, None, math.inf, math.inf)),
    "throttle": ("bytes_per_s = 1e4", (1.0, 0.0, 1 << 30, None, None, 1e4, 1e4)),
    "disk-full": ("", (1.0, 0.0, 0, None, None, math.inf, math.inf)),
    "disk-slow": ("operation_s = 0.25", (1.0, 0.25, 1 << 30, None, None, math.inf, math.inf)),
}
HEALTHY = (1.0, 0.0, 1 << 30, None, None, math.inf, math.inf)


@pytest.mark.parametrize("kind", DEGRADATIONS)
def test_hardware_is_degraded_temporarily(kind: str) -> None:
    keys, degraded = DEGRADATIONS[kind]

    async def script(scene: Scene) -> None:
        await trio.sleep(FIRST_S + 1)
        assert scene.hardware() == [HEALTHY, HEALTHY, degraded, HEALTHY]
        await trio.sleep(3.5)
        assert scene.hardware() == [HEALTHY] * 4
        await scene.closed.wait()

    play(scenario(f'kind = "{kind}"\nat_s = {FIRST_S}\nfor_s = 4\nmachines = [2]\n{keys}'), script)


def test_degradations_of_different_kinds_are_independent() -> None:
    faults = [
        f'kind = "{kind}"\nat_s = {FIRST_S}\nfor_s = {4 + 4 * index}\nmachines = [2]\n{keys}'
        for index, (kind, (keys, _)) in enumerate(DEGRADATIONS.items())
    ]

    async def script(scene: Scene) -> None:
        await trio.sleep(FIRST_S + 1)
        degraded = (5.0, 0.25, 0, None, None, 1e4, 1e4)
        assert scene.hardware()[2] == degraded
        for changed in ({0: 1.0}, {5: math.inf, 6: math.inf}, {2: 1 << 30}, {1: 0.0}):
            await trio.sleep(4)
            degraded = tuple(changed.get(index, value) for index, value in enumerate(degraded))  # type: ignore[assignment]
            assert scene.hardware()[2] == degraded
        assert degraded == HEALTHY

    play(scenario(*faults), script)


def test_slow_uplink_leaves_the_downlink_alone() -> None:
    async def script(scene: Scene) -> None:
        await trio.sleep(FIRST_S + 1)
        assert scene.hardware()[2][-2:] == (1e4, math.inf)
        await scene.closed.wait()
        assert scene.hardware() == [HEALTHY] * 4

    play(
        scenario(f'kind = "slow-uplink"\nat_s = {FIRST_S}\nfor_s = 2\nmachines = [2]\nbytes_per_s = 1e4'),
        script,
    )


def test_a_pair_has_the_worst_route_of_its_active_faults() -> None:
    relayed = f'kind = "relay-pair"\nrelay = "member"\nat_s = {FIRST_S}\nfor_s = 6\nmachines = [1, 2]'
    blocked = f'kind = "block-pair"\nat_s = {FIRST_S + 2}\nfor_s = 2\nmachines = [2, 1]'

    async def script(scene: Scene) -> None:
        network, peers = scene.world.network, [machine.peer for machine in scene.world.machines]
        await trio.sleep(FIRST_S - 1)
        for route in (Route.MEMBER_RELAY, Route.BLOCKED, Route.MEMBER_RELAY, Route.DIRECT):
            await trio.sleep(2)
            assert network.route(peers[1], peers[2]) is route
            assert network.route(peers[0], peers[1]) is Route.DIRECT

    play(scenario(relayed, blocked), script)


def test_worst_overlapping_degradation_applies() -> None:
    mild = f'kind = "throttle"\nat_s = {FIRST_S}\nfor_s = 20\nmachines = [1]\nbytes_per_s = 5e4'
    severe = 'kind = "throttle"\nat_s = 6\nfor_s = 4\nmachines = [1]\nbytes_per_s = 1e4'

    async def script(scene: Scene) -> None:
        rates = []
        for _ in range(5):
            await trio.sleep(5.25)
            rates.append(scene.hardware()[1][5])
        assert rates == [5e4, 5e4, 5e4, 5e4, math.inf]

    async def look_within(scene: Scene) -> None:
        await trio.sleep(8)
        assert scene.hardware()[1][5] == 1e4

    play(scenario(mild, severe), script)
    play(scenario(mild, severe), look_within)


def test_crash_cuts_power_during_a_disk_operation() -> None:
    async def script(scene: Scene) -> None:
        await trio.sleep(FIRST_S + 0.01)
        disk = scene.machine(2).disk
        at, power_cuts = disk.operations, disk._power_cuts
        await until(lambda: disk._power_cuts > power_cuts, 120, poll_s=FINE_POLL_S)
        assert disk.operations == at + 4
        assert disk.on_operation is disk.on_effect is None
        assert scene.up() == [0, 1, 3]
        await trio.sleep(4)
        assert scene.up() == list(ALL)

    play(scenario(f'kind = "crash"\nat_s = {FIRST_S}\nfor_s = 3\nmachines = [2]\noperation = 3'), script)


def test_machine_has_at_most_one_pending_crash() -> None:
    first = f'kind = "crash"\nat_s = {FIRST_S}\nfor_s = 3\nmachines = [2]\noperation = 1'
    again = f'kind = "crash"\nat_s = {FIRST_S}\nfor_s = 3\nmachines = [2]\noperation = 3'

    async def script(scene: Scene) -> None:
        await trio.sleep(60)
        assert scene.closed.is_set()
        assert len(scene.machine(2).starts_s) == 2
        assert scene.hardware() == [HEALTHY] * 4

    play(scenario(first, again), script)


def test_crash_can_happen_before_the_node_is_built() -> None:
    """A process's first disk operations read and write its incarnation number."""
    kill = 'kind = "kill"\nat_s = 4\nfor_s = 1\nmachines = [2]'
    crash = 'kind = "crash"\nat_s = 3.999\nfor_s = 3\nmachines = [2]\noperation = {operation}'

    async def script(scene: Scene) -> None:
        await trio.sleep(4.5)
        assert scene.machine(2).disk.on_operation or scene.machine(2).disk.on_effect
        await trio.sleep(2.5)
        assert scene.up() == [0, 1, 3]
        assert len(scene.machine(2).starts_s) == 1, "the second incarnation never built a node"
        await trio.sleep(4)
        assert scene.up() == list(ALL)

    play(scenario(kill, crash.format(operation=1)), script)


def test_attacker_joins_and_is_removed() -> None:
    async def script(scene: Scene) -> None:
        await trio.sleep(FIRST_S + 1)
        assert scene.up() == [0, 1, 2, 3, 4]
        assert [machine.honest for machine in scene.world.machines] == [True] * 4 + [False]
        await trio.sleep(10)
        assert scene.up() == [0, 1, 2, 3]
        assert scene.machine(4).retired
        attacks = [
            (machines, detail, until_s)
            for _, what, machines, detail, until_s in scene.events
            if what == "attack"
        ]
        assert attacks == [((4,), ATTACKERS["replays"].about, 12)]

    play(scenario(f'kind = "attack"\nat_s = {FIRST_S}\nfor_s = 10\nattacker = "replays"'), script)


@pytest.mark.parametrize("kind", ["kill", "power-cut", "leave", "crash"])
def test_other_faults_do_not_prolong_an_attack(kind: str) -> None:
    """They must neither restart the attacker nor wait for it."""
    attack = f'kind = "attack"\nat_s = {FIRST_S}\nfor_s = 10\nattacker = "replays"'

    async def script(scene: Scene) -> None:
        await until(lambda: scene.closed.is_set() and scene.up() == list(ALL), 150)
        await trio.sleep(10)
        assert scene.up() == list(ALL)
        assert scene.world.fault_free_since_s is not None

    play(scenario(attack, f'kind = "{kind}"\nat_s = 8\nfor_s = 10\nmachines = ["all"]'), script)


# --- the end ----------------------------------------------------------------------------------------------------


def test_fault_free_time_is_tracked() -> None:
    faults = ('kind = "slow"\nat_s = 5\nfor_s = 10', 'kind = "disk-slow"\nat_s = 10\nfor_s = 10')

    async def script(scene: Scene) -> None:
        seen = []
        for _ in range(5):
            await trio.sleep(4.1)
            seen.append(scene.world.fault_free_since_s)
        await trio.sleep(0.5)
        assert [*seen, scene.world.fault_free_since_s] == [0, None, None, None, 20, 20]

    play(scenario(*faults), script)


LASTING = {
    "partition": "flaps = 1",
    "stall": "",
    "slow": "",
    "throttle": "",
    "disk-full": "",
    "disk-slow": "",
    "crash": "operation = 500",
    "attack": 'attacker = "replays"',
}


@pytest.mark.parametrize("kind", LASTING)
@pytest.mark.parametrize("for_s", [0, 500], ids=["permanent", "temporary"])
def test_cancelled_fault_is_undone(kind: str, for_s: float) -> None:
    async def script(scene: Scene) -> None:
        await trio.sleep(FIRST_S + 2)
        assert scene.world.fault_free_since_s is None
        if kind == "attack":
            assert 4 in scene.up()
        else:
            assert scene.hardware() != [HEALTHY] * 4 or scene.open_paths() != ALL_PATHS
        scene.scope.cancel()
        await scene.closed.wait()
        assert scene.hardware() == [HEALTHY] * len(scene.world.machines)
        assert scene.open_paths() == ALL_PATHS
        assert scene.world.network.cuts.active == []
        assert scene.up() == list(ALL)
        assert scene.world.fault_free_since_s == trio.current_time()

    play(scenario(f'kind = "{kind}"\nat_s = {FIRST_S}\nfor_s = {for_s}\n{LASTING[kind]}'), script)

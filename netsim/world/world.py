"""A simulated world: production nodes on simulated machines, in virtual time and determined by one seed."""

import contextlib
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Protocol, cast

import torch
import trio
from blake3 import blake3
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from gossamer.common.errors import GossamerError
from gossamer.common.limits import DEFAULT_LIMITS, Limits
from gossamer.common.size_policy import UNSCALED, Scale, SizePolicy
from gossamer.gossip.blobs.server import BlobServer
from gossamer.gossip.disk import Disk
from gossamer.gossip.stewards.stewardship import FILE as DECISIONS
from gossamer.gossip.stewards.stewardship import load_decisions
from gossamer.netsim.world.compute import SimCompute
from gossamer.netsim.world.determinism import frozen
from gossamer.netsim.world.disk import SimDisk, real_disk_bytes
from gossamer.netsim.world.network import HOME_LINK, LinkModel, SimNetwork, address_of, open_sim_network
from gossamer.netsim.world.scaled_blobs import ScaledDownload, store_on
from gossamer.netsim.world.signer import StubSigner, machine_peer, world_key
from gossamer.netsim.world.trainer import SimLauncher, SimTrainer, trainer_of
from gossamer.node.costs import Costs
from gossamer.node.factory import build_node
from gossamer.node.home.config import MeasuredLoss
from gossamer.node.home.deferred_deletes import DeferredDeletes
from gossamer.node.home.hours import Hours
from gossamer.node.mode import Mode
from gossamer.node.node import Node, open_blobs
from gossamer.node.one_byte.gradients import TrainerGradients
from gossamer.node.progress.pause import starts_paused
from gossamer.node.rules.following import decided_plan, no_decisions
from gossamer.node.runtime import NodeOptions, Runtime
from gossamer.node.state.persistent_state import NodeState, begin_incarnation
from gossamer.node.trainer.link import TrainerGone
from gossamer.node.weights.mode import WeightsMode, WeightsNode
from gossamer.p2p.identity.keys import Identity, Signer
from gossamer.p2p.transport import PeerId
from gossamer.training.data.batches.corpus import Corpus
from gossamer.training.inner.learner import Learner
from gossamer.training.inner.trainer import Trainer
from gossamer.training.one_byte.adapter_learner import AdapterLearner
from gossamer.training.one_byte.learner import ProbeLearner
from gossamer.training.one_byte.subspace_trainer import SubspaceTrainer
from gossamer.training.spec.run_spec import RunSpec, run_id

BOOTSTRAP_ADDRESSES = 3
"""The number of addresses in an invite."""
ENLARGED_FRAMES_VALUES_MIN = 1 << 26
"""From this size, a merge lasts so long that coarse frames hardly delay it."""
RESTART_S = 5.0
"""The delay before restarting a process that exited by itself, as a service manager would."""


@dataclass(slots=True, eq=False)
class SimMachine:
    """The state that survives a killed process: the key, the disk and the hardware."""

    number: int
    identity: Signer
    disk: SimDisk
    compute: SimCompute
    costs: Costs
    spec: RunSpec
    """The plan that it has entered."""
    trains: bool = True
    """False for a keeper, as with ``--no-train``."""
    hours: Hours | None = None
    """As with ``--hours``. Virtual time starts at midnight."""
    runs_ahead: bool = False
    """See ``SimTrainer``."""
    size_policy: Callable[[int, Scale], SizePolicy] = SizePolicy.of
    launcher: SimLauncher | None = None
    """Set once a trainer of the running node has been killed or paused."""
    corrupt: Callable[[Any], None] | None = None
    """Patches each node on this machine to be Byzantine (``netsim.world.attackers``)."""
    bootstrap: tuple[int, ...] = ()
    """The machines that this machine's nodes use as bootstrap peers."""
    wanted: bool = False
    """Whether a process should be running."""
    node: Node[Mode] | None = None
    process: trio.CancelScope | None = None
    """Cancels the process, or the wait before its next restart."""
    command: trio.CancelScope = field(default_factory=trio.CancelScope)
    stopping: bool = False
    """Whether the running process was asked to stop."""
    supervised: bool = False
    """Whether a task is supervising this machine's processes."""
    task: trio.lowlevel.Task | None = None
    """The task under which its processes run."""
    sleep: contextlib.ExitStack | None = None
    """Set while the machine sleeps. Closing it wakes the machine."""
    started: trio.Event = field(default_factory=trio.Event)
    """Set once the most recently requested node has been built."""
    ended: trio.Event = field(default_factory=trio.Event)
    """Set once all tasks of the last process have exited."""
    starts_s: list[float] = field(default_factory=list)
    retired: bool = False
    """True if the machine is not expected back, because it was replaced or was Byzantine."""
    earlier_traffic: tuple[int, int] = (0, 0)
    """The payload bytes sent and received by earlier incarnations."""

    @property
    def weights_node(self) -> WeightsNode | None:
        """The running node, if the run is in weights mode."""
        return cast(WeightsNode, self.node) if self.node and isinstance(self.node.mode, WeightsMode) else None

    @property
    def honest(self) -> bool:
        return self.corrupt is None

    @property
    def peer(self) -> PeerId:
        return self.identity.peer

    @property
    def traffic(self) -> tuple[int, int]:
        """The payload bytes sent and received over all incarnations."""
        if self.node is None:
            return self.earlier_traffic
        sent, received = self.earlier_traffic
        traffic = self.node.runtime.transport.traffic()
        return sent + traffic.bytes_sent, received + traffic.bytes_received

    @property
    def bytes_sent(self) -> int:
        return self.traffic[0]


LearnerFactory = Callable[[SimMachine], Learner]
ProbeLearnerFactory = Callable[[SimMachine], ProbeLearner]
Eligible = Callable[[PeerId, PeerId], bool]
"""Returns whether the first peer may mix with the second."""


class Observer(Protocol):
    def started(self, machine: SimMachine) -> None:
        """Called after a node is built on ``machine`` and before it runs."""

    def stopped(self, machine: SimMachine, how: str) -> None:
        """Called when a process ends (killed, power-cut, left or failed), while ``machine.node`` is still set."""


def stub_signer(seed: int, number: int) -> Signer:
    return StubSigner(machine_peer(seed, number), world_key(seed))


class World:
    def __init__(
        self,
        network: SimNetwork,
        nursery: trio.Nursery,
        *,
        spec: RunSpec,
        seed: int,
        learners: LearnerFactory | ProbeLearnerFactory,
        signer: Callable[[int, int], Signer] = stub_signer,
        eligible: Eligible | None = None,
        failed: Callable[[SimMachine, BaseException], None] | None = None,
        scale: Scale = UNSCALED,
    ) -> None:
        """``failed`` receives any exception that ends a node. Without it, the exception propagates.

        ``scale`` states the size of the model that the learners stand in for.
        """
        self.scale = scale
        network.enlarges_frames = scale.model_values >= ENLARGED_FRAMES_VALUES_MIN
        self.network = network
        self.spec = spec
        self.seed = seed
        self.machines: list[SimMachine] = []
        self.observers: list[Observer] = []
        self.core: tuple[int, ...] = ()
        """The machines that must converge during the liveness phase."""
        self.fault_free_since_s: float | None = 0.0
        """When the last fault ended, or None while a fault is active."""
        self.measures: Collection[MeasuredLoss] = ("own", "merged")
        """The ``measure`` setting of nodes that start from now on. The held-out curve is off by default."""
        self.reload_s = RESTART_S
        """How long a node loads its model after a change of plan."""
        self._nursery = nursery
        self._learners = learners
        self._signer = signer
        self._eligible = eligible
        self._failed = failed

    def add_machine(
        self,
        *,
        disk: SimDisk | None = None,
        compute: SimCompute | None = None,
        costs: Costs | None = None,
        trains: bool = True,
    ) -> SimMachine:
        """Add a machine, initially switched off."""
        number = len(self.machines)
        if disk is None:
            disk = SimDisk(capacity_bytes=real_disk_bytes(self.scale)) if self.scale.enlarges else SimDisk()
        disk.scale = self.scale
        machine = SimMachine(
            number=number,
            identity=self._signer(self.seed, number),
            disk=disk,
            compute=compute or SimCompute(),
            costs=costs or Costs(),
            spec=self.spec,
            trains=trains,
        )
        machine.ended.set()
        self.machines.append(machine)
        return machine

    def up(self) -> list[SimMachine]:
        return [machine for machine in self.machines if machine.node is not None]

    def switch_on(self, number: int, *, bootstrap: Sequence[int] | None = None) -> trio.Event:
        """Start running processes on a machine, and return an event that is set once its node exists.

        ``bootstrap`` sets the bootstrap peers of this and later incarnations.
        """
        machine = self.machines[number]
        assert not machine.wanted, f"machine {number} is on already"
        machine.wanted = True
        if bootstrap is not None:
            machine.bootstrap = tuple(bootstrap[:BOOTSTRAP_ADDRESSES])
        machine.started = trio.Event()
        if not machine.supervised:
            machine.supervised = True
            self._nursery.start_soon(self._supervise, machine, name=task_name(number))
        return machine.started

    async def start(self, number: int, *, bootstrap: int | None = None) -> Node[Mode]:
        """Switch a machine on and return its node. ``bootstrap`` is the number of its bootstrap peer."""
        await self.switch_on(number, bootstrap=None if bootstrap is None else (bootstrap,)).wait()
        node = self.machines[number].node
        assert node is not None
        return node

    async def start_all(self) -> list[Node[Mode]]:
        """Start every machine, with the first as the bootstrap peer."""
        return [
            await self.start(machine.number, bootstrap=0 if machine.number else None)
            for machine in self.machines
        ]

    def kill(self, number: int) -> None:
        """Kill the machine's process instantly, if there is one, as ``kill -9`` would. The disk is unchanged."""
        machine = self.machines[number]
        if machine.peer in self.network.hosts:
            self.network.crash(machine.peer)
        self._end(machine, "killed")

    def kill_trainer(self, number: int, restart_s: float) -> None:
        """Kill the trainer of the machine's node, if there is one. The next one takes ``restart_s`` to start."""
        if (node := self.machines[number].weights_node) is not None:
            self._launcher(self.machines[number], node).kill(restart_s)

    def pause(self, number: int, seconds: float | None = None, *, restart_s: float = 0.0) -> None:
        """Pause the machine's node, if there is one, as ``gossamer pause`` does."""
        if (node := self.machines[number].weights_node) is not None:
            self._launcher(self.machines[number], node).restart_s = restart_s
            node.pause.request(seconds)

    def _launcher(self, machine: SimMachine, node: WeightsNode) -> SimLauncher:
        if machine.launcher is None:
            machine.launcher = SimLauncher(trainer_of(node), self._learner(machine).save())
            self._nursery.start_soon(self._supervise_trainer, machine, node.mode, machine.launcher)
        return machine.launcher

    def _learner(self, machine: SimMachine) -> Any:
        return self._learners(machine)

    def _on_plan(self, machine: SimMachine, node: WeightsNode, follow: Callable[[], None]) -> None:
        if machine.trains:
            self._launcher(machine, node)
        follow()

    async def _prepare_plan(self, machine: SimMachine, plan: RunSpec) -> None:
        machine.spec = plan
        await trio.sleep(self.reload_s)

    async def _supervise_trainer(self, machine: SimMachine, mode: WeightsMode, launcher: SimLauncher) -> None:
        with launcher.scope, contextlib.suppress(TrainerGone):
            await mode.supervise(launcher)
        if machine.launcher is launcher and machine.process is not None:
            machine.process.cancel()  # The node gives up and exits. It is started again if it is wanted.
            self._on_process_exit(machine, "interrupted")

    async def as_process(self, number: int, command: Callable[[WeightsNode], Awaitable[object]]) -> bool:
        """Run a user's command in the machine's node. Return False if it is refused, or if the process ends first."""
        machine = self.machines[number]
        if (node := machine.weights_node) is None or machine.sleep is not None:
            return False
        with contextlib.suppress(GossamerError, OSError), trio.CancelScope() as machine.command:
            await command(node)
            return True
        return False

    def power_cut(self, number: int) -> None:
        """Cut the machine's power. Peers find out through a timeout, and unsynced writes may be lost."""
        machine = self.machines[number]
        self.network.power_off(machine.peer)
        machine.disk.power_cut()
        self._end(machine, "power-cut")

    @contextlib.contextmanager
    def asleep(self, number: int) -> Iterator[None]:
        """Within the block, a running machine sleeps like a closed laptop: nothing runs, but its clocks go on."""
        machine = self.machines[number]
        assert machine.task is not None
        with contextlib.ExitStack() as machine.sleep:
            machine.sleep.callback(setattr, machine, "sleep", None)
            machine.sleep.enter_context(frozen(machine.task))
            machine.sleep.callback(self.network.heal, [self.network.split(lambda peer: peer == machine.peer)])
            machine.compute.suspend()
            machine.sleep.callback(machine.compute.resume)
            yield

    def interrupt(self, number: int) -> None:
        """Cancel the process as a second Ctrl-C would: connections close cleanly, but nothing is saved."""
        self._end(self.machines[number], "interrupted")

    async def leave(self, number: int) -> None:
        """Stop the process cleanly and wait until it has exited."""
        self.stop(number)
        await self.machines[number].ended.wait()

    def stop(self, number: int) -> None:
        """Ask the process to stop cleanly, without waiting."""
        machine = self.machines[number]
        machine.wanted = False
        if machine.node is not None:
            machine.stopping = True
            machine.node.stop()
        elif machine.process is not None:
            machine.process.cancel()  # There is no node to ask yet.

    def _end(self, machine: SimMachine, how: str) -> None:
        machine.wanted = False
        if machine.sleep is not None:
            machine.sleep.close()
        if machine.process is not None:
            machine.process.cancel()
        self._on_process_exit(machine, how)

    def _on_process_exit(self, machine: SimMachine, how: str) -> None:
        """Notify the observers, once per process, and then release its node."""
        if machine.node is None:
            return
        machine.earlier_traffic = machine.traffic
        for observer in self.observers:
            observer.stopped(machine, how)
        if machine.launcher is not None:
            machine.launcher.scope.cancel()
        machine.command.cancel()
        machine.node = machine.launcher = None

    async def _supervise(self, machine: SimMachine) -> None:
        """Run the process, and restart it while it is wanted. Startup itself can fail, for example on a full disk."""
        machine.task = trio.lowlevel.current_task()
        while machine.wanted:
            machine.ended = trio.Event()
            with trio.CancelScope() as machine.process:
                try:
                    await self._follow_plan(machine)
                    state = await begin_incarnation(machine.disk, wall_time_s=trio.current_time())
                except OSError:
                    pass
                else:
                    await self._run_incarnation(machine, state)
                if machine.wanted:
                    await trio.sleep(RESTART_S)
            machine.process = None
            machine.ended.set()
        machine.supervised = False

    async def _follow_plan(self, machine: SimMachine) -> None:
        machine.spec = self.spec
        if b"UsePlan" in (machine.disk.peek(DECISIONS.path) or b""):  # Other starts take no operation.
            known = await load_decisions(machine.disk, no_decisions(self.spec))
            machine.spec = decided_plan(self.spec, known) or self.spec

    async def _run_incarnation(self, machine: SimMachine, state: NodeState) -> None:
        machine.stopping = False
        try:
            await self._run(machine, state)
            if machine.node is not None and not machine.stopping:
                raise RuntimeError("the node stopped without being asked to")
        except Exception as error:
            if self._failed is None:
                raise
            self._failed(machine, error)
            self._on_process_exit(machine, "failed")
        else:
            self._on_process_exit(machine, "left")

    async def _run(self, machine: SimMachine, state: NodeState) -> None:
        peers = [self.machines[number].peer for number in machine.bootstrap]
        async with self.network.open_host(machine.peer) as transport:
            runtime = Runtime(
                transport=transport,
                disk=_disk_for_new_process(machine.disk),
                compute=machine.compute,
                signer=machine.identity,
                rng=random.Random(f"{self.seed}/{machine.number}/{len(machine.starts_s)}"),
                wall_time_s=trio.current_time,
                costs=machine.costs,
                local_time=time.gmtime,
            )
            machine.starts_s.append(trio.current_time())
            options = NodeOptions(
                agent="netsim",
                bootstrap=[f"{address_of(peer)}/p2p/{peer}" for peer in peers],
                has_joined=bool(peers),
                store_bytes_max=machine.disk.capacity_bytes // 2,
                limits=self.network.limits,
                allowed=frozenset(self.network.allowed.get(machine.peer, ())),
                swarm_key=self.network.swarm_keys.get(machine.peer),
                measures=self.measures,
                trains=machine.trains,
                hours=machine.hours,
            )
            blobs = open_blobs(runtime.transport, runtime.disk, options)
            blobs.store = store_on(runtime.disk, self.scale, options.store_bytes_max)
            paused = await starts_paused(runtime, options)
            machine.node = self._build(machine, runtime, options, state, paused, blobs)
            if (node := machine.weights_node) is not None:
                node.mode.switch.prepare = partial(self._prepare_plan, machine)
                node.contact.on_plan = partial(self._on_plan, machine, node, node.contact.on_plan)
                if machine.trains and (paused or machine.hours):
                    self._launcher(machine, node)
            if machine.corrupt is not None:
                machine.corrupt(machine.node)
            for observer in self.observers:
                observer.started(machine)
            machine.started.set()
            await machine.node.run()

    def _build(
        self,
        machine: SimMachine,
        runtime: Runtime,
        options: NodeOptions,
        state: NodeState,
        paused: bool,
        blobs: BlobServer,
    ) -> Node[Mode]:
        learner = self._learner(machine)
        if isinstance(learner, AdapterLearner):
            assert isinstance(learner.gradients, SubspaceTrainer)
            trainer = SimTrainer(learner.gradients, machine.compute, machine.costs, paused=paused)
            trainer.forward_only = learner.gradients.forward_only
            learner.gradients = TrainerGradients(trainer, learner.subspace.packed)
        elif not self.spec.one_byte:
            learner = SimTrainer(
                learner, machine.compute, machine.costs, runs_ahead=machine.runs_ahead, paused=paused
            )
            learner.size = machine.size_policy(learner.layout.total, self.scale)
        node = build_node(
            runtime,
            options,
            spec=machine.spec,
            state=state,
            learner=learner,
            eligible=lambda peer: self._eligible is None or self._eligible(machine.peer, peer),
            blobs=blobs,
        )
        if self.scale.enlarges:
            node.fetcher.new_download = partial(ScaledDownload, self.scale)
        return node


def without_snapshots(trained: int, scale: Scale) -> SizePolicy:
    """Return a policy under which even a small model contributes straight from its live weights."""
    return replace(SizePolicy.of(trained, scale), contributes_snapshots=False)


def task_name(machine: int) -> str:
    return f"machine {machine}"


def current_machine_name() -> str:
    """Return the short name, such as ``m3``, of the machine that the current task runs on."""
    task = trio.lowlevel.current_task()
    while not task.name.startswith("machine ") and task.parent_nursery is not None:
        task = task.parent_nursery.parent_task
    return task.name.replace("machine ", "m")


def text_learners(spec: RunSpec, corpus: Corpus, *, machines: int) -> LearnerFactory:
    """Return a factory of production trainers, each on its own part of ``corpus``. Later machines reuse parts."""
    torch.set_num_threads(1)

    def build(machine: SimMachine) -> Learner:
        return Trainer.build(
            machine.spec if machine.spec.plan else spec,
            corpus,
            run=run_id(spec),
            peer=machine.peer,
            part=(machine.number % machines + 1, machines),
            device="cpu",
        )

    return build


def ed25519_signer(seed: int, number: int) -> Identity:
    """Return a real Ed25519 identity, for scenarios that test forgery."""
    return Identity(Ed25519PrivateKey.from_private_bytes(blake3(f"netsim/{seed}/{number}".encode()).digest()))


SIGNERS: dict[str, Callable[[int, int], Signer]] = {"stub": stub_signer, "ed25519": ed25519_signer}


@contextlib.asynccontextmanager
async def open_world(
    spec: RunSpec,
    corpus: Corpus,
    *,
    machines: int,
    seed: int,
    link: LinkModel = HOME_LINK,
    limits: Limits = DEFAULT_LIMITS,
) -> AsyncIterator[World]:
    """Open a world of identical machines with real keys and trainers, all off. Exiting kills any running node."""
    async with (
        open_sim_network(random.Random(seed), link=link, limits=limits) as network,
        trio.open_nursery() as nursery,
    ):
        world = World(
            network,
            nursery,
            spec=spec,
            seed=seed,
            learners=text_learners(spec, corpus, machines=machines),
            signer=ed25519_signer,
        )
        for _ in range(machines):
            world.add_machine()
        yield world
        nursery.cancel_scope.cancel()


def _disk_for_new_process(disk: SimDisk) -> Disk:
    if not disk.windows_rules:
        return disk
    disk.end_process()
    return DeferredDeletes(disk)

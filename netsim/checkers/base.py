"""The checker interface, the checkers' view of the world, and hooks that observe method calls.

A checker must never await, draw random numbers or raise into the node. Its own bugs are reported as failures.
"""

import functools
import inspect
import traceback
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Any, ClassVar, Concatenate, Protocol, overload

import trio

from gossamer.common.buffers import Data
from gossamer.common.size_policy import Scale
from gossamer.gossip.blobs.manifests import path_of
from gossamer.gossip.messages import BlobRef
from gossamer.netsim.checkers.contributions import blob_ref_of
from gossamer.netsim.world.compute import SimCompute
from gossamer.netsim.world.disk import SimDisk
from gossamer.netsim.world.network import SimNetwork
from gossamer.netsim.world.patching import replace_method
from gossamer.node.costs import Costs
from gossamer.node.weights.mode import WeightsNode
from gossamer.p2p.identity.keys import Signer
from gossamer.p2p.transport import PeerId
from gossamer.training.spec.run_spec import RunSpec

FAILURES_MAX = 20
"""The most failures that one checker reports per seed. The first ones are the informative ones."""
WHAT_CHARS_MAX = 500


type Done[R] = Callable[[R], None]
"""Called with a call's return value. Not called if the call raised or was cancelled."""


class MachineView(Protocol):
    @property
    def number(self) -> int:
        """The machine's index in ``machines``."""

    @property
    def identity(self) -> Signer:
        """The machine's key, which is the same in all incarnations."""

    @property
    def disk(self) -> SimDisk:
        """The machine's disk, which outlives its processes."""

    @property
    def compute(self) -> SimCompute:
        """The machine's processor."""

    @property
    def costs(self) -> Costs:
        """The time that its work takes at a slowness of 1."""

    @property
    def spec(self) -> RunSpec:
        """The run that it is in."""

    @property
    def weights_node(self) -> WeightsNode | None:
        """The running node, if the run is in weights mode."""

    @property
    def wanted(self) -> bool:
        """Whether a node is running or about to start."""

    @property
    def honest(self) -> bool:
        """Whether the machine runs unmodified code."""


class WorldView(Protocol):
    @property
    def machines(self) -> Sequence[MachineView]:
        """All machines, indexed by number. The list may grow."""

    @property
    def network(self) -> SimNetwork:
        """The network that connects the machines."""

    @property
    def spec(self) -> RunSpec:
        """The spec of the run."""

    @property
    def scale(self) -> Scale:
        """The size of the model that the learners stand in for."""

    @property
    def fault_free_since_s(self) -> float | None:
        """When the last fault ended, or None while a fault is active."""

    @property
    def core(self) -> tuple[int, ...]:
        """The machines that must converge in the liveness phase. Empty before that phase."""


class ReportFailure(Protocol):
    def __call__(self, checker: str, what: str, machine: int | None) -> None:
        """Record a failure. ``machine`` is None if the failure concerns no single machine."""


class Checker(Protocol):
    """The hooks that the simulation calls. None of them may block."""

    name: ClassVar[str]

    def started(self, machine: MachineView) -> None:
        """Called after the machine's node is built and before it runs."""

    def stopped(self, machine: MachineView, how: str) -> None:
        """Called when a process ends (killed, power-cut, left or failed), while the machine's node is still set."""

    def sample(self, now_s: float) -> None:
        """Called at regular intervals of virtual time."""

    def finished(self, now_s: float) -> None:
        """Called at the end of the scenario, while the nodes are still running."""

    def summary(self) -> dict[str, float]:
        """Return the metrics that this checker has measured, after ``finished``."""


class Hook[**P, R]:
    """Adds one observer to a bound method with parameters ``P`` and result ``R``, which is awaited if it is async.

    The method and the observer are passed in separate calls because mypy does not compare their signatures
    if it has to infer ``P`` from both. Callers that saved a reference to the method earlier are not observed.
    """

    def __init__(self, method: Callable[..., Any], on_bug: Callable[[str, Exception], None]) -> None:
        self._method = method
        self._on_bug = on_bug

    def after(self, seen: Callable[Concatenate[R, P], None]) -> None:
        """Call ``seen(result, *args, **kwargs)`` after each successful call."""
        self.before(lambda *args, **kwargs: lambda result: seen(result, *args, **kwargs))

    def before(self, begin: Callable[P, Done[R] | None], raised: Done[BaseException] | None = None) -> None:
        """Call ``begin(*args, **kwargs)`` before each call. If it returns a callback, that receives the result.

        ``raised`` receives exceptions from an async method, including cancellation.
        """
        method = self._method

        def begun(args: tuple[Any, ...], kwargs: dict[str, Any]) -> Done[Any] | None:
            try:
                return begin(*args, **kwargs)
            except Exception as error:
                self._on_bug(method.__name__, error)
                return None

        def ended(done: Done[Any] | None, result: Any) -> None:
            if done is not None:
                try:
                    done(result)
                except Exception as error:
                    self._on_bug(method.__name__, error)

        async def watched_async(_: object, /, *args: Any, **kwargs: Any) -> Any:
            done = begun(args, kwargs)
            try:
                result = await method(*args, **kwargs)
            except BaseException as error:
                ended(raised, error)
                raise
            ended(done, result)
            return result

        def watched(_: object, /, *args: Any, **kwargs: Any) -> Any:
            done = begun(args, kwargs)
            result = method(*args, **kwargs)
            ended(done, result)
            return result

        wrapper = watched_async if inspect.iscoroutinefunction(method) else watched
        replace_method(method, functools.wraps(method)(wrapper))


class BaseChecker:
    """Base class of all checkers. It forwards only the events of honest machines in weights mode."""

    name: ClassVar[str]
    every_s: ClassVar[float] = 0.0
    """The minimum interval between periodic checks, so that expensive ones can skip samples."""

    def __init__(self, world: WorldView, report: ReportFailure) -> None:
        self.world = world
        self._report = report
        self._next_check_s = 0.0
        self._failures: set[tuple[str, int | None]] = set()
        self._numbers: dict[PeerId, int] = {}

    def started(self, machine: MachineView) -> None:
        if machine.honest and machine.weights_node is not None:
            self.attach(machine, machine.weights_node)

    def stopped(self, machine: MachineView, how: str) -> None:
        if machine.honest and machine.weights_node is not None:
            self.ended(machine, machine.weights_node, how)

    def sample(self, now_s: float) -> None:
        if now_s >= self._next_check_s:
            self._next_check_s = now_s + self.every_s
            self.check(now_s)

    def finished(self, now_s: float) -> None:
        self.check(now_s)

    def summary(self) -> dict[str, float]:
        return {}

    def check(self, now_s: float) -> None:
        """Check the current state of the swarm. Called periodically and at the end."""

    def attach(self, machine: MachineView, node: WeightsNode) -> None:
        """Install observers on a new honest node."""

    def ended(self, machine: MachineView, node: WeightsNode, how: str) -> None:
        """Handle the end of an honest process."""

    def fail(self, what: str, machine: int | None = None) -> None:
        """Report a failure, ignoring duplicates."""
        if (what, machine) not in self._failures and len(self._failures) < FAILURES_MAX:
            self._failures.add((what, machine))
            self._report(self.name, what[:WHAT_CHARS_MAX], machine)

    def honest(self) -> list[MachineView]:
        return [machine for machine in self.world.machines if machine.honest]

    def running(self) -> Iterator[tuple[MachineView, WeightsNode]]:
        for machine in self.honest():
            if machine.weights_node is not None:
                yield machine, machine.weights_node

    def transfer_s(self) -> float:
        """Return how long one update of real size takes on the slowest link, or 0 if the world states no size."""
        if not self.world.scale.enlarges:
            return 0.0
        shapes = (node.mode.merge_host.shape for _, node in self.running())
        size = max((sum(shape.updates or shape.weights) for shape in shapes), default=0)
        links = (host.access_links for host in self.world.network.hosts.values())
        return max((size / min(link.up.bytes_per_s, link.down.bytes_per_s) for link in links), default=0.0)

    def ref_of(self, content: bytes) -> BlobRef:
        return blob_ref_of(content, self.world.scale)

    def content_of(self, ref: BlobRef) -> Data | None:
        """Return a blob's content if any running honest node holds it."""
        for machine, node in self.running():
            if data := node.store.peek(ref):
                return data
            # A fault may have damaged the file.
            if (stored := machine.disk.peek(path_of(ref))) and self.ref_of(bytes(stored)) == ref:
                return stored
        return None

    def is_honest(self, peer: str) -> bool:
        if len(self._numbers) != len(self.world.machines):
            self._numbers = {machine.identity.peer: machine.number for machine in self.world.machines}
        number = self._numbers.get(PeerId(peer))
        return number is not None and self.world.machines[number].honest

    @overload
    def hook[**P, R](self, method: Callable[P, Awaitable[R]]) -> Hook[P, R]: ...
    @overload
    def hook[**P, R](self, method: Callable[P, R]) -> Hook[P, R]: ...
    def hook(self, method: Callable[..., Any]) -> Hook[..., Any]:
        return Hook(method, self._report_checker_bug)

    def _report_checker_bug(self, method: str, error: Exception) -> None:
        frame = traceback.extract_tb(error.__traceback__)[-1]
        where = f"{frame.filename.rpartition('/')[2]}:{frame.lineno}"
        self.fail(f"the checker failed at {method}: {error!r} ({where})")


def is_fault_free(world: WorldView, now_s: float, for_s: float) -> bool:
    return world.fault_free_since_s is not None and now_s - world.fault_free_since_s >= for_s


def tasks_under(task: trio.lowlevel.Task) -> list[trio.lowlevel.Task]:
    tasks = [task]
    for parent in tasks:
        for nursery in parent.child_nurseries:
            tasks.extend(nursery.child_tasks)
    return tasks


def short_hash(name: bytes) -> str:
    return name.hex()[:12]

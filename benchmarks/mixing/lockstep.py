"""Run an averaging algorithm in synchronous rounds on the simulated network, and measure its convergence.

Each algorithm is a ``Member`` subclass that uses only one member's local knowledge, as a real node would. All
messages go through ``netsim.world.network``, and one seed determines the run.

Round r lasts from virtual second r to r + 1. A message that has not arrived by then is lost, and each
algorithm decides how to handle that. On a lossy network, requests and replies are dropped independently with
a given probability.
"""

from __future__ import annotations

import abc
import contextlib
import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, TypeAlias, TypeVar

import numpy as np
import trio
from numpy.typing import NDArray

from gossamer.common.cbor import WireMessage
from gossamer.common.errors import CallRefused, MalformedMessage, StreamBroken, TransportError
from gossamer.common.limits import Limits
from gossamer.netsim.world.determinism import SimClock, deterministic_scheduling
from gossamer.netsim.world.network import open_sim_network
from gossamer.p2p.streams.rpc import call, serve_calls
from gossamer.p2p.transport import PeerId, PeerInfo, ProtocolName, Transport

PROTOCOL = ProtocolName("/netsim/research/1")

ROUND_S = 1.0
"""Many times the duration of a call on the simulated network."""

Vector: TypeAlias = NDArray[np.float64]
"""The values of one member, of shape (d,)."""

T = TypeVar("T")


class MixingMessage(WireMessage, frozen=True):
    """Base class of the messages between members."""


class Model(MixingMessage, frozen=True, kw_only=True):
    """A member's values at the start of ``round``, as little-endian fp64."""

    round: int
    values: bytes


class Received(MixingMessage, frozen=True, kw_only=True):
    """An acknowledgement."""


class MemberContext:
    """One member's view of the simulation: its index, the group size, its RNG and its transport."""

    def __init__(
        self, index: int, transport: Transport, others: Mapping[int, PeerInfo], *, seed: int, loss: float
    ) -> None:
        self.index = index
        self.seed = seed
        """Shared by all members, for random choices on which they must agree."""
        self.rng = random.Random(f"{seed}/member/{index}")
        self.models_sent = 0
        self.lost = 0
        self._transport = transport
        self._records = others
        self._loss = loss
        self._loss_rng = random.Random(f"{seed}/loss/{index}")

    @property
    def members(self) -> int:
        """The number of members, including this one."""
        return len(self._records) + 1

    @property
    def others(self) -> list[int]:
        """The indices of the other members, in order."""
        return list(self._records)

    def pack(self, values: Vector) -> bytes:
        """Serialize ``values`` and count one model as sent."""
        self.models_sent += 1
        return values.astype("<f8").tobytes()

    async def call(self, other: int, request: MixingMessage, reply_type: type[T]) -> T | None:
        """Call ``other`` and return its reply, or None if the request or the reply was lost."""
        record = self._records[other]
        try:
            self._maybe_drop()
            await self._transport.connect(record)
            reply = await call(self._transport, record.peer, PROTOCOL, request, reply_type, timeout_s=ROUND_S)
            self._maybe_drop()
        except TransportError:
            self.lost += 1
            return None
        return reply

    def _maybe_drop(self) -> None:
        if self._loss_rng.random() < self._loss:
            raise StreamBroken("the message was dropped")


class Member(abc.ABC):
    """One member's side of an averaging algorithm."""

    requests: ClassVar[Any]
    """The request types that the member serves."""

    def __init__(self, seat: MemberContext, values: Vector) -> None:
        self.context = seat
        self.values = values
        """The local values, which change only between rounds."""
        self.round = -1

    def begin(self, round_number: int) -> None:
        """Start a round. Called for all members at the same instant."""
        self.round = round_number

    @abc.abstractmethod
    async def communicate(self) -> None:
        """Make this round's calls. Cancelled when the round ends."""

    @abc.abstractmethod
    async def answer(self, sender: int, request: Any) -> MixingMessage:
        """Return the reply to a call from ``sender``. Raises CallRefused."""

    @abc.abstractmethod
    def end(self) -> None:
        """End the round and fold the received values into ``values``."""

    @property
    def estimate(self) -> Vector:
        """This member's estimate of the average."""
        return self.values

    def check_round(self, round_number: int) -> None:
        """Refuse a call that belongs to another round."""
        if round_number != self.round:
            raise CallRefused("round", f"round {round_number} is over")


MemberFactory: TypeAlias = Callable[[MemberContext, Vector], Member]


@dataclass(frozen=True, slots=True, eq=False)
class LockstepResult:
    """The measurements of one run."""

    estimates: NDArray[np.float64]
    """Every member's estimate at the start and after each round, of shape (rounds + 1, n, d)."""
    models_sent: float
    """Per member and round."""
    lost: int
    """The number of calls that got no reply."""

    @property
    def deviation(self) -> Vector:
        """For each round, the norm of the members' deviation from their mean, relative to the start."""
        norms = np.linalg.norm(self.estimates - self.estimates.mean(axis=1, keepdims=True), axis=(1, 2))
        return np.asarray(norms / norms[0])

    @property
    def rho(self) -> float:
        """The mean contraction of the deviation per round. Valid only while the deviation exceeds rounding error."""
        return float(self.deviation[-1] ** (1 / (len(self.estimates) - 1)))

    @property
    def drift(self) -> Vector:
        """For each round, the RMS distance of the mean from the initial mean.

        The unit is the standard error of the mean of the n initial values.
        """
        means = self.estimates.mean(axis=1)
        unit = self.estimates[0].std(axis=0) / np.sqrt(self.estimates.shape[1])
        return np.asarray(np.sqrt((((means - means[0]) / unit) ** 2).mean(axis=1)))

    @property
    def error(self) -> Vector:
        """For each round, the norm of the members' distance from the initial mean, relative to the start."""
        norms = np.linalg.norm(self.estimates - self.estimates[0].mean(axis=0), axis=(1, 2))
        return np.asarray(norms / norms[0])


def run_lockstep(
    factory: MemberFactory, start: NDArray[np.float64], *, rounds: int, seed: int, loss: float = 0.0
) -> LockstepResult:
    """Run an algorithm in its own simulation. ``start`` has shape (n, d), with one row per member."""
    with deterministic_scheduling(seed):
        return trio.run(
            lambda: lockstep(factory, start, rounds=rounds, seed=seed, loss=loss), clock=SimClock()
        )


async def lockstep(
    factory: MemberFactory, start: NDArray[np.float64], *, rounds: int, seed: int, loss: float = 0.0
) -> LockstepResult:
    """Run an algorithm inside a running simulation. Each message is lost with probability ``loss``."""
    limits = Limits(peers_max=len(start))
    async with contextlib.AsyncExitStack() as stack:
        network = await stack.enter_async_context(
            open_sim_network(random.Random(f"{seed}/network"), limits=limits)
        )
        hosts = [
            await stack.enter_async_context(network.open_host(PeerId(f"member-{index}")))
            for index in range(len(start))
        ]
        members = []
        for index, host in enumerate(hosts):
            others = {other: peer.local for other, peer in enumerate(hosts) if other != index}
            member = factory(MemberContext(index, host, others, seed=seed, loss=loss), start[index])
            _serve(host, member, limits)
            members.append(member)
        history = [np.stack([member.estimate for member in members])]
        began_s = trio.current_time()
        for number in range(rounds):
            ends_s = began_s + (number + 1) * ROUND_S
            for member in members:
                member.begin(number)
            with trio.move_on_at(ends_s):
                async with trio.open_nursery() as talks:
                    for member in members:
                        talks.start_soon(member.communicate)
            await trio.sleep_until(ends_s)
            for member in members:
                member.end()
            history.append(np.stack([member.estimate for member in members]))
    return LockstepResult(
        estimates=np.stack(history),
        models_sent=sum(member.context.models_sent for member in members) / (len(members) * rounds),
        lost=sum(member.context.lost for member in members),
    )


def unpack(values: bytes) -> Vector:
    return np.frombuffer(values, dtype="<f8").astype(np.float64)


def mean_with(own: Vector, received: Mapping[int, Vector]) -> Vector:
    """Return the mean of ``own`` and the received values, summed in sender order."""
    return np.asarray(np.mean([own, *(received[sender] for sender in sorted(received))], axis=0))


def _serve(host: Transport, member: Member, limits: Limits) -> None:
    async def answer(peer: PeerId, request: Any) -> MixingMessage:
        return await member.answer(int(peer.removeprefix("member-")), request)

    def on_malformed(_: PeerId, error: MalformedMessage) -> None:
        raise error

    serve_calls(host, PROTOCOL, member.requests, answer, limits=limits, on_malformed=on_malformed)

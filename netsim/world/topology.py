"""Named graphs that restrict which members may mix (but not which may connect).

Every graph is connected, and is determined by its name, its size and the RNG state. In a directed graph, a
member pulls from its ``neighbours``.
"""

import math
import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NoReturn

import networkx as nx

from gossamer.common.errors import GossamerError

DRAWS_MAX = 100

type Graph = tuple[tuple[int, ...], ...]
"""The neighbours of each member, in ascending order."""


class TopologyError(GossamerError):
    """The topology name is unknown, or no such graph exists for this number of members."""


@dataclass(frozen=True, slots=True)
class Topology:
    """A graph over members 0..n-1, or a repeating sequence of graphs with one per round."""

    text: str
    """The name as requested, such as ``k-regular:4``."""
    phases: tuple[Graph, ...]
    """Round r uses phase ``r % len(phases)``. A static graph has one phase."""

    @property
    def members(self) -> int:
        return len(self.phases[0])

    def neighbours(self, index: int) -> tuple[int, ...]:
        """Return the members that ``index`` may mix with in any round."""
        return tuple(sorted({other for graph in self.phases for other in graph[index]}))

    def at(self, round_number: int) -> Topology:
        return Topology(self.text, (self.phases[round_number % len(self.phases)],))


def draw_topology(text: str, members: int, rng: random.Random) -> Topology:
    """Build the graph that ``text`` names over ``members`` members. Raises TopologyError.

    The names are ``full``, ``ring``, ``torus`` (as square as possible), ``k-regular:K`` (random, undirected),
    ``k-out:K`` (directed: the successor in a random ring and K - 1 others), ``exponential`` (directed: hops
    1, 2, 4, ...), ``one-peer-exponential`` (one of those hops per round), ``barabasi-albert:M`` (M edges per
    added node), and ``erdos-renyi`` or ``erdos-renyi:P`` (by default P = 2 ln n / n).
    """
    kind, _, argument = text.partition(":")
    if (builder := _KINDS.get(kind)) is None:
        raise TopologyError(
            f"there is no topology {text!r}",
            why="the topology decides which nodes mix, so guessing would change the results",
            fix="use one of " + ", ".join(_KINDS),
        )
    if members < 2:
        _impossible(text, members, "a single member has no neighbours", "use at least 2 members")
    return Topology(text, builder(_Request(text, argument, members, rng)))


def random_regular_graph(degree: int, members: int, rng: random.Random) -> Any:
    """Return a random regular graph, possibly disconnected. Requires degree < members and an even degree * members."""
    # networkx pairs stubs at random and restarts on a conflict, which never terminates for dense graphs.
    if degree > (members - 1) // 2:
        return nx.complement(nx.random_regular_graph(members - 1 - degree, members, seed=rng))
    return nx.random_regular_graph(degree, members, seed=rng)


@dataclass(frozen=True, slots=True)
class _Request:
    text: str
    argument: str
    members: int
    rng: random.Random

    def number(self, low: int, what: str) -> int:
        """Parse the argument as an integer in [``low``, members)."""
        try:
            value = int(self.argument)
        except ValueError:
            raise TopologyError(
                f"the topology {self.text!r} lacks a number",
                why=f"the number is {what}",
                fix=f"write for example {self.text.partition(':')[0]}:4",
            ) from None
        if not low <= value < self.members:
            _impossible(
                self.text,
                self.members,
                f"{what} must be at least {low} and less than the number of members",
                f"use a number from {low} to {self.members - 1}, or more members",
            )
        return value

    def check_no_argument(self) -> None:
        if ":" in self.text:
            kind = self.text.partition(":")[0]
            raise TopologyError(
                f"the topology {kind} takes no number", why="it follows from the size", fix=f"write {kind}"
            )

    def connected(self, draw: Callable[[], Any]) -> tuple[Graph]:
        for _ in range(DRAWS_MAX):
            graph = draw()
            if nx.is_connected(graph):
                return _phase(graph)
        _impossible(
            self.text,
            self.members,
            f"none of {DRAWS_MAX} drawn graphs was connected, and parts that never mix are separate swarms",
            "ask for more edges",
        )


def _full(request: _Request) -> tuple[Graph, ...]:
    request.check_no_argument()
    return _phase(nx.complete_graph(request.members))


def _ring(request: _Request) -> tuple[Graph, ...]:
    request.check_no_argument()
    return _phase(nx.cycle_graph(request.members))


def _torus(request: _Request) -> tuple[Graph, ...]:
    request.check_no_argument()
    members = request.members
    if not (side := _torus_side(members)):
        possible = (size for size in range(9, 2 * members + 9) if _torus_side(size))
        near = sorted(possible, key=lambda size: abs(size - members))
        _impossible(
            request.text,
            members,
            "a torus has two sides of at least 3 members",
            f"use {near[0]} or {near[1]} members",
        )
    # The labels are (row, column) pairs. Sorting them numbers the nodes 0..n-1 row by row.
    grid = nx.grid_2d_graph(side, members // side, periodic=True)
    return _phase(nx.convert_node_labels_to_integers(grid, ordering="sorted"))


def _k_regular(request: _Request) -> tuple[Graph, ...]:
    degree = request.number(1, "the number of neighbours")
    if degree * request.members % 2:
        _impossible(
            request.text,
            request.members,
            "each edge has two ends, so members times neighbours is even",
            f"use {request.members + 1} members or an even number of neighbours",
        )
    return request.connected(lambda: random_regular_graph(degree, request.members, request.rng))


def _k_out(request: _Request) -> tuple[Graph, ...]:
    degree = request.number(1, "the number of neighbours")
    ring = request.rng.sample(range(request.members), request.members)
    graph: list[tuple[int, ...]] = [()] * request.members
    for position, index in enumerate(ring):
        following = ring[(position + 1) % len(ring)]
        others = [other for other in range(request.members) if other not in (index, following)]
        graph[index] = tuple(sorted([following, *request.rng.sample(others, degree - 1)]))
    return (tuple(graph),)


def _exponential(request: _Request) -> tuple[Graph, ...]:
    request.check_no_argument()
    hops = _hops(request.members)
    return (
        tuple(
            tuple(sorted((index + hop) % request.members for hop in hops)) for index in range(request.members)
        ),
    )


def _one_peer_exponential(request: _Request) -> tuple[Graph, ...]:
    request.check_no_argument()
    return tuple(
        tuple(((index + hop) % request.members,) for index in range(request.members))
        for hop in _hops(request.members)
    )


def _barabasi_albert(request: _Request) -> tuple[Graph, ...]:
    edges = request.number(1, "the number of edges per added node")
    return request.connected(lambda: nx.barabasi_albert_graph(request.members, edges, seed=request.rng))


def _erdos_renyi(request: _Request) -> tuple[Graph, ...]:
    chance = 2 * math.log(request.members) / request.members
    if ":" in request.text:
        try:
            chance = float(request.argument)
        except ValueError:
            chance = math.nan
        if not 0 < chance <= 1:
            raise TopologyError(
                f"the topology {request.text!r} has no probability",
                why="the number is the chance of each edge, above 0 and at most 1",
                fix="write for example erdos-renyi:0.2, or erdos-renyi for 2 ln n / n",
            )
    return request.connected(lambda: nx.fast_gnp_random_graph(request.members, chance, seed=request.rng))


_KINDS: dict[str, Callable[[_Request], tuple[Graph, ...]]] = {
    "full": _full,
    "ring": _ring,
    "torus": _torus,
    "k-regular": _k_regular,
    "k-out": _k_out,
    "exponential": _exponential,
    "one-peer-exponential": _one_peer_exponential,
    "barabasi-albert": _barabasi_albert,
    "erdos-renyi": _erdos_renyi,
}


def _impossible(text: str, members: int, why: str, fix: str) -> NoReturn:
    raise TopologyError(f"there is no topology {text!r} over {members} members", why=why, fix=fix)


def _phase(graph: Any) -> tuple[Graph]:
    return (tuple(tuple(sorted(graph.adj[index])) for index in range(len(graph))),)


def _hops(members: int) -> list[int]:
    return [1 << power for power in range((members - 1).bit_length())]


def _torus_side(members: int) -> int:
    """Return the shorter side of the most nearly square torus, or 0 if there is none."""
    return next((side for side in range(math.isqrt(members), 2, -1) if members % side == 0), 0)

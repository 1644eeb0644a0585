"""Measure each averaging algorithm's convergence rate on the simulated network, and compute its theoretical rate.

rho is the factor by which the norm of the deviation from the mean shrinks per round. The variance ratio is
rho squared.

For a fixed graph, the theoretical rho is |lambda_2| of its mixing matrix. For a randomized algorithm, it is
the square root of the expected variance ratio of one round, starting from independent values; over many
rounds the typical ratio is slightly lower. Let f(k) = (1 - k/(n - 1)) / (k + 1) be the expected square of the
mean of one member and k of the n - 1 others. Then the variance ratio is:

* f(s) for random s-regular graphs, and f(1) for pairs;
* f(s) - f(s) (1 - f(s)) / n for pulls from s members, where the second term is the drift of the mean (rows
  are independent);
* the mean of f(K), with K binomial, for pushes to s members. Drift is not subtracted, so this is up to 1/n
  too high.
"""

from __future__ import annotations

import functools
import math
import random
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from benchmarks.mixing.epidemic import ELLocal, ELOracle
from benchmarks.mixing.lockstep import LockstepResult, MemberFactory, run_lockstep
from benchmarks.mixing.matrices import mixing_matrix, spectral_gap
from benchmarks.mixing.pairs import RandomMatching
from benchmarks.mixing.pulling import GraphGossip, RandomPull
from benchmarks.mixing.push_sum import PushSum
from gossamer.netsim.experiments.mixing_rates import lockstep_rho
from gossamer.netsim.world.topology import Topology, draw_topology

DIMENSION = 16
"""The length of each member's vector, enough to average out the randomness of single elements."""

EXACT = 1e-12
"""Deviations below this are rounding error."""

FAN_OUT_ROUNDS = 6

LOSS = 0.05
"""The message loss probability in the lossy push-sum runs."""

FIXED_GRAPHS = ("ring", "torus", "exponential", "k-regular:4", "barabasi-albert:2", "erdos-renyi")


@dataclass(frozen=True, slots=True)
class Scheme:
    """An averaging algorithm, configured for a given number of members."""

    name: str
    factory: MemberFactory
    rho: float
    """The theoretical rate, or 0 if the average becomes exact after finitely many rounds."""
    slowest_of: Topology | None = None
    """If set, start in this graph's slowest eigenmode, which shows the asymptotic rate immediately."""


@dataclass(frozen=True, slots=True)
class Rate:
    """A scheme's measurements, averaged over seeds."""

    scheme: str
    models_sent: float
    """Per member and round."""
    rho: float
    rho_theory: float
    exact_after: int | None
    """The round after which all members were equal, if theory predicts one. ``rho`` is then meaningless."""
    drift: float
    """The final drift of the mean, in standard errors (see ``LockstepResult.drift``)."""


def mixing_rates(members: int, *, rounds: int = 20, seeds: int = 3) -> list[Rate]:
    """Measure every scheme. ``members`` must allow a torus and 4-regular graphs."""
    rng = random.Random(members)
    schemes = [on_graph(draw_topology(text, members, rng)) for text in FIXED_GRAPHS]
    schemes += [one_peer_exponential(members), matching(members)]
    for s in (1, 4):
        schemes += [oracle(members, s), local(members, s), pull(members, s)]
    return [measure(scheme, members, rounds=rounds, seeds=seeds) for scheme in schemes]


def fan_out_rates(
    members: int, fan_outs: Sequence[int], *, rounds: int = FAN_OUT_ROUNDS, seeds: int = 3
) -> dict[int, list[Rate]]:
    """Measure EL-Local, random pull, EL-Oracle and (if s > 1) a fixed s-regular graph, for each fan-out s.

    A fixed graph converges more slowly each round, so its rate depends on ``rounds``. s * members must be even.
    """
    table = {}
    for s in fan_outs:
        schemes = [local(members, s), pull(members, s), oracle(members, s)]
        if s > 1:
            topology = draw_topology(f"k-regular:{s}", members, random.Random(s))
            schemes.append(on_graph_from_random_start(topology, rounds))
        table[s] = [measure(scheme, members, rounds=rounds, seeds=seeds) for scheme in schemes]
    return table


def curves(members: int, *, rounds: int, seed: int) -> dict[str, LockstepResult]:
    """Run each kind of scheme once from the same random values, for plotting."""
    rng = random.Random(seed)
    start = _random_start(members, seed)
    graphs = [draw_topology(text, members, rng) for text in ("ring", "torus", "exponential")]
    schemes = [on_graph(graph) for graph in graphs]
    schemes += [
        one_peer_exponential(members),
        matching(members),
        local(members, 1),
        pull(members, 1),
        pull(members, 4),
    ]
    outcomes = {
        scheme.name: run_lockstep(scheme.factory, start, rounds=rounds, seed=seed) for scheme in schemes
    }
    digraph = draw_topology("k-out:2", members, rng)
    for name, keep in (("lost mass is gone", False), ("kept until acknowledged", True)):
        factory = functools.partial(PushSum, topology=digraph, keep=keep)
        outcomes[f"push-sum, {LOSS:.0%} lost, {name}"] = run_lockstep(
            factory, start, rounds=rounds, seed=seed, loss=LOSS
        )
    return outcomes


def measure(scheme: Scheme, members: int, *, rounds: int, seeds: int) -> Rate:
    """Run ``scheme`` once per seed, or only once if it starts in a slowest eigenmode."""
    outcomes = [
        run_lockstep(
            scheme.factory,
            _slowest_start(scheme.slowest_of, seed) if scheme.slowest_of else _random_start(members, seed),
            rounds=rounds,
            seed=seed,
        )
        for seed in range(1 if scheme.slowest_of else seeds)
    ]
    exact_after = None
    if not scheme.rho:
        exact_after = max(int(np.argmax(outcome.deviation < EXACT)) for outcome in outcomes)
    return Rate(
        scheme=scheme.name,
        models_sent=float(np.mean([outcome.models_sent for outcome in outcomes])),
        rho=math.prod(outcome.rho for outcome in outcomes) ** (1 / len(outcomes)),
        rho_theory=scheme.rho,
        exact_after=exact_after,
        drift=float(np.sqrt(np.mean([outcome.drift[-1] ** 2 for outcome in outcomes]))),
    )


def on_graph(topology: Topology) -> Scheme:
    """Return gossip with Metropolis weights on a fixed graph, whose rate is |lambda_2|."""
    factory = functools.partial(GraphGossip, topology=topology, weights="metropolis")
    return Scheme(topology.text, factory, 1 - spectral_gap(topology, "metropolis"), topology)


def on_graph_from_random_start(topology: Topology, rounds: int) -> Scheme:
    """Like ``on_graph``, but from independent values, where r rounds leave a variance of |W^r - J|_F^2 / (n - 1)."""
    matrix = np.linalg.matrix_power(mixing_matrix(topology, "metropolis"), rounds)
    variance = np.square(matrix - 1 / len(matrix)).sum() / (len(matrix) - 1)
    factory = functools.partial(GraphGossip, topology=topology, weights="metropolis")
    return Scheme(f"fixed {topology.text}", factory, float(variance ** (1 / (2 * rounds))))


def one_peer_exponential(members: int) -> Scheme:
    """Return one-peer exponential averaging, which is exact if ``members`` is a power of two."""
    topology = draw_topology("one-peer-exponential", members, random.Random(0))
    exact = np.abs(mixing_matrix(topology, "uniform") - 1 / members).max() < EXACT
    factory = functools.partial(GraphGossip, topology=topology, weights="uniform")
    return Scheme(topology.text, factory, 0.0 if exact else 1 - spectral_gap(topology, "uniform"))


def matching(members: int) -> Scheme:
    return Scheme("random matching", RandomMatching, math.sqrt(_mean_of(members, 1)))


def oracle(members: int, s: int) -> Scheme:
    return Scheme(f"EL-Oracle s={s}", functools.partial(ELOracle, s=s), math.sqrt(_mean_of(members, s)))


def local(members: int, s: int) -> Scheme:
    chance = s / (members - 1)
    variance = sum(
        math.comb(members - 1, k) * chance**k * (1 - chance) ** (members - 1 - k) * _mean_of(members, k)
        for k in range(members)
    )
    return Scheme(f"EL-Local s={s}", functools.partial(ELLocal, s=s), math.sqrt(variance))


def pull(members: int, s: int) -> Scheme:
    return Scheme(f"random pull s={s}", functools.partial(RandomPull, s=s), lockstep_rho(members, s))


def _mean_of(members: int, k: int) -> float:
    """Return f(k), as defined in the module docstring."""
    return (1 - k / (members - 1)) / (k + 1)


def _random_start(members: int, seed: int) -> NDArray[np.float64]:
    return np.random.default_rng([members, seed]).normal(size=(members, DIMENSION))


def _slowest_start(topology: Topology, seed: int) -> NDArray[np.float64]:
    """Return values along the eigenvector of |lambda_2|, with a random scale and offset for each element."""
    values, vectors = np.linalg.eig(mixing_matrix(topology, "metropolis"))
    mode = vectors[:, np.argsort(np.abs(values))[-2]].real
    lengths, means = np.random.default_rng([topology.members, seed]).normal(size=(2, DIMENSION))
    return np.asarray(np.outer(mode, lengths) + means)

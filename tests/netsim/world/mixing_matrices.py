"""The mixing matrices of a topology, which predict how fast its members agree."""

import math
from typing import Literal

import numpy as np
from numpy.typing import NDArray

from gossamer.netsim.world.topology import Topology

type Weights = Literal["metropolis", "uniform"]
"""A neighbour's weight is 1/(1 + d). d is the larger of the two degrees, or for ``uniform`` the member's own."""


def mixing_row(topology: Topology, index: int, weights: Weights, round_number: int = 0) -> dict[int, float]:
    """Return the weight that ``index`` gives each neighbour in one round, followed by its own weight."""
    graph = topology.phases[round_number % len(topology.phases)]
    degree = len(graph[index])
    row = {
        other: 1 / (1 + (degree if weights == "uniform" else max(degree, len(graph[other]))))
        for other in graph[index]
    }
    row[index] = 1 - math.fsum(row.values())
    return row


def mixing_matrix(topology: Topology, weights: Weights) -> NDArray[np.float64]:
    """Return the (n, n) matrix W such that ``x <- W x`` applies every phase once.

    Rows sum to 1. Columns do too, which preserves the mean, for ``metropolis`` on an undirected graph and
    for any graph whose in- and out-degrees are all equal.
    """
    product = np.eye(topology.members)
    for number in range(len(topology.phases)):
        matrix = np.zeros_like(product)
        for index in range(topology.members):
            for other, weight in mixing_row(topology, index, weights, number).items():
                matrix[index, other] = weight
        product = matrix @ product
    return product


def spectral_gap(topology: Topology, weights: Weights) -> float:
    """Return 1 - |lambda_2| of W, using the geometric mean per phase."""
    moduli = np.sort(np.abs(np.linalg.eigvals(mixing_matrix(topology, weights))))
    return float(1.0 - moduli[-2] ** (1 / len(topology.phases)))

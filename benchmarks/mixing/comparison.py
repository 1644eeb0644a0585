"""Add published averaging algorithms to the table of the ``paper/mixing-rates`` experiment, for comparison."""

from __future__ import annotations

import itertools
from collections.abc import Sequence

from benchmarks.mixing import rates
from gossamer.netsim.experiments.mixing_rates import ROUNDS

FAN_OUTS = (1, 4)
SEEDS = 3


def with_comparison_rows(
    table: Sequence[Sequence[str]], *, rounds: int = ROUNDS, seeds: int = SEEDS
) -> list[Sequence[str]]:
    """Return the experiment's ``table`` with the other algorithms' rows after those of each swarm size."""
    header, *rows = table
    extended = [header]
    for members, group in itertools.groupby(rows, key=lambda row: row[0]):
        extended += [*group, *_comparison_rows(int(members), rounds, seeds)]
    return extended


def _comparison_rows(members: int, rounds: int, seeds: int) -> list[tuple[str, ...]]:
    schemes = [rates.one_peer_exponential(members), rates.matching(members)]
    for s in FAN_OUTS:
        schemes += [rates.oracle(members, s), rates.local(members, s), rates.pull(members, s)]
    rows: list[tuple[str, ...]] = []
    for scheme in schemes:
        rate = rates.measure(scheme, members, rounds=rounds, seeds=seeds)
        exact = f"exact after {rate.exact_after}" if rate.exact_after else ""
        rows.append(
            (
                str(members),
                rate.scheme,
                f"{rate.models_sent:.3g}",
                exact or f"{rate.rho:.3f}",
                "exact" if exact else f"{rate.rho_theory:.3f}",
                "-" if exact else f"{rate.rho ** (1 / rate.models_sent):.3f}",
                f"{rate.drift:.2f}" if rate.drift > 1e-9 else "no",
            )
        )
    return rows

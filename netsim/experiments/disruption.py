"""The criterion of ``paper/disruption``: if a fifth of the nodes fail, lost connectivity costs more than lost data.

See Palmieri, Boldrini, Valerio, Passarella, Conti (arXiv 2310.02986, and 2405.02377 with Kertesz). Variants
are named ``DATA GRAPH VICTIMS``. All nodes hold the same amount of data, so the cost of lost connectivity is
the difference between removing the ``hubs`` of a Barabasi-Albert graph and removing ``random`` nodes from a
graph that stays connected.
"""

import re
import statistics
from collections.abc import Mapping, Sequence

from gossamer.netsim.experiments.verdict import ExperimentVerdict, VariantResults, format_range
from gossamer.netsim.results import SeedResult

NAME = re.compile(r"[^ ]+ [^ ]+ [^ ]+")

HUB_GRAPH = "barabasi-albert"
WELL_CONNECTED = ("k-regular", "full")
"""Graphs that stay connected when a random fifth of the nodes is removed."""
COST_RATIO_MIN = 2.0
COST_MIN = 0.01
"""Smaller costs are noise, given 180 held-out examples and a mean over many nodes."""
RETAINED_MIN = 0.7
"""The fraction of the undisturbed accuracy that survivors must retain even after losing the hubs."""


def judge(results: Sequence[SeedResult]) -> ExperimentVerdict:
    """Check that losing hubs is costly, while losing random nodes of a well-connected graph is nearly free."""
    by_variant = VariantResults(results)
    table: list[tuple[str, ...]] = [("data", "graph", "nodes removed", "accuracy of the survivors", "cost")]
    costs: dict[str, list[float]] = {}
    for variant in by_variant.variants:
        setting, victims = variant.rsplit(" ", 1)
        before, after = (by_variant.by_seed(name, "local_accuracy") for name in (f"{setting} none", variant))
        costs[variant] = [before[seed] - after[seed] for seed in after if seed in before]
        cost = "" if victims == "none" else format_range(costs[variant], "+.3f")
        table.append((*setting.split(" "), victims, by_variant.format_range(variant, "local_accuracy"), cost))
    kinds = list(dict.fromkeys(variant.split(" ")[0] for variant in by_variant.variants))
    parts = [_judge_data_kind(by_variant, costs, kind) for kind in kinds]
    return ExperimentVerdict(
        passed=bool(parts) and all(passed for passed, _ in parts),
        table=tuple(table),
        sentence="accuracy lost by removing a fifth of the nodes: " + "; ".join(text for _, text in parts),
    )


def _judge_data_kind(
    by_variant: VariantResults, costs: Mapping[str, Sequence[float]], kind: str
) -> tuple[bool, str]:
    data = max(_mean(costs.get(f"{kind} {graph} random", ())) for graph in WELL_CONNECTED)
    hubs = f"{kind} {HUB_GRAPH} hubs"
    cost = _mean(costs.get(hubs, ()))
    undisturbed = by_variant.median(f"{kind} {HUB_GRAPH} none", "local_accuracy")
    retained = by_variant.median(hubs, "local_accuracy") / undisturbed
    passed = (
        cost - max(0.0, data) >= max(COST_MIN, COST_RATIO_MIN * data)
        and cost > _mean(costs.get(f"{kind} {HUB_GRAPH} random", ()))
        and retained >= RETAINED_MIN
    )
    text = (
        f"with {kind} data, at most {data:+.3f} if the graph stays connected and {cost:+.3f} for the hubs of a "
        f"Barabasi-Albert graph, whose survivors retain {retained:.0%} of their accuracy"
    )
    return passed, text


def _mean(values: Sequence[float]) -> float:
    return statistics.fmean(values) if values else 0.0

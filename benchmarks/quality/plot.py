"""Plot a table of ``benchmarks.quality.methods``, without using matplotlib's global state."""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from pathlib import Path

from matplotlib.figure import Figure
from matplotlib.ticker import LogLocator, NullFormatter, StrMethodFormatter

from benchmarks.quality.trials import TrialResult
from gossamer.netsim.report.plots import COLOURS, DPI

INCHES = (32 / 3, 4.6)


def draw(
    outcomes: Mapping[str, Sequence[TrialResult]], out: Path, *, baseline: str, highlighted: str
) -> None:
    """Plot loss against traffic and against time. Error bars span the best and the worst seed."""
    figure = Figure(figsize=INCHES, dpi=DPI, layout="constrained")
    traffic_axes, time_axes = figure.subplots(1, 2, sharey=True)
    baseline_loss = statistics.fmean(outcome.loss for outcome in outcomes[baseline])
    traffic_axes.set_xlabel("MB sent per node, everything included", fontsize=9)
    time_axes.set_xlabel("seconds over home links of 20 Mbit/s", fontsize=9)
    for axes in (traffic_axes, time_axes):
        axes.axhline(baseline_loss, color="#777777", linewidth=0.9, linestyle="--")
        axes.set_xscale("log")
        # These ticks stay few and integral whether the axis spans one decade or three.
        axes.xaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
        axes.xaxis.set_major_formatter(StrMethodFormatter("{x:,.0f}"))
        axes.xaxis.set_minor_formatter(NullFormatter())
        axes.grid(color="#DDDDDD", linewidth=0.6)
        axes.spines[["top", "right"]].set_visible(False)
        axes.tick_params(labelsize=8)
    traffic_axes.set_ylabel("held-out loss, nats per byte", fontsize=9)
    for number, (name, results) in enumerate(outcomes.items()):
        losses = [outcome.loss for outcome in results]
        mean_loss = statistics.fmean(losses)
        bar = [[mean_loss - min(losses)], [max(losses) - mean_loss]]
        style = {
            "color": COLOURS[number % len(COLOURS)],
            "marker": "*" if name == highlighted else "os^DvP"[number // len(COLOURS) % 6],
            "markersize": 12 if name == highlighted else 6,
            "linestyle": "none",
            "label": name,
        }
        bytes_sent = statistics.fmean(outcome.bytes_per_node for outcome in results)
        if bytes_sent:
            traffic_axes.errorbar([bytes_sent / 1e6], [mean_loss], yerr=bar, **style)
        time_axes.errorbar(
            [statistics.fmean(outcome.time_s for outcome in results)], [mean_loss], yerr=bar, **style
        )
    figure.legend(
        *time_axes.get_legend_handles_labels(), loc="outside right upper", fontsize=8, frameon=False
    )
    out.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(out)

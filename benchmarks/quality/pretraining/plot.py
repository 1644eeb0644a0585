"""Draws the held-out loss against the hours, for one machine and for swarms."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean

from matplotlib import rc_context
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks.quality.worth.store import Outcome

LOSS_RANGE = 1.0
"""The height of the plot in nats. Early losses are far higher, and would hide the differences at the end."""
LABEL_ROOM = 0.2
"""The nats below the lowest loss, where the labels stand."""


@dataclass(frozen=True, slots=True)
class Curve:
    label: str
    hours: list[float]
    losses: list[float]

    @classmethod
    def mean_of(cls, label: str, outcomes: Sequence[Outcome], time_s: float) -> Curve:
        """Average the seeds of a run that takes ``time_s``. Exits if one was stored without its curve."""
        if not all(each.curve for each in outcomes):
            raise SystemExit(f"no curve is stored for {label}; measure it again with --kept NEW_FILE")
        points = zip(*(each.curve for each in outcomes), strict=True)
        return cls(
            label,
            hours=[share * time_s / 3600 for share, _ in outcomes[0].curve],
            losses=[fmean(loss for _, loss in seeds) for seeds in points],
        )


def draw(alone: Sequence[Curve], swarms: Sequence[Curve], file: Path) -> None:
    figure = Figure(figsize=(8, 3.8), layout="constrained")
    axes = figure.subplots()
    for curve in alone:
        _draw_curve(axes, curve, "dimgray")
    for number, curve in enumerate(swarms):
        _draw_curve(axes, curve, f"C{number}")
    bottom = min(curve.losses[-1] for curve in (*alone, *swarms)) - LABEL_ROOM
    axes.set_ylim(bottom, bottom + LOSS_RANGE)
    axes.set_xlim(left=0)
    axes.set_title("Simulated pretraining: a tiny model with a large model's timing", loc="left")
    axes.set_xlabel("Hours")
    axes.set_ylabel("Held-out loss")
    axes.grid(alpha=0.2)
    axes.spines[["top", "right"]].set_visible(False)
    # Without a date or random ids, the same results give the same file.
    with rc_context({"svg.hashsalt": "gossamer", "svg.fonttype": "none"}):
        figure.savefig(file, format="svg", metadata={"Date": None})


def _draw_curve(axes: Axes, curve: Curve, color: str) -> None:
    axes.plot(curve.hours, curve.losses, color=color, marker="o", markevery=[-1])
    axes.annotate(
        f"{curve.label}\n{curve.hours[-1]:.0f} hours",
        (curve.hours[-1], curve.losses[-1]),
        xytext=(0, -7),
        textcoords="offset points",
        horizontalalignment="center",
        verticalalignment="top",
        color=color,
    )

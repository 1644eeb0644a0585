"""Plot a results file over virtual time. The file is streamed, and matplotlib's global state is left alone."""

import math
import statistics
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from matplotlib import rc_context
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import FuncFormatter, MaxNLocator
from numpy.typing import NDArray

from gossamer.common.errors import GossamerError
from gossamer.netsim.plan.registry import parse_scenario
from gossamer.netsim.report.plot_data import Group, PlotData, TimePoint, read_plot_data
from gossamer.netsim.results import read_header
from gossamer.netsim.scenario import Scenario

COLOURS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000")
"""Okabe and Ito's colour-blind-safe palette."""
STYLES = ("-", "--", ":")
BANDS_MAX = 7
"""With more groups, percentile bands would overlap and are omitted."""
INCHES, DPI = (32 / 3, 8.0), 150
"""1600 x 1200 pixels."""
SUFFIXES = (".png", ".svg", ".pdf")
DOWN = ("kill", "power-cut", "leave")
"""Faults that take a machine down until it restarts."""
INSTANTANEOUS = ("break", "bit-flip", "join", "crash")
COMMIT = "commit"
NON_FAULTS = ("start", "stop", "heal", "phase", COMMIT)

type _Metric = Callable[[TimePoint], list[float]]
type Bars = dict[str, list[tuple[float, float]]]
"""Fault kind -> (start, end) intervals in seconds."""


def plot_results(results: Path, out: Path) -> None:
    """Plot ``results`` to ``out``, a .png, .svg or .pdf file. Raises ResultsError or GossamerError."""
    if out.suffix not in SUFFIXES:
        raise GossamerError(
            f"cannot draw into {out}",
            why=f"the file name determines the image format and must end in {', '.join(SUFFIXES)}",
            fix=f"--out {out.with_suffix('.png')}",
        )
    scenario = parse_scenario(read_header(results).scenario, origin=f"in {results}")
    data = read_plot_data(results, scenario)
    figure = _figure(data, scenario)
    try:
        with rc_context({"svg.fonttype": "none", "svg.hashsalt": scenario.name}):
            figure.savefig(out, dpi=DPI, metadata={"Date": None} if out.suffix == ".svg" else None)
    except OSError as error:
        raise GossamerError(
            f"cannot write {out}: {error.strerror}",
            why="the plot is saved to this file",
            fix="name a file in a folder that exists: --out FILE.png",
        ) from error


@dataclass(frozen=True, slots=True)
class _GroupStyle:
    group: Group
    colour: str
    dash: str
    banded: bool


def _figure(data: PlotData, scenario: Scenario) -> Figure:
    figure = Figure(figsize=INCHES, dpi=DPI, layout="constrained")
    bars, marks = _faults(data)
    kinds = sorted([*bars, *(kind for kind in marks if kind not in bars)], key=lambda kind: kind != COMMIT)
    labelled = any(moment.accuracies for moments in data.moments.values() for moment in moments.values())
    heights = {"loss": 3.0} | ({"accuracy": 2.2} if labelled else {})
    heights |= {"dispersion": 1.6, "rate": 1.6, "members": 1.6, "faults": 0.35 + 0.24 * max(1, len(kinds))}
    panels = dict(
        zip(
            heights,
            figure.subplots(len(heights), 1, sharex=True, height_ratios=list(heights.values())),
            strict=True,
        )
    )
    for number, (group, moments) in enumerate(data.moments.items()):
        style = _GroupStyle(
            group=group,
            colour=COLOURS[number % len(COLOURS)],
            dash=STYLES[number // len(COLOURS) % len(STYLES)],
            banded=len(data.moments) <= BANDS_MAX,
        )
        _draw_spread(panels["loss"], moments, lambda moment: moment.losses, style)
        _draw_merged(panels["loss"], moments, lambda moment: moment.merged_losses, style)
        _draw_spread(panels["dispersion"], moments, lambda moment: moment.dispersions, style)
        _draw_spread(panels["rate"], moments, lambda moment: moment.rates, style)
        _draw_members(panels["members"], moments, style)
        if labelled:
            _draw_spread(panels["accuracy"], moments, lambda moment: moment.accuracies, style)
            _draw_merged(panels["accuracy"], moments, lambda moment: moment.merged_accuracies, style)
    for name, (label, what) in _PANELS.items():
        if name in panels:
            _label(panels[name], label, what)
    for name in ("loss", "dispersion"):
        _scale(panels[name])
    panels["rate"].set_ylim(bottom=0)
    _bytes_axis(panels["rate"])
    panels["members"].set_ylim(bottom=0)
    panels["members"].yaxis.set_major_locator(MaxNLocator(integer=True, nbins=5))
    _draw_faults(panels["faults"], kinds, bars, marks)
    panels["faults"].set_title(f"what happened in {data.first}", loc="left", fontsize=8, color="#555555")
    _draw_phases(panels.values(), data)
    _time_axis(panels["faults"], data.ends_s)
    if len(data.moments) > 1:
        handles = panels["loss"].get_legend_handles_labels()
        figure.legend(*handles, loc="outside right upper", fontsize=8, frameon=False)
    figure.align_ylabels(list(panels.values()))
    figure.suptitle(_title(data, scenario), x=0.01, ha="left", fontsize=11, fontweight="bold")
    return figure


_SPREAD = "median over nodes; band: 10th to 90th percentile; thin line: averaged weights"

_PANELS = {
    "loss": ("loss", _SPREAD),
    "accuracy": ("accuracy", _SPREAD),
    "dispersion": ("dispersion", "relative distance of the nodes' weights from their mean"),
    "rate": ("sent per node", "bytes per second, mean over the nodes that are up"),
    "members": ("machines", "solid: up; dashed: believed alive, median over nodes; dotted: minimum"),
}
"""The y-axis label and the title of each panel."""


def _draw_spread(axes: Axes, moments: dict[float, TimePoint], metric: _Metric, style: _GroupStyle) -> None:
    """Draw the median over time, with a band from the 10th to the 90th percentile."""
    times = list(moments)
    values = [metric(moment) for moment in moments.values()]
    if not any(values):
        return
    low, middle, high = np.array([np.percentile(some or [math.nan], (10, 50, 90)) for some in values]).T
    axes.plot(times, middle, label=style.group, linewidth=1.4, color=style.colour, linestyle=style.dash)
    if style.banded:
        axes.fill_between(times, low, high, color=style.colour, alpha=0.18, linewidth=0)


def _draw_merged(axes: Axes, moments: dict[float, TimePoint], metric: _Metric, style: _GroupStyle) -> None:
    if not any(values := [metric(moment) for moment in moments.values()]):
        return
    merged = [statistics.median(some or [math.nan]) for some in values]
    axes.plot(list(moments), merged, color=style.colour, linestyle=style.dash, linewidth=0.7)


def _draw_members(axes: Axes, moments: dict[float, TimePoint], style: _GroupStyle) -> None:
    colour = style.colour
    times = list(moments)
    axes.plot(
        times, [statistics.fmean(moment.up) for moment in moments.values()], color=colour, linewidth=1.6
    )
    seen = [moment.seen or [math.nan] for moment in moments.values()]
    axes.plot(times, [statistics.median(some) for some in seen], color=colour, linestyle="--", linewidth=1.0)
    axes.plot(times, [min(some) for some in seen], color=colour, linestyle=":", linewidth=1.0)


def _draw_faults(axes: Axes, kinds: Sequence[str], bars: Bars, marks: dict[str, list[float]]) -> None:
    """Draw one row per kind of event, with bars for intervals and ticks for instants."""
    for row, kind in enumerate(kinds):
        colour = "#009E73" if kind == COMMIT else "#D55E00"
        spans = [(begins_s, ends_s - begins_s) for begins_s, ends_s in bars.get(kind, ())]
        axes.broken_barh(spans, (row - 0.35, 0.7), facecolors=colour, alpha=0.45, linewidth=0.8)
        axes.plot(
            marks.get(kind, []),
            [row] * len(marks.get(kind, [])),
            "|",
            color=colour,
            markersize=7,
            markeredgewidth=1.2,
        )
    axes.set_yticks(range(len(kinds)), kinds, fontsize=8)
    axes.set_ylim(max(1, len(kinds)) - 0.4, -0.6)
    axes.grid(axis="x", color="#DDDDDD", linewidth=0.6)
    axes.spines[["top", "right", "left"]].set_visible(False)
    axes.tick_params(axis="y", length=0)


def _draw_phases(panels: Iterable[Axes], data: PlotData) -> None:
    """Shade the liveness phase in all panels."""
    for event in data.events:
        if event.what == "phase":
            for number, axes in enumerate(panels):
                axes.axvspan(event.at_s, data.ends_s, color="#000000", alpha=0.06, linewidth=0)
                if not number:
                    axes.text(
                        event.at_s, 0.99, " no more faults", transform=axes.get_xaxis_transform(),
                        fontsize=8, color="#555555", va="top",
                    )  # fmt: skip


def _faults(data: PlotData) -> tuple[Bars, dict[str, list[float]]]:
    """Return the intervals and the instants of events, by kind. Commits are instants and come first."""
    marks: dict[str, list[float]] = defaultdict(list)
    bars: Bars = defaultdict(list)
    for event in data.events:
        if event.what == COMMIT:
            marks[COMMIT].append(event.at_s)
    for event in data.events:
        if event.what in NON_FAULTS:
            continue
        if event.what in INSTANTANEOUS:
            marks[event.what].append(event.at_s)
        elif event.what in DOWN and event.until_s is None:
            for machine in event.machines:
                if (restart_s := _restart_time_s(data, machine, event.at_s)) is None:
                    marks[event.what].append(event.at_s)
                else:
                    bars[event.what].append((event.at_s, restart_s))
        else:
            bars[event.what].append((event.at_s, data.ends_s if event.until_s is None else event.until_s))
    return bars, marks


def _restart_time_s(data: PlotData, machine: int, down_s: float) -> float | None:
    starts = (event for event in data.events if event.what == "start" and machine in event.machines)
    return next((event.at_s for event in starts if event.at_s > down_s), None)


def _label(axes: Axes, name: str, what: str) -> None:
    axes.set_ylabel(name, fontsize=9)
    axes.set_title(what, loc="left", fontsize=8, color="#555555")
    axes.grid(color="#DDDDDD", linewidth=0.6)
    axes.set_axisbelow(True)
    axes.spines[["top", "right"]].set_visible(False)
    axes.tick_params(labelsize=8)


def _scale(axes: Axes) -> None:
    """Use a logarithmic y-axis if the values span more than a decade."""
    values: list[NDArray[np.float64]] = [
        np.asarray(line.get_ydata(), dtype=float) for line in axes.get_lines()
    ]
    drawn = np.concatenate(values) if values else np.array([1.0])
    positive = drawn[drawn > 0]
    if len(positive) and positive.max() > 10 * positive.min():
        axes.set_yscale("log", nonpositive="clip")
        axes.set_ylim(positive.min() / 1.5, positive.max() * 1.5)
    else:
        axes.set_ylim(bottom=0)


def _time_axis(axes: Axes, ends_s: float) -> None:
    unit, seconds = (
        ("hours", 3600.0) if ends_s > 3 * 3600 else ("minutes", 60.0) if ends_s > 300 else ("seconds", 1.0)
    )
    axes.set_xlim(0, ends_s)
    steps = MaxNLocator(nbins=12, steps=[1, 2, 2.5, 5, 6, 10])
    axes.set_xticks(
        [tick * seconds for tick in steps.tick_values(0, ends_s / seconds) if tick * seconds <= ends_s]
    )
    axes.xaxis.set_major_formatter(FuncFormatter(lambda at_s, _: f"{at_s / seconds:g}"))
    axes.set_xlabel(f"virtual time, {unit}", fontsize=9)
    axes.tick_params(axis="x", labelsize=8)


def _bytes_axis(axes: Axes) -> None:
    """Put the y-axis ticks at round numbers of a suitable unit."""
    top = axes.get_ylim()[1]
    unit, size = next(((unit, size) for unit, size in _UNITS if top >= 2 * size), _UNITS[-1])
    ticks = MaxNLocator(nbins=4).tick_values(0, top / size)
    axes.set_yticks([tick * size for tick in ticks if tick * size <= top])
    axes.yaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value / size:g} {unit}"))


_UNITS = (("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10), ("B", 1))


def _title(data: PlotData, scenario: Scenario) -> str:
    ended = {verdict: count for verdict, count in data.verdicts.items() if count}
    match sum(ended.values()):
        case 0:
            seeds = "no seed has ended"
        case 1:
            seeds = f"1 seed {next(iter(ended))}"
        case total:
            seeds = f"{total} seeds: {', '.join(f'{count} {verdict}' for verdict, count in ended.items())}"
    return f"{scenario.name}   {scenario.nodes} nodes   {seeds}"

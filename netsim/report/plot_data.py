"""Read a results file and group its samples for plotting."""

from collections import defaultdict
from dataclasses import dataclass, field
from pathlib import Path

from gossamer.netsim.results import Event, ResultsError, Sample, SeedResult, read_lines
from gossamer.netsim.scenario import Scenario

type Group = str
"""The label of a set of samples drawn in one colour: a variant, a seed, or all seeds."""
SEEDS_APART_MAX = 5
"""Larger numbers of seeds are drawn as one group."""


@dataclass(slots=True)
class TimePoint:
    """All samples of one group at one time."""

    losses: list[float] = field(default_factory=list)
    """One value per node and seed."""
    accuracies: list[float] = field(default_factory=list)
    """One value per node and seed. Empty without labelled data."""
    merged_losses: list[float] = field(default_factory=list)
    """The loss of the averaged model, one value per seed."""
    merged_accuracies: list[float] = field(default_factory=list)
    dispersions: list[float] = field(default_factory=list)
    rates: list[float] = field(default_factory=list)
    """Bytes sent per second and running node, one value per seed."""
    up: list[int] = field(default_factory=list)
    seen: list[float] = field(default_factory=list)


@dataclass(slots=True)
class PlotData:
    moments: dict[Group, dict[float, TimePoint]]
    events: list[Event]
    """The events of the first seed only."""
    first: str
    """The label of that seed."""
    verdicts: dict[str, int]
    ends_s: float


def read_plot_data(results: Path, scenario: Scenario) -> PlotData:
    grouped = _grouping(results)
    moments: dict[Group, dict[float, TimePoint]] = defaultdict(lambda: defaultdict(TimePoint))
    before: dict[tuple[str, int], Sample] = {}
    verdicts = {"passed": 0, "failed": 0}
    events: list[Event] = []
    first: tuple[str, int] | None = None
    for line in read_lines(results):
        key = (line.variant, line.seed)
        first = first or key
        match line:
            case SeedResult():
                verdicts[line.verdict] += 1
            case Event() if key == first:
                events.append(line)
            case Sample():
                at_s = round(line.at_s / scenario.sample_every_s) * scenario.sample_every_s
                _gather(moments[grouped[key]][at_s], line, before.get(key))
                before[key] = line
    if not moments:
        raise ResultsError(
            f"there is nothing to draw in {results}",
            why="the file contains no samples",
            fix="gossamer sim run, with a --duration that covers several samples",
        )
    assert first is not None
    return PlotData(
        moments={group: dict(sorted(moments[group].items())) for group in dict.fromkeys(grouped.values())},
        events=events,
        first=f"seed {first[1]}" + (f" of {first[0]}" if first[0] else ""),
        verdicts=verdicts,
        ends_s=max(scenario.sample_every_s, *(at_s for times in moments.values() for at_s in times)),
    )


def _grouping(results: Path) -> dict[tuple[str, int], Group]:
    """Map each (variant, seed) to its group, in file order."""
    keys = dict.fromkeys(
        (line.variant, line.seed) for line in read_lines(results) if isinstance(line, Sample)
    )
    if any(variant for variant, _ in keys):
        return {(variant, seed): variant for variant, seed in keys}
    if len(keys) <= SEEDS_APART_MAX:
        return {(variant, seed): f"seed {seed}" for variant, seed in keys}
    return dict.fromkeys(keys, f"{len(keys)} seeds")


def _gather(moment: TimePoint, sample: Sample, before: Sample | None) -> None:
    moment.losses += [loss for loss in sample.loss if loss is not None]
    moment.accuracies += [accuracy for accuracy in sample.accuracy if accuracy is not None]
    if sample.merged_loss is not None:
        moment.merged_losses.append(sample.merged_loss)
    if sample.merged_accuracy is not None:
        moment.merged_accuracies.append(sample.merged_accuracy)
    if sample.dispersion is not None and sample.up > 1:
        moment.dispersions.append(sample.dispersion)
    moment.up.append(sample.up)
    moment.seen += [seen for seen in sample.seen if seen is not None]
    if before is not None and sample.at_s > before.at_s:
        sent = sum(sample.bytes_sent) - sum(before.bytes_sent)
        node_s = (sample.at_s - before.at_s) * max(1, sample.up + before.up) / 2
        moment.rates.append(sent / node_s)

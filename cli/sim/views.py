"""Render simulation results, event timelines and the list of scenarios."""

import math
import statistics
from collections.abc import Callable, Sequence

import msgspec
from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from gossamer.cli.common import CommandContext
from gossamer.cli.sim.progress_view import seed_text
from gossamer.cli.views.status import plain_table
from gossamer.common.formatting import duration, format_bytes
from gossamer.netsim.experiments import ExperimentVerdict
from gossamer.netsim.results import METRICS, Event, Sample, SeedResult, encode_line
from gossamer.netsim.scenario import ExpectSpec, Scenario

FAILURES_SHOWN = 5
"""Per seed. The results file has all failures."""
VARIANT_FIGURES = {
    "final_loss": "loss",
    "loss_spread": "loss spread",
    "local_accuracy": "accuracy",
    "merged_accuracy": "if averaged",
    "dispersion": "dispersion",
    "commit_share": "merges",
    "mixes_per_node": "mixes",
    "bytes_per_node": "bytes/node",
}
"""The metrics shown for each variant, with their column titles."""


def figures_view(scenario: Scenario, results: Sequence[SeedResult]) -> RenderableType:
    """Return a table with one row per metric or, for an experiment, one row per variant."""
    if scenario.experiment is not None:
        return _variants_table(results)
    return _figures_table(scenario.expect, results)


def seeds_view(results: Sequence[SeedResult], replay_command: Callable[[SeedResult], str]) -> RenderableType:
    """Summarize how many seeds passed, with details and a replay command for each failed seed."""
    failed = [result for result in results if result.verdict == "failed"]
    parts = [Text()]
    for result in failed:
        parts += [failures_text(result), Text(f"  replay   {replay_command(result)}\n")]
    passed = len(results) - len(failed)
    words = "1 seed" if len(results) == 1 else f"{passed} of {len(results)} seeds"
    took = f"in {duration(sum(result.wall_s for result in results))} of one CPU core"
    if failed:
        parts.append(Text(f"{len(failed)} of {len(results)} seeds FAILED, {took}", style="bold red"))
    else:
        parts.append(Text(f"{words} passed, {took}", style="green"))
    return Group(*parts)


def failures_text(result: SeedResult, *, until_s: float | None = None) -> Text:
    """Describe one seed's outcome, with its failures and random draws. ``until_s`` is set if it was stopped early."""
    if result.verdict == "passed":
        ended = "passed" if until_s is None else f"has no failures up to {result.virtual_s:g} s"
        return Text(f"{seed_text(result)} {ended}   trace {result.trace[:16]}", style="green")
    text = Text(f"{seed_text(result)} FAILED\n", style="bold red")
    drawn = ", ".join(f"{key} {_plain(value)}" for key, value in result.drawn.items())
    text.append(f"  drawn    {drawn}", style="not bold default")
    for failure in result.failures[:FAILURES_SHOWN]:
        machine = "" if failure.machine is None else f", machine {failure.machine}"
        text.append(f"\n  {failure.checker} at {failure.at_s:.1f} s{machine}: ", style="not bold yellow")
        text.append(failure.what, style="not bold default")
    if (more := len(result.failures) - FAILURES_SHOWN) > 0:
        text.append(f"\n  and {more} more", style="not bold default")
    return text


def verdict_view(verdict: ExperimentVerdict) -> RenderableType:
    table = _table(*verdict.table[0], right=verdict.table[0][1:]) if verdict.table else Table(box=None)
    for row in verdict.table[1:]:
        table.add_row(*map(Text, row))
    mark = ("REPRODUCED  ", "green") if verdict.passed else ("NOT REPRODUCED  ", "bold red")
    return Group(Text(), table, Text(), Text.assemble(mark, verdict.sentence))


def scenarios_table(scenarios: Sequence[Scenario]) -> Table:
    table = _table("scenario", "nodes", "time", "what it shows", right=("nodes", "time"))
    for scenario in scenarios:
        table.add_row(scenario.name, str(scenario.nodes), duration(scenario.duration_s), Text(scenario.about))
    return table


def _figures_table(expect: Sequence[ExpectSpec], results: Sequence[SeedResult]) -> Table:
    several = len(results) > 1
    columns = ["", "median", "lowest", "highest"] if several else ["", "value"]
    table = _table(*columns, "must be", right=columns[1:])
    table.add_column(no_wrap=True, overflow="ellipsis")  # Descriptions, truncated on a narrow terminal.
    bounds = {expected.metric: expected for expected in expect}
    for name in _names(results):
        values = _values(results, name)
        shown = [statistics.median(values), min(values), max(values)] if several else values
        figures = [_figure(name, value) for value in shown]
        table.add_row(name, *figures, _bound(name, bounds.get(name)), METRICS.get(name, ""))
    return table


def _variants_table(results: Sequence[SeedResult]) -> Table:
    names = [name for name in VARIANT_FIGURES if _values(results, name)]
    columns = [VARIANT_FIGURES[name] for name in names]
    table = _table("variant", "passed", *columns, right=("passed", *columns))
    for variant in dict.fromkeys(result.variant for result in results):
        own = [result for result in results if result.variant == variant]
        passed = sum(result.verdict == "passed" for result in own)
        table.add_row(
            variant, f"{passed} of {len(own)}", *(_spread(name, _values(own, name)) for name in names)
        )
    return table


def _names(results: Sequence[SeedResult]) -> list[str]:
    """Return the metrics that any seed reported, with those in METRICS first and in its order."""
    reported = (name for result in results for name in result.summary)
    return [name for name in dict.fromkeys([*METRICS, *reported]) if _values(results, name)]


def _values(results: Sequence[SeedResult], name: str) -> list[float]:
    values = (result.summary.get(name, math.nan) for result in results)
    return [value for value in values if math.isfinite(value)]


def _figure(name: str, value: float) -> str:
    if name.startswith("bytes"):
        return format_bytes(int(value))
    if name.endswith("share"):
        return f"{value:.1%}"
    if name == "speedup":
        return f"{value:,.0f}x"
    return f"{value:,.0f}" if value == int(value) or abs(value) >= 1000 else f"{value:.4g}"


def _spread(name: str, values: Sequence[float]) -> str:
    """Format the median and the largest deviation from it."""
    if not values:
        return "-"
    middle = statistics.median(values)
    deviation = max(abs(value - middle) for value in values)
    return _figure(name, middle) + (
        f" ±{_figure(name, float(f'{deviation:.2g}'))}" if len(values) > 1 else ""
    )


def _bound(name: str, expected: ExpectSpec | None) -> str:
    if expected is None:
        return ""
    low = f"≥ {_figure(name, expected.at_least)}" if expected.at_least is not None else ""
    high = f"≤ {_figure(name, expected.at_most)}" if expected.at_most is not None else ""
    return " and ".join(filter(None, (low, high)))


def _plain(value: object) -> str:
    if isinstance(value, dict):
        return "(" + (", ".join(f"{key} {_plain(inner)}" for key, inner in value.items()) or "none") + ")"
    if isinstance(value, list):
        return machines_text(value) if all(isinstance(item, int) for item in value) else str(value)
    return f"{value:g}" if isinstance(value, float) else str(value)


def _table(*titles: str, right: Sequence[str] = ()) -> Table:
    return plain_table(*titles, right=right, no_wrap=right)


class Timeline:
    """Prints events as they arrive, as text or JSON, and remembers the last sample."""

    def __init__(self, common: CommandContext) -> None:
        self._common = common
        self.last_sample: Sample | None = None

    def add(self, line: Sample | Event | SeedResult) -> None:
        if isinstance(line, Sample):
            self.last_sample = line
        if self._common.json:
            self._common.print(msgspec.Raw(encode_line(line).strip()), "")
        elif isinstance(line, Event):
            self._common.out().print(event_text(line), soft_wrap=True)


def event_text(event: Event) -> Text:
    style = _EVENT_STYLES.get(event.what, "yellow")
    text = Text(f"{event.at_s:10.2f} s  ")
    text.append(f"{event.what:<10}", style=style)
    text.append(f"  {machines_text(event.machines)}" if event.machines else "")
    text.append(f"  {event.detail}" if event.detail else "", style="dim")
    text.append(f"  until {event.until_s:.0f} s" if event.until_s is not None else "", style="dim")
    return text


def state_view(sample: Sample | None) -> RenderableType:
    if sample is None:
        return Text("nothing was sampled yet")
    columns = ("step", "loss", "sees", "merges", "sent")
    table = _table("machine", *columns, right=columns)
    for machine, step in enumerate(sample.step):
        sent = format_bytes(sample.bytes_sent[machine])
        if step is None:
            table.add_row(str(machine), "off", "", "", "", sent, style="dim")
            continue
        loss, seen, height = sample.loss[machine], sample.seen[machine], sample.height[machine]
        cells = ["-" if loss is None else f"{loss:.4g}", str(seen), str(height)]
        table.add_row(str(machine), f"{step:,}", *cells, sent)
    dispersion = "" if sample.dispersion is None else f", dispersion {sample.dispersion:.3g}"
    head = f"\nat {sample.at_s:.1f} s: {sample.up} of {len(sample.step)} machines up{dispersion}"
    return Group(Text(head, style="bold"), table, Text())


def machines_text(machines: Sequence[int]) -> str:
    """Format machine numbers as ranges, such as ``0-6, 9``."""
    runs: list[list[int]] = []
    for machine in sorted(machines):
        if runs and machine == runs[-1][-1] + 1:
            runs[-1].append(machine)
        else:
            runs.append([machine])
    return ", ".join(f"{run[0]}-{run[-1]}" if len(run) > 1 else f"{run[0]}" for run in runs) or "none"


_EVENT_STYLES = {"commit": "green", "start": "cyan", "stop": "dim", "phase": "bold", "heal": "cyan"}

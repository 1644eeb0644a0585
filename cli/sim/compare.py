"""``gossamer sim compare``: compare merge schedules or run specs on the user's own model and data.

The training itself is in ``netsim.run.comparison``.
"""

from collections.abc import Mapping, Sequence
from operator import itemgetter
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn
from rich.table import Table

from gossamer.cli.common import CommandContext, path_option
from gossamer.cli.inputs.data_options import ColumnsOption
from gossamer.cli.inputs.settings import data_settings
from gossamer.cli.views.status import plain_table
from gossamer.common.formatting import duration
from gossamer.node.planning.data_files import locate_data
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.sections import OneByteSpec

if TYPE_CHECKING:
    from gossamer.netsim.run.comparison import Comparison, ComparisonRow, TunedRun
    from gossamer.training.spec.run_spec import RunSpec

LATENCY_S = 0.03
"""Typical latency of a residential link."""
SPLIT_NOTE = """\
*        did not end with one model: weights transfer so slowly at this bandwidth that members lose contact.
         Train a smaller model, or fine-tune with LoRA: gossamer train new --help"""

TOO_SHORT_NOTE = """\
best     none: training ends before the members have found each other.
         Take more steps (--steps), or give the step time of your machines (--step-s SECONDS)"""


def compare(
    common: CommandContext,
    runs: Annotated[
        list[Path],
        typer.Argument(
            metavar="RUN.toml...",
            help="One run spec, to try several merge intervals for it, or several specs to compare unchanged.",
        ),
    ],
    data: Annotated[
        Path | None, path_option("--data", "PATH", help="File or folder with the training data.")
    ] = None,
    columns: ColumnsOption = None,
    base: Annotated[
        Path | None,
        typer.Option(
            "--base", metavar="DIR", help="Directory of the Hugging Face model that the runs start from."
        ),
    ] = None,
    nodes: Annotated[int, typer.Option("--nodes", min=2, max=64, help="Number of simulated nodes.")] = 4,
    line: Annotated[
        float,
        typer.Option(
            "--line", metavar="MBIT", min=0.01, help="Upload and download bandwidth of each node, in Mbit/s."
        ),
    ] = 20.0,
    step_s: Annotated[
        float | None,
        typer.Option(
            "--step-s",
            metavar="SECONDS",
            min=1e-4,
            help="Seconds per training step. Defaults to the time measured on this machine.",
        ),
    ] = None,
    steps: Annotated[
        int | None, typer.Option("--steps", min=1, help="Override the number of steps in the run specs.")
    ] = None,
) -> None:
    """Train on your data in a simulated swarm, and report its worth and the best merge schedule."""
    from gossamer.netsim.run.comparison import DISCOVERY_S, Comparison, ComparisonSetup, recommended, runs_of
    from gossamer.netsim.run.trained_swarm import LinkSpec
    from gossamer.training.spec.run_spec import load_run_spec

    specs = {file.stem: load_run_spec(file) for file in runs}
    if base is not None and not isinstance(next(iter(specs.values())).model, HuggingFaceSpec):
        raise typer.BadParameter(f"--base needs a Hugging Face model, but {runs[0]} does not use one")
    if len(specs) < len(runs):
        raise typer.BadParameter("two of the files have the same name; the table needs distinct names")
    for spec in specs.values():
        _check_comparable(spec, next(iter(specs.values())))
    compared = runs_of(specs, steps)
    common.show_log()
    setup = ComparisonSetup(
        locate_data(data, data_settings(common.home.config_file, columns), may_shard=False),
        base,
        nodes,
        LinkSpec(line * 1e6 / 8, LATENCY_S),
        common.home,
    )
    comparison = Comparison(setup, next(iter(compared.values())), step_s=step_s)
    rows, tuned = _train_all(common, comparison, compared, nodes)
    best = recommended(rows[1:])
    if common.json:
        name = best.name if best else None
        result = {"best": name, "step_s": comparison.step_s, "loss_before": comparison.loss_before}
        common.print(result | {"runs": rows, "tuned_machine": tuned}, "")
        return
    common.out().print(_table(rows, comparison.loss_before))
    lines = [_worth_note(tuned)]
    if max(row.time_s for row in rows) < DISCOVERY_S:
        lines.append(TOO_SHORT_NOTE)
    elif not all(row.together for row in rows):
        lines.append(SPLIT_NOTE)
    if best is not None:
        lines.append(f"best     {best.name}: the lowest loss among the runs that barely wait for the network")
    if best is not None and len(specs) == 1 and len(compared) > 1:
        lines.append(f"set it   every_steps = {best.every_steps}, under [exchange] in {runs[0]}")
    steps_s = sorted({f"{row.step_s:.3g} s": row.step_s for row in rows}.items(), key=itemgetter(1))
    lines.append(
        f"a step   {' to '.join(dict([steps_s[0], steps_s[-1]]))}; for other machines: --step-s SECONDS"
    )
    common.out().print("\n".join(lines), markup=False, soft_wrap=True)


def _train_all(
    common: CommandContext, comparison: Comparison, runs: Mapping[str, RunSpec], nodes: int
) -> tuple[list[ComparisonRow], list[TunedRun]]:
    """Train one node alone, a swarm for each of ``runs`` and then the tuned machine, with a progress bar."""
    from gossamer.netsim.run.comparison import with_worth
    from gossamer.netsim.world.node_errors import capture_logged_errors

    first = next(iter(runs.values()))
    bar = Progress(
        TextColumn("{task.description}"),
        BarColumn(),
        MofNCompleteColumn(),
        TextColumn("steps, left"),
        TimeRemainingColumn(),
        console=common.err(),
        disable=common.quiet,
    )
    task = bar.add_task(
        "one node alone", total=first.train.steps + nodes * sum(s.train.steps for s in runs.values())
    )
    done = 0

    def progress(steps: int) -> None:
        bar.update(task, completed=done + steps)

    def tuning_progress(spec: RunSpec, step: int) -> None:
        if step == 1:
            description = f"one machine, rate {spec.optimizer.learning_rate:g}"
            bar.reset(task, total=spec.train.steps, description=description)
        bar.update(task, completed=step)

    with bar, capture_logged_errors(lambda error: bar.console.print(error, markup=False)):
        rows = [comparison.alone(first, progress)]
        done += first.train.steps
        for name, spec in runs.items():
            bar.update(task, description=name)
            rows.append(comparison.swarm(name, spec, progress))
            done += nodes * spec.train.steps
        lowest_loss = min(row.loss for row in rows if row.together)
        tuned = comparison.tuned_alone(first, lowest_loss, tuning_progress)
    return [with_worth(row, tuned) for row in rows], tuned


def _worth_note(tuned: Sequence[TunedRun]) -> str:
    lines = [
        "worth    the time that one tuned machine with all the data needs for that loss / the run's time"
    ]
    for run in tuned:
        label = "tuned" if run is tuned[0] else ""
        rates = ", ".join(f"{rate:g}" for rate in run.rates_tried)
        setting = f"learning rate {run.learning_rate:g} (tried {rates})"
        lines.append(f"{label:9}{run.steps:,} steps reach {run.loss:.4f} at {setting}")
    return "\n".join(lines)


def _check_comparable(spec: RunSpec, first: RunSpec) -> None:
    """Raise BadParameter if ``spec`` is in one-byte mode, or its model or data differ from those of ``first``."""
    if isinstance(spec.one_byte, OneByteSpec):
        raise typer.BadParameter(f"{spec.name} is in one-byte mode, which has no merges to schedule")
    if (spec.model, spec.data) != (first.model, first.data):
        raise typer.BadParameter(
            f"{spec.name} and {first.name} differ in [model] or [data], so their losses are not comparable"
        )


def _table(rows: Sequence[ComparisonRow], loss_before: float) -> Table:
    columns = ("held-out loss", "worth", "sent by each", "busiest second", "time", "merges")
    table = plain_table("", *columns, right=columns)
    table.add_row("before training", f"{loss_before:.4f}")
    for row in rows:
        sent = (_megabytes(row.bytes_per_node), _megabytes(row.peak_bytes_per_s)) if row.merges else ("", "")
        loss = f"{row.loss:.4f}" if row.together else "*"
        worth = row.worth.text() if row.worth else ""
        table.add_row(
            row.name, loss, worth, *sent, duration(row.time_s), str(row.merges) if row.merges else ""
        )
    return table


def _megabytes(count: float) -> str:
    return f"{count / 1e6:,.1f} MB"

"""``gossamer sim``: run, replay, plot and list simulations of whole swarms in virtual time.

The simulator is imported only when a command needs it. This process imports torch only to replay a seed.
"""

import importlib
import os
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain, count
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer

from gossamer.cli.common import CommandContext, command
from gossamer.cli.inputs.durations import parse_duration_s
from gossamer.common.errors import GossamerError
from gossamer.common.system import shell

if TYPE_CHECKING:
    from gossamer.netsim.results import SeedResult
    from gossamer.netsim.run.campaign import Job, Runner
    from gossamer.netsim.scenario import Scenario

SEEDS_MAX = 1_000_000
RUNNER = "gossamer.netsim.run.runner"

sim_app = typer.Typer(
    help="Simulate whole swarms in virtual time, with injected faults.", no_args_is_help=True
)

ScenarioName = Annotated[
    str,
    typer.Argument(
        metavar="SCENARIO", help="Name of a built-in scenario (see `gossamer sim ls`) or path of a TOML file."
    ),
]
Nodes = Annotated[int | None, typer.Option("--nodes", min=1, help="Override the scenario's number of nodes.")]
Duration = Annotated[
    str | None,
    typer.Option(
        "--duration", metavar="TIME", help="Override the simulated duration, such as 90s, 10m or 1h."
    ),
]
Settings = Annotated[
    list[str] | None,
    typer.Option(
        "--set",
        metavar="KEY=VALUE",
        help="Override a scenario key, such as churn.per_hour=0.5 or fault.0.at_s=5. Can be repeated.",
    ),
]
Small = Annotated[
    bool, typer.Option("--small", help="Run the reduced version of an experiment, which takes minutes.")
]
Trace = Annotated[
    Path | None,
    typer.Option(
        "--trace",
        metavar="FILE",
        help="Write every message delivery and event to this file. Needs a single seed.",
    ),
]


class SimulationFailed(GossamerError):
    """A seed failed, an experiment missed its criterion, or a replay diverged from the recorded trace."""


@dataclass(frozen=True, slots=True)
class ScenarioRequest:
    scenario: str
    nodes: int | None
    duration: str | None
    settings: Sequence[str]
    small: bool

    def apply_to(self, scenario: Scenario) -> Scenario:
        """Return ``scenario`` with ``--small`` applied first, and then the other overrides.

        Its expectations hold for its own size, so a reduced scenario has none, unless ``--set`` changes them.
        """
        from gossamer.netsim.plan.registry import parse_changes, small_form, with_changes

        if self.small:
            if scenario.experiment is None:
                raise typer.BadParameter(f"{scenario.name} is not an experiment, so --small does not apply")
            scenario = small_form(scenario)
        changes = {"nodes": self.nodes} if self.nodes is not None else {}
        if self.duration is not None:
            changes["duration_s"] = parse_duration_s(self.duration)
        changed = with_changes(scenario, changes | parse_changes(self.settings))
        is_reduced = changed.nodes < scenario.nodes or changed.duration_s < scenario.duration_s
        if is_reduced and changed.expect == scenario.expect:
            return msgspec.structs.replace(changed, expect=())
        return changed

    def replay_command(self, result: SeedResult) -> str:
        words = ["gossamer", "sim", "replay", str(result.seed), self.scenario]
        words += ["--variant", result.variant] if result.variant else []
        words += ["--small"] if self.small else []
        words += ["--nodes", str(self.nodes)] if self.nodes is not None else []
        words += ["--duration", self.duration] if self.duration is not None else []
        for setting in self.settings:
            words += ["--set", setting]
        return shell.join(words)


@command(sim_app, "run")
def run(
    common: CommandContext,
    scenario: ScenarioName,
    seed: Annotated[
        int | None,
        typer.Option("--seed", min=0, help="Seed to run. Defaults to 0, or to all seeds of an experiment."),
    ] = None,
    seeds: Annotated[
        str | None,
        typer.Option("--seeds", metavar="A:B", help="Run the seeds from A (inclusive) to B (exclusive)."),
    ] = None,
    nodes: Nodes = None,
    duration: Duration = None,
    settings: Settings = None,
    processes: Annotated[
        int | None,
        typer.Option(
            "-j",
            "--processes",
            min=1,
            max=1024,
            help="Seeds to run in parallel. Defaults to one per core, as far as memory allows.",
        ),
    ] = None,
    trace: Trace = None,
    out: Annotated[
        Path | None,
        typer.Option(
            "--out", metavar="FILE.jsonl", help="Results file. Defaults to gossamer-sim-SCENARIO-SEEDS.jsonl."
        ),
    ] = None,
    small: Small = False,
) -> None:
    """Run a scenario with one or more seeds, and check its invariants and expectations.

    Exits with code 7 if a seed fails.
    """
    from gossamer.cli.sim.progress_view import progress_view
    from gossamer.cli.sim.views import figures_view, seeds_view
    from gossamer.netsim.plan.registry import load_scenario, scenario_as_toml
    from gossamer.netsim.plan.validation import check_scenario
    from gossamer.netsim.results import encode_line, header_for
    from gossamer.netsim.run.campaign import run_campaign

    request = ScenarioRequest(scenario, nodes, duration, settings or [], small)
    base = load_scenario(scenario)
    changed = request.apply_to(base)
    chosen = _seeds(seed, seeds, changed)
    check_scenario(changed)
    if base.expect and not changed.expect:
        common.hint(
            f"note     only the invariants are checked: the expectations of {base.name} are for its own size"
        )
    jobs = _jobs(changed, chosen, trace)
    processes = _processes(jobs, processes)
    header = header_for(scenario_as_toml(changed))
    out = out or _results_file(changed.name, chosen, header.scenario)
    view = progress_view(common.err(), changed.name, jobs)
    try:
        with view:
            results = run_campaign(
                jobs, processes=processes, header=header, out=out, view=view, runner=RUNNER
            )
    except KeyboardInterrupt:
        common.err().print(f"stopped; the completed seeds are in {out}", markup=False, soft_wrap=True)
        raise
    except OSError as error:
        raise GossamerError(
            f"the simulation could not continue: {error}",
            why=f"it writes its results to {out}, and starts worker processes",
            fix="name a file that can be written: --out FILE.jsonl",
        ) from error
    if common.json:
        for result in results:
            common.print(msgspec.Raw(encode_line(result).strip()), "")
    else:
        common.out().print(figures_view(changed, results))
        common.out().print(seeds_view(results, request.replay_command), soft_wrap=True)
    common.err().print(f"results  {out}", markup=False, soft_wrap=True)
    common.err().print(f"plot it  gossamer sim plot {shell.quote(str(out))}", markup=False, soft_wrap=True)
    failed = [result for result in results if result.verdict == "failed"]
    if failed:
        raise SimulationFailed(
            f"{len(failed)} of {len(results)} seeds failed",
            why="a seed passes when no checker reports a failure and every [[expect]] is met",
            fix=request.replay_command(failed[0]),
        )
    if changed.experiment is not None and changed.experiment.criterion:
        _check_criterion(common, changed, results)


@command(sim_app, "replay")
def replay(
    common: CommandContext,
    seed: Annotated[int, typer.Argument(metavar="SEED", min=0, help="Seed to replay.")],
    scenario: Annotated[
        str | None,
        typer.Argument(
            metavar="[SCENARIO]",
            help="Name of a built-in scenario or path of a TOML file. Omit it with --results.",
            show_default=False,
        ),
    ] = None,
    results: Annotated[
        Path | None,
        typer.Option(
            "--results",
            metavar="FILE",
            help="Take the scenario from this results file, and check that the replay matches it.",
        ),
    ] = None,
    variant: Annotated[
        str, typer.Option("--variant", metavar="NAME", help="Variant to replay. Required for experiments.")
    ] = "",
    until: Annotated[
        str | None,
        typer.Option("--until", metavar="TIME", help="Stop at this virtual time, such as 90s or 10m."),
    ] = None,
    nodes: Nodes = None,
    duration: Duration = None,
    settings: Settings = None,
    small: Small = False,
    trace: Trace = None,
) -> None:
    """Replay one seed exactly, and show its events and the final state of the swarm."""
    from gossamer.cli.sim.views import Timeline, failures_text, state_view
    from gossamer.netsim.plan.registry import load_scenario, parse_scenario, variant_of
    from gossamer.netsim.plan.validation import check_scenario
    from gossamer.netsim.results import read_header

    if (scenario is None) == (results is None):
        raise typer.BadParameter("give either a scenario or a results file with --results")
    if scenario is not None:
        base = load_scenario(scenario)
    else:
        assert results is not None
        base = parse_scenario(read_header(results).scenario, origin=f"in {results}")
    request = ScenarioRequest(scenario or "", nodes, duration, settings or [], small)
    changed = request.apply_to(base)
    check_scenario(changed)
    if changed.experiment is not None and not variant:
        names = ", ".join(_variant_names(changed))
        raise typer.BadParameter(f"an experiment needs --variant, one of: {names}")
    until_s = None if until is None else float(parse_duration_s(until))
    timeline = Timeline(common)
    runner: Runner = importlib.import_module(RUNNER)
    result = runner.run_seed(
        variant_of(changed, variant), seed, variant=variant, until_s=until_s, trace=trace, emit=timeline.add
    )
    if not common.json:
        common.out().print(state_view(timeline.last_sample))
        common.out().print(failures_text(result, until_s=until_s), soft_wrap=True)
    if results is not None and until is None and changed == base:
        _check_same_trace(results, result)
    if result.verdict == "failed":
        raise SimulationFailed(
            f"seed {seed} failed at {result.failures[0].at_s:.1f} s: {result.failures[0].what}",
            why=f"reported by {result.failures[0].checker}",
            fix=f"see the state before it: add --until {max(1, int(result.failures[0].at_s) - 1)}s --trace FILE",
        )


@command(sim_app, "plot")
def plot(
    common: CommandContext,
    results: Annotated[
        Path, typer.Argument(metavar="RESULTS", help="Results file written by `gossamer sim run`.")
    ],
    out: Annotated[
        Path | None,
        typer.Option(
            "--out", metavar="FILE", help="Output file, .png or .svg. Defaults to a .png next to the results."
        ),
    ] = None,
) -> None:
    """Plot loss, traffic, dispersion, membership and faults over time."""
    from gossamer.netsim.report.plots import plot_results

    out = results.with_suffix(".png") if out is None else out
    plot_results(results, out)
    common.print({"drawn": str(out)}, f"wrote    {out}")


@command(sim_app, "ls")
def ls(common: CommandContext) -> None:
    """List the built-in scenarios."""
    from gossamer.cli.sim.views import scenarios_table
    from gossamer.netsim.plan.registry import builtin_names, load_scenario

    scenarios = [load_scenario(name) for name in builtin_names()]
    rows = [
        {
            "name": scenario.name,
            "about": scenario.about,
            "nodes": scenario.nodes,
            "duration_s": scenario.duration_s,
            "variants": _variant_names(scenario),
        }
        for scenario in scenarios
    ]
    common.print(rows, scenarios_table(scenarios))


def _variant_names(scenario: Scenario) -> list[str]:
    return [variant.name for variant in scenario.experiment.variants] if scenario.experiment else []


def _seeds(seed: int | None, seeds: str | None, scenario: Scenario) -> range:
    if seed is not None and seeds is not None:
        raise typer.BadParameter("--seed and --seeds cannot be used together")
    if seed is not None:
        return range(seed, seed + 1)
    if seeds is None:
        return range(scenario.experiment.seeds if scenario.experiment else 1)
    first, colon, end = seeds.partition(":")
    if not (colon and first.isdecimal() and end.isdecimal() and 0 < int(end) - int(first) <= SEEDS_MAX):
        raise typer.BadParameter(
            f"{seeds!r} is not a range of seeds; write for example 0:100 for the first hundred"
        )
    return range(int(first), int(end))


def _results_file(name: str, seeds: Sequence[int], scenario: str) -> Path:
    """Return a default path for the results that does not overwrite those of a different scenario."""
    numbers = f"{seeds[0]}" if len(seeds) == 1 else f"{seeds[0]}-{seeds[-1]}"
    stem = f"gossamer-sim-{name.replace('/', '-')}-{numbers}"
    files = (Path(f"{stem}{suffix}.jsonl") for suffix in chain([""], (f".{n}" for n in count(2))))
    return next(file for file in files if not file.exists() or _scenario_in(file) == scenario)


def _scenario_in(results: Path) -> str | None:
    from gossamer.netsim.results import ResultsError, read_header

    try:
        return read_header(results).scenario
    except ResultsError:
        return None


def _jobs(scenario: Scenario, seeds: Sequence[int], trace: Path | None) -> list[Job]:
    from gossamer.netsim.plan.registry import variant_of
    from gossamer.netsim.run.campaign import Job

    names = _variant_names(scenario) if scenario.experiment else [""]
    variants = {name: variant_of(scenario, name) for name in names}
    jobs = [Job(scenario=variants[name], seed=seed, variant=name) for name in names for seed in seeds]
    if trace is None:
        return jobs
    if len(jobs) > 1:
        raise typer.BadParameter(
            "--trace takes one seed of one variant: gossamer sim replay SEED SCENARIO --variant NAME --trace FILE"
        )
    return [msgspec.structs.replace(jobs[0], trace=str(trace))]


def _processes(jobs: Sequence[Job], processes: int | None) -> int:
    """Return the number of workers, by default one per core as far as memory allows. Raises if they do not fit."""
    from gossamer.netsim.plan.validation import check_memory, processes_that_fit

    variants = [job.scenario for job in {job.variant: job for job in jobs}.values()]
    if processes is None:
        cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
        processes = max(1, min(cores, *(processes_that_fit(variant) for variant in variants)))
    processes = min(processes, len(jobs))
    for variant in variants:
        check_memory(variant, processes=processes)
    return processes


def _check_criterion(common: CommandContext, scenario: Scenario, results: Sequence[SeedResult]) -> None:
    """Print an experiment's verdict, and raise SimulationFailed if it misses its criterion."""
    from gossamer.cli.sim.views import verdict_view
    from gossamer.netsim.experiments import CRITERIA

    assert scenario.experiment is not None
    verdict = CRITERIA[scenario.experiment.criterion](results)
    common.print(verdict, verdict_view(verdict))
    if not verdict.passed:
        raise SimulationFailed(
            f"{scenario.name} missed its criterion: {verdict.sentence}",
            why=f"the criterion {scenario.experiment.criterion} encodes the published finding",
            fix="try more seeds: --seeds 0:10; if it still fails, an algorithm has changed",
        )


def _check_same_trace(results: Path, result: SeedResult) -> None:
    """Raise SimulationFailed if ``results`` has a different trace for the same seed."""
    from gossamer.netsim.results import SeedResult, read_header, read_lines

    for line in read_lines(results):
        if isinstance(line, SeedResult) and (line.seed, line.variant) == (result.seed, result.variant):
            if line.trace and line.trace != result.trace:
                raise SimulationFailed(
                    f"seed {result.seed} diverged from its trace in {results}",
                    why="the code has changed, or this CPU or version of torch or NumPy rounds differently",
                    fix=f"use the commit and the machine that wrote the file (version {read_header(results).version})",
                )
            return

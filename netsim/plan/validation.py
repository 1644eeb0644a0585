"""Check that a scenario's values are consistent with each other, and that it fits in memory.

The checks take well under a second. ``netsim.run.runner`` assumes that they have passed.
"""

import math
import random
import re
from bisect import bisect_right
from collections.abc import Iterator

import msgspec
import psutil

from gossamer.common.errors import GossamerError
from gossamer.common.formatting import format_bytes
from gossamer.common.schema_errors import nearest
from gossamer.netsim.experiments import CRITERIA, VARIANTS
from gossamer.netsim.plan.draw import RANDOM_FAULTS
from gossamer.netsim.plan.jobs import with_job
from gossamer.netsim.plan.registry import ScenarioError, small_form, variant_of, with_changes
from gossamer.netsim.results import METRICS
from gossamer.netsim.scenario import (
    NODES_MAX,
    Attack,
    BlockPair,
    ExperimentSpec,
    Fault,
    Job,
    Join,
    Range,
    RelayPair,
    Scenario,
    SlowUplink,
    Throttle,
)
from gossamer.netsim.world.attackers import ATTACKERS
from gossamer.netsim.world.topology import draw_topology
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import SpecError
from gossamer.training.spec.schedules import check_fan_out
from gossamer.training.spec.sections import PHASE_MERGES_MAX, OneByteSpec

# Measured: 0.28 GB with 20 nodes, 0.40 with 200, 0.63 with 400 and 2.0 with 1,000; after an hour of 16, 0.37.
PROCESS_BYTES = 400 << 20
"""The base memory of a process, with torch and all other imports and its buffered results."""
NODE_BYTES = 512 << 10
"""The memory of a node without its weights: tasks, connections and caches."""
MEMBER_BYTES = 2 << 10
"""The memory that a node uses for each other member."""
MODEL_COPIES = 12
"""Copies of the weights per node: live, global, two optimizer moments, snapshots, and blobs on the simulated disk."""
MEMORY_SHARE = 0.9
STAND_IN_VALUES_MIN = 1 << 14
"""A smaller learner cannot give each partition of a large model a whole block of a codec."""

NOT_ZERO = ("step_s", "slowness", "times", "per_hour")
"""Keys that must not be 0, because they are divisors or virtual time would stop advancing."""


def check_scenario(scenario: Scenario) -> None:
    """Raise ScenarioError unless ``scenario``, all of its variants and its small form can be run."""
    forms = [(scenario.name, scenario)]
    if scenario.experiment is not None:
        for what, why, fix in _criterion_problems(scenario.experiment):
            raise ScenarioError(f"cannot run the scenario {scenario.name}: {what}", why=why, fix=fix)
        for name, experiment_form in (
            (scenario.name, scenario),
            (f"{scenario.name} --small", small_form(scenario)),
        ):
            assert experiment_form.experiment is not None
            forms += [
                (f"{name}, variant {variant.name}", variant_of(experiment_form, variant.name))
                for variant in experiment_form.experiment.variants
            ]
    forms += [
        (f"{scenario.name}, jobs[{number}]", _changed_for(scenario, job))
        for number, job in enumerate(scenario.jobs)
        if job.change
    ]
    for name, form in forms:
        for what, why, fix in _problems(form):
            raise ScenarioError(f"cannot run the scenario {name}: {what}", why=why, fix=fix)


def _changed_for(scenario: Scenario, job: Job) -> Scenario:
    return msgspec.structs.replace(with_changes(scenario, job.change or {}), jobs=(job,))


def check_memory(scenario: Scenario, *, processes: int, available_bytes: int | None = None) -> None:
    """Raise ScenarioError unless ``processes`` simultaneous seeds of ``scenario`` fit in memory."""
    available = psutil.virtual_memory().available if available_bytes is None else available_bytes
    fitting = processes_that_fit(scenario, available_bytes=available)
    if processes <= fitting:
        return
    nodes = f"{scenario.nodes:,} nodes" + (f" in each of {processes} processes" if processes > 1 else "")
    fewer = _nodes_that_fit(scenario, int(available * MEMORY_SHARE))
    raise ScenarioError(
        f"{nodes} need about {format_bytes(memory_bytes(scenario) * processes)} of memory",
        why=f"{format_bytes(available)} are available, and swapping would make the simulation far too slow",
        fix=f"run fewer at once: -j {fitting}" if fitting else f"--nodes {fewer}, or a smaller model",
    )


def processes_that_fit(scenario: Scenario, *, available_bytes: int | None = None) -> int:
    available = psutil.virtual_memory().available if available_bytes is None else available_bytes
    return int(available * MEMORY_SHARE) // memory_bytes(scenario)


def memory_bytes(scenario: Scenario) -> int:
    machines = scenario.nodes + sum(fault.count for fault in scenario.fault if isinstance(fault, Join))
    weights_bytes = 4 * scenario.parameters
    return PROCESS_BYTES + machines * (NODE_BYTES + machines * MEMBER_BYTES + MODEL_COPIES * weights_bytes)


Problem = tuple[str, str, str]
"""The ``what``, ``why`` and ``fix`` of an error."""


def _problems(scenario: Scenario) -> Iterator[Problem]:
    if isinstance(scenario.run.one_byte, OneByteSpec):
        yield (
            "its run is in one-byte mode",
            "scenarios measure and check merges and exchanges of weights, which this mode does not have",
            "leave out the section run.one_byte",
        )
    if scenario.learner.kind == "torch" and isinstance(scenario.run.model, HuggingFaceSpec):
        yield (
            "its machines would train a Hugging Face model",
            "scenarios only train models from scratch",
            "train a swarm of such models with: gossamer sim compare RUN.toml",
        )
        return
    yield from _range_problems(scenario)
    yield from _size_problems(scenario)
    yield from _scale_problems(scenario)
    yield from _time_problems(scenario)
    yield from _shift_problems(scenario)
    yield from _mark_problems(scenario)
    for number, fault in enumerate(scenario.fault):
        yield from _fault_problems(scenario, fault, f"fault[{number}]")
    for kind in scenario.random_faults.kinds:
        if kind not in RANDOM_FAULTS:
            yield _unknown("random_faults.kinds", kind, list(RANDOM_FAULTS))
    yield from _expect_problems(scenario)
    try:
        check_fan_out(scenario.run, scenario.nodes)
    except SpecError as error:
        yield error.what, error.why, error.fix


def _range_problems(scenario: Scenario) -> Iterator[Problem]:
    sections: dict[str, msgspec.Struct] = {
        "network": scenario.network,
        "machines": scenario.machines,
        "churn": scenario.churn,
        "shifts": scenario.shifts,
    }
    if scenario.random_faults.kinds:
        sections["random_faults"] = scenario.random_faults
    sections |= {f"fault[{number}]": fault for number, fault in enumerate(scenario.fault)}
    for section, values in sections.items():
        for field, value in msgspec.structs.asdict(values).items():
            key = f"{section}.{field}"
            match value:
                case (float() as low, float() as high) if low > high:
                    yield (
                        f"{key} runs from {low:g} down to {high:g}",
                        "a range is [low, high]",
                        f"write {key} = [{high:g}, {low:g}]",
                    )
                case (0.0, float()) | 0.0 if field in NOT_ZERO and section != "churn":
                    yield (
                        f"{key} may be 0",
                        "events would repeat endlessly without virtual time passing",
                        "use a number above 0, for example 0.1",
                    )


def _scale_problems(scenario: Scenario) -> Iterator[Problem]:
    if not scenario.model_values:
        return
    for form in [with_job(scenario, job) for job in scenario.jobs] or [scenario]:
        if not STAND_IN_VALUES_MIN <= form.parameters <= form.model_values:
            yield (
                f"a learner with {form.parameters:,} values cannot stand in for model_values = {form.model_values:,}",
                f"it needs at least {STAND_IN_VALUES_MIN:,} values, and no more than the model",
                f"--set learner.dimension={STAND_IN_VALUES_MIN}, or leave out model_values",
            )
        if form.run.schedule.preset != "adaptive":
            yield (
                "model_values requires the adaptive schedule",
                "other schedules may exchange weights between merges, which is not simulated at real size",
                "--set run.schedule.preset=adaptive, or leave out model_values",
            )


def _size_problems(scenario: Scenario) -> Iterator[Problem]:
    if scenario.nodes > 1 or scenario.topology != "full":
        try:
            draw_topology(scenario.topology, scenario.nodes, random.Random(0))
        except GossamerError as error:
            yield error.what, error.why, error.fix
    matrix = scenario.network.latency_matrix_s
    if any(len(row) != len(matrix) for row in matrix):
        yield (
            f"network.latency_matrix_s has {len(matrix)} rows of {', '.join(str(len(row)) for row in matrix)}",
            "it gives the latency between every pair of regions",
            "give every row as many numbers as there are rows",
        )
    if scenario.arrivals.later >= scenario.nodes:
        yield (
            f"arrivals.later = {scenario.arrivals.later} of {scenario.nodes} nodes",
            "the founder always starts at time 0",
            f"use at most {scenario.nodes - 1}, or more nodes",
        )
    joining = sum(fault.count for fault in scenario.fault if isinstance(fault, Join))
    if scenario.nodes + joining > NODES_MAX:
        yield (
            f"{scenario.nodes} nodes and {joining} that join are more than {NODES_MAX:,}",
            "that is the largest allowed swarm",
            f"let at most {NODES_MAX - scenario.nodes} join",
        )


def _time_problems(scenario: Scenario) -> Iterator[Problem]:
    end_s = scenario.duration_s
    if every_s := scenario.merge_every_s:
        merges = int(end_s / every_s + 1e-9)
        if merges < 1:
            yield (
                f"a merge every {every_s:g} s never comes due in {end_s:g} s",
                "the scenario would test no merge",
                f"--duration {1.5 * every_s:g}s or longer, or --set merge_every_s={end_s / 2:g}",
            )
        if merges > PHASE_MERGES_MAX:
            longest_s, apart_s = PHASE_MERGES_MAX * every_s, math.ceil(end_s / PHASE_MERGES_MAX)
            yield (
                f"a merge every {every_s:g} s for {end_s:g} s makes {merges} merges",
                f"a run has at most {PHASE_MERGES_MAX}",
                f"--duration {longest_s:g}s, or --set merge_every_s={apart_s}",
            )
    if scenario.liveness.last_s >= end_s:
        yield (
            f"the liveness phase of {scenario.liveness.last_s:g} s fills all of the {end_s:g} s",
            "it comes after the faults, at the end",
            f"--set liveness.last_s={end_s / 2:g}, or a longer --duration",
        )
    for what, at_s in [
        ("arrivals.over_s", scenario.arrivals.over_s),
        ("arrivals.later_at_s", scenario.arrivals.later_at_s if scenario.arrivals.later else 0.0),
    ]:
        if at_s >= end_s:
            yield _too_late(what, at_s, end_s)


def _shift_problems(scenario: Scenario) -> Iterator[Problem]:
    shifts, faults_end_s = scenario.shifts, scenario.duration_s - scenario.liveness.last_s
    if scenario.keepers >= scenario.nodes:
        yield (
            f"{scenario.keepers} of {scenario.nodes} nodes are keepers",
            "the founder has to train",
            f"use at most {scenario.nodes - 1}, or more nodes",
        )
    keepers = max([scenario.keepers, *(int(job.keeper) for job in scenario.jobs)])
    if 0 < scenario.members.fewest <= keepers:
        yield (
            f"with members.fewest = {scenario.members.fewest}, all nodes of a seed may be keepers",
            "the founder has to train",
            f"--set members.fewest={keepers + 1}",
        )
    if _highest(shifts.window_s) > shifts.day_s or _highest(shifts.share) > 1:
        yield (
            "a shift may not fit in its day",
            "each machine works one shift a day",
            f"keep shifts.window_s within {shifts.day_s:g}, and shifts.share within 1",
        )
    if shifts.window_s and shifts.day_s > faults_end_s:
        yield _too_late("the end of the first day of shifts", shifts.day_s, faults_end_s)


def _mark_problems(scenario: Scenario) -> Iterator[Problem]:
    learner = scenario.learner
    dimension_min = math.ceil(
        1.5 * learner.marks * max(scenario.run.exchange.fragments, scenario.run.model_shards)
    )
    if learner.marks and (learner.kind != "quadratic" or learner.dimension < dimension_min):
        yield (
            f"the learner has no room for {learner.marks} marks",
            "they take at most two thirds of each shard of a quadratic",
            f"--set learner.kind=quadratic --set learner.dimension={dimension_min}",
        )


def _fault_problems(scenario: Scenario, fault: Fault, where: str) -> Iterator[Problem]:
    kind = fault.__struct_config__.tag
    begins_s = _lowest(fault.at_s)
    faults_end_s = scenario.duration_s - scenario.liveness.last_s
    if begins_s >= faults_end_s:
        yield _too_late(f"{where} ({kind})", begins_s, faults_end_s)
    for machine in fault.machines:
        if isinstance(machine, int) and machine >= scenario.nodes:
            yield (
                f"{where} ({kind}) names machine {machine} of {scenario.nodes}",
                "machines are numbered from 0, the founder",
                f"use 0 to {scenario.nodes - 1}, or more --nodes",
            )
    if fault.count > scenario.nodes and not isinstance(fault, Join):
        yield (
            f"{where} ({kind}) affects {fault.count} of {scenario.nodes} machines",
            "the scenario does not have that many machines",
            f"use a count of at most {scenario.nodes}",
        )
    if sum(map(bool, (fault.machines, fault.count, fault.share))) > 1:
        yield (
            f"{where} ({kind}) sets more than one of machines, count and share",
            "each of them selects the affected machines",
            "keep one of them",
        )
    if isinstance(fault, Throttle | SlowUplink) and not _lowest(fault.bytes_per_s):
        yield (
            f"{where}.bytes_per_s may be 0",
            "a throttled link must still carry data",
            'use a number above 0, or kind = "stall" to block all traffic',
        )
    names_one = len(set(fault.machines)) == 1 and "all" not in fault.machines
    if isinstance(fault, BlockPair | RelayPair) and (fault.count == 1 or names_one):
        yield (
            f"{where} ({kind}) affects one machine",
            "a pair has two",
            "name two machines, or use count = 2",
        )
    if isinstance(fault, Join) and not fault.count:
        yield (f"{where} (join) adds no machines", "it has no count", f"for example count = 4 in {where}")
    if isinstance(fault, Attack) and fault.attacker not in ATTACKERS:
        yield _unknown(f"{where}.attacker", fault.attacker, list(ATTACKERS))


def _lowest(value: Range) -> float:
    return value[0] if isinstance(value, tuple) else value


def _highest(value: Range) -> float:
    return value[1] if isinstance(value, tuple) else value


def _expect_problems(scenario: Scenario) -> Iterator[Problem]:
    for number, expected in enumerate(scenario.expect):
        if expected.metric not in METRICS:
            yield _unknown(f"expect[{number}].metric", expected.metric, list(METRICS))
        bounds = [bound for bound in (expected.at_least, expected.at_most) if bound is not None]
        if not bounds or any(math.isnan(bound) for bound in bounds):
            yield (
                f"expect[{number}] ({expected.metric}) has no bound",
                "an expectation without a bound is always met",
                "give it at_least or at_most",
            )


def _criterion_problems(experiment: ExperimentSpec) -> Iterator[Problem]:
    criterion = experiment.criterion
    if criterion and criterion not in CRITERIA:
        yield _unknown("experiment.criterion", criterion, list(CRITERIA))
    for variant in experiment.variants:
        if not re.fullmatch(VARIANTS.get(criterion, ".*"), variant.name):
            yield (
                f"the criterion {criterion} cannot judge a variant named {variant.name}",
                "the criterion belongs to a published experiment and parses the names of its variants",
                "leave out experiment.criterion: the variants are then shown side by side",
            )


def _too_late(what: str, at_s: float, end_s: float) -> Problem:
    return (
        f"{what} is scheduled at {at_s:g} s, but must come before {end_s:g} s",
        "it would never happen",
        f"a --duration beyond {at_s:g} s, or set it earlier",
    )


def _unknown(key: str, value: str, known: list[str]) -> Problem:
    near = nearest(value, known)
    return (
        f"{key}: there is no {value}",
        f"there are {', '.join(known)}" if known else "there are none",
        f"did you mean {near}?" if near else "use one of them",
    )


def _nodes_that_fit(scenario: Scenario, allowed_bytes: int) -> int:
    def needed_bytes(nodes: int) -> int:
        return memory_bytes(msgspec.structs.replace(scenario, nodes=nodes))

    return max(1, bisect_right(range(1, scenario.nodes + 1), allowed_bytes, key=needed_bytes))

"""The experiments reproduce the published findings at small scale, and their criteria reject other results."""

import math
from collections.abc import Mapping

import msgspec
import numpy as np
import pytest

from gossamer.netsim.experiments import CRITERIA, ExperimentVerdict
from gossamer.netsim.experiments.mixing_rates import lockstep_rho, staggered_rho
from gossamer.netsim.experiments.verdict import VariantResults
from gossamer.netsim.plan.registry import builtin_names, load_scenario, small_form, variant_of, with_changes
from gossamer.netsim.plan.validation import check_scenario
from gossamer.netsim.results import SeedResult
from gossamer.netsim.run.runner import run_seed
from gossamer.netsim.scenario import Scenario

PAPERS = [name for name in builtin_names() if name.startswith("paper/")]


FAST_EXPERIMENT = "paper/mixing-rates"
"""The only experiment that reproduces its finding within seconds. A slow test runs the others."""
CLEAREST_VARIANT = "n=16 s=4 staggered"
BEGINNING_S = 2.0


def run_variants(scenario: Scenario, *, only: str = "", until_s: float | None = None) -> ExperimentVerdict:
    """Run an experiment, assert that no checker failed, and return its verdict."""
    assert scenario.experiment is not None
    results = [
        run_seed(
            variant_of(scenario, variant.name),
            seed,
            variant=variant.name,
            until_s=until_s,
            emit=lambda line: None,
        )
        for variant in scenario.experiment.variants
        if not only or variant.name == only
        for seed in range(scenario.experiment.seeds)
    ]
    assert [result.failures for result in results] == [[]] * len(results)
    return CRITERIA[scenario.experiment.criterion](results)


def one_seed_of(name: str) -> Scenario:
    return with_changes(small_form(load_scenario(name)), {"experiment.seeds": 1})


def test_one_small_variant_reproduces_the_finding() -> None:
    verdict = run_variants(one_seed_of(FAST_EXPERIMENT), only=CLEAREST_VARIANT)
    assert verdict.passed, verdict.sentence


@pytest.mark.parametrize("name", [name for name in PAPERS if name != FAST_EXPERIMENT])
def test_truncated_experiment_is_judged_and_fails(name: str) -> None:
    verdict = run_variants(one_seed_of(name), until_s=BEGINNING_S)
    assert not verdict.passed
    assert len(verdict.table) > 1


@pytest.mark.slow
@pytest.mark.parametrize("name", PAPERS)
@pytest.mark.timeout(800)
def test_small_form_reproduces_the_finding(name: str) -> None:
    verdict = run_variants(small_form(load_scenario(name)))
    assert verdict.passed, verdict.sentence


def test_there_is_an_experiment_for_each_criterion() -> None:
    scenarios = [load_scenario(name) for name in PAPERS]
    assert {scenario.experiment.criterion for scenario in scenarios if scenario.experiment} == CRITERIA.keys()
    for scenario in scenarios:
        check_scenario(scenario)


# --- criteria -----------------------------------------------------------------------------------------------------


def fake_results(figures: Mapping[str, Mapping[str, float]], seeds: int = 2) -> list[SeedResult]:
    """Build results from each variant's metrics, identical in all seeds."""
    return [
        SeedResult(
            seed=seed,
            variant=variant,
            verdict="passed",
            failures=[],
            drawn={},
            trace="",
            virtual_s=1.0,
            wall_s=1.0,
            deliveries=1,
            summary=dict(summary),
        )
        for variant, summary in figures.items()
        for seed in range(seeds)
    ]


def judged(criterion: str, figures: Mapping[str, Mapping[str, float]]) -> ExperimentVerdict:
    verdict = CRITERIA[criterion](fake_results(figures))
    assert len({len(row) for row in verdict.table}) == 1
    return verdict


def variance(steps: float = math.nan, *, ratio: float = 1.0, accuracy: float = 0.9) -> dict[str, float]:
    return {"steps_to_80": steps, "variance_ratio_min": ratio, "local_accuracy": accuracy}


VARIANCE = {
    "depth=6 none": variance(40),
    "depth=6 mean": variance(ratio=0.07, accuracy=0.1),
    "depth=6 corrected": variance(42),
    "depth=6 ring mean": variance(ratio=0.07, accuracy=0.1),
    "depth=6 ring corrected": variance(42),
    "depth=6 same-start mean": variance(30),
    "depth=6 same-start corrected": variance(30),
}


@pytest.mark.parametrize(
    ("changes", "shown"),
    [
        ({}, True),
        ({"depth=6 mean": variance(90)}, False),
        ({"depth=6 mean": variance(ratio=0.9)}, False),
        ({"depth=6 corrected": variance(60)}, False),
        ({"depth=6 corrected": variance(ratio=0.9, accuracy=0.7)}, False),
        ({"depth=6 corrected": variance(40, ratio=0.5)}, False),
        ({"depth=6 ring corrected": variance(60)}, False),
        ({"depth=6 same-start corrected": variance(30, accuracy=0.8)}, False),
        ({"depth=2 mean": variance(60), "depth=2 corrected": variance(60)}, True),
        (
            {
                "depth=6 dirichlet none": variance(accuracy=0.5),
                "depth=6 dirichlet mean": variance(ratio=0.1, accuracy=0.1),
                "depth=6 dirichlet corrected": variance(100),
            },
            True,
        ),
    ],
)
def test_vanishing_variance(changes: dict[str, dict[str, float]], shown: bool) -> None:
    assert judged("vanishing-variance", VARIANCE | changes).passed is shown


def test_one_stalled_seed_fails_vanishing_variance() -> None:
    good = fake_results(VARIANCE)
    index = next(index for index, result in enumerate(good) if result.variant == "depth=6 corrected")
    stalled = [*good]
    stalled[index] = msgspec.structs.replace(good[index], summary=variance(accuracy=0.5))
    assert CRITERIA["vanishing-variance"](good).passed
    assert not CRITERIA["vanishing-variance"](stalled).passed


def merged(
    local: float, after: float, *, previewed: float | None = None, commits: int = 1
) -> dict[str, float]:
    return {
        "local_accuracy": local,
        "merged_accuracy": after if previewed is None else previewed,
        "final_accuracy": after,
        "commits": commits,
        "mixes_per_node": 10,
    }


MERGED = {
    "start=own p=0": merged(0.5, 0.1),
    "start=own p=0.05": merged(0.7, 0.93),
    "start=own p=1": merged(0.94, 0.96),
    "start=shared p=0": merged(0.9, 0.6),
}


@pytest.mark.parametrize(
    ("changes", "shown"),
    [
        ({}, True),
        ({"start=own p=0": merged(0.5, 0.6)}, False),
        ({"start=own p=0.05": merged(0.5, 0.8)}, False),
        ({"start=own p=0.05": merged(0.92, 0.93)}, False),
        ({"start=own p=1": merged(0.96, 0.95)}, False),
        ({"start=own p=1": merged(0.9, 0.96, previewed=0.9)}, False),
        ({"start=own p=1": merged(0.9, 0.96, commits=0)}, False),
    ],
)
def test_mergeability(changes: dict[str, dict[str, float]], shown: bool) -> None:
    assert judged("mergeability", MERGED | changes).passed is shown


def test_mergeability_needs_both_sides_of_the_switch() -> None:
    assert not judged("mergeability", {"start=own p=0": MERGED["start=own p=0"]}).passed
    assert not judged("mergeability", {"start=own p=1": MERGED["start=own p=1"]}).passed


def survivors(accuracy: float) -> dict[str, float]:
    return {"local_accuracy": accuracy}


DISRUPTED = {
    "even barabasi-albert none": survivors(0.94),
    "even barabasi-albert random": survivors(0.935),
    "even barabasi-albert hubs": survivors(0.9),
    "even k-regular none": survivors(0.95),
    "even k-regular random": survivors(0.945),
}


@pytest.mark.parametrize(
    ("changes", "shown"),
    [
        ({}, True),
        ({"even barabasi-albert hubs": survivors(0.935)}, False),
        ({"even barabasi-albert random": survivors(0.89)}, False),
        ({"even k-regular random": survivors(0.92)}, False),
        ({"even barabasi-albert hubs": survivors(0.3)}, False),
        ({"even full none": survivors(0.95), "even full random": survivors(0.9)}, False),
        (
            {"uneven barabasi-albert none": survivors(0.9), "uneven barabasi-albert hubs": survivors(0.9)},
            False,
        ),
    ],
)
def test_disruption(changes: dict[str, dict[str, float]], shown: bool) -> None:
    assert judged("disruption", DISRUPTED | changes).passed is shown


def mixing(rho: float, drift: float = 0.7) -> dict[str, float]:
    return {"contraction": rho, "mean_drift": drift}


@pytest.mark.parametrize(
    ("figures", "shown"),
    [
        (
            {
                "n=8 s=1 lockstep": mixing(lockstep_rho(8, 1)),
                "n=8 s=2 staggered": mixing(staggered_rho(8, 2)),
            },
            True,
        ),
        ({"n=8 s=1 lockstep": mixing(staggered_rho(8, 1))}, False),
        ({"n=8 s=1 lockstep": mixing(1.1 * lockstep_rho(8, 1))}, False),
        ({"n=8 s=1 lockstep": mixing(lockstep_rho(8, 1), drift=3.0)}, False),
        ({"n=8 s=1 lockstep": {}}, False),
    ],
)
def test_mixing_rates(figures: dict[str, dict[str, float]], shown: bool) -> None:
    verdict = judged("mixing-rates", figures)
    assert verdict.passed is shown


def test_empty_results_fail_every_criterion() -> None:
    assert not any(criterion([]).passed for criterion in CRITERIA.values())


# --- theory -------------------------------------------------------------------------------------------------------


def test_staggered_theory_matches_monte_carlo() -> None:
    members, s, rounds = 10, 3, 4
    generator = np.random.default_rng(5)
    ratios = []
    for _ in range(200):
        values = generator.normal(size=(members, 16))
        first = np.square(values - values.mean(axis=0)).sum()
        for _ in range(rounds):
            for member in range(members):
                others = np.delete(np.arange(members), member)
                chosen = generator.choice(others, s, replace=False)
                values[member] = values[[member, *chosen]].mean(axis=0)
        ratios.append(np.square(values - values.mean(axis=0)).sum() / first)
    assert np.mean(ratios) ** (1 / (2 * rounds)) == pytest.approx(staggered_rho(members, s, rounds), rel=0.03)


def test_staggered_mixing_converges_faster_than_lockstep() -> None:
    for members in (8, 16, 64):
        for s in (1, 4):
            assert staggered_rho(members, s) < 0.95 * lockstep_rho(members, s)


def test_missing_metric_is_formatted_as_a_dash() -> None:
    assert VariantResults([]).format_range("any", "final_loss") == "-"

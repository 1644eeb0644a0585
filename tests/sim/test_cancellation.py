"""A process can be cancelled, killed or stopped at any trio checkpoint: it leaks nothing, and the swarm continues.

Likewise, any timeout within a process can expire at any trio checkpoint.
"""

import functools
from collections.abc import Iterable
from unittest.mock import patch

import pytest
import trio

from gossamer.netsim.world.world import World
from gossamer.node.node import Node
from tests.sim.deaths import (
    TERMINATORS,
    Death,
    RunResult,
    all_specs,
    both_specs,
    run_with_deaths,
    run_with_early_timeout,
)

SAMPLED = 2
"""Steps sampled for each way of ending a process. The slow tests try every step."""


@functools.cache
def undisturbed(spec) -> RunResult:
    return run_with_deaths(spec=spec)


def problems_after_deaths(spec, how: str, steps: range) -> dict[int, list[str]]:
    """Run once with a death before each of ``steps``, and return the problems by step."""
    results = {step: run_with_deaths(Death(TERMINATORS[how], step=step), spec=spec) for step in steps}
    return {step: result.problems for step, result in results.items() if result.problems}


@both_specs
def test_undisturbed_run_finishes(spec) -> None:
    assert undisturbed(spec).problems == []
    assert undisturbed(spec).steps > 250  # About half of the usual count, which varies with the proposers.


@pytest.mark.parametrize("how", TERMINATORS)
@both_specs
def test_process_can_end_at_sampled_steps(how: str, spec) -> None:
    stride = undisturbed(spec).steps // SAMPLED
    first = list(TERMINATORS).index(how) * stride // len(TERMINATORS)
    assert problems_after_deaths(spec, how, range(first, undisturbed(spec).steps, stride)) == {}


def problems_after_timeouts(spec, steps: Iterable[int]) -> dict[int, list[str]]:
    """Run once with an early timeout at each of ``steps``, and return the problems by step."""
    results = {step: run_with_early_timeout(step, spec=spec) for step in steps}
    assert all(result.timeout_forced for result in results.values())
    return {step: result.problems for step, result in results.items() if result.problems}


@both_specs
def test_timeout_can_expire_in_any_task(spec) -> None:
    """Try the middle one of each task's steps that run under a timeout. The slow test tries every step."""
    steps: dict[str, list[int]] = {}
    for step, task in run_with_early_timeout(spec=spec).timed_steps.items():
        steps.setdefault(task, []).append(step)
    assert len(steps) > 10
    assert problems_after_timeouts(spec, [each[len(each) // 2] for each in steps.values()]) == {}


def test_leaked_task_is_detected() -> None:
    async def shielded_beat(node: Node) -> None:
        while True:
            with trio.CancelScope(shield=True):
                await trio.sleep(1.0)
            await trio.lowlevel.checkpoint()

    with patch.object(Node, "_beat", shielded_beat):
        problems = run_with_deaths(Death(World.kill, step=100)).problems
    assert any("shielded_beat is still running" in problem for problem in problems)


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("how", TERMINATORS)
@all_specs
def test_process_can_end_at_every_step(how: str, spec) -> None:
    assert problems_after_deaths(spec, how, range(undisturbed(spec).steps)) == {}


@pytest.mark.slow
@pytest.mark.timeout(1800)
@all_specs
def test_timeout_can_expire_at_every_step(spec) -> None:
    assert problems_after_timeouts(spec, run_with_early_timeout(spec=spec).timed_steps) == {}

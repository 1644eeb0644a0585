"""After a power cut at any disk operation, promises hold, the disk loads, and the next merge includes all members.

The crash points are the disk operations of a machine's first incarnation, from process start to its last
checkpoint. Some tests interrupt the recovery with another power cut, and some kill only the trainer.
"""

import itertools
from functools import cache
from typing import get_args

import pytest
from msgspec.structs import replace

from gossamer.netsim.world.crash_injection import Moment
from gossamer.netsim.world.world import World
from tests.sim import planted
from tests.sim.deaths import (
    EXCHANGING,
    MACHINES,
    ROTATING,
    SPEC,
    Death,
    TrainerDeath,
    all_specs,
    both_specs,
    run_with_deaths,
)

MOMENTS: tuple[Moment, ...] = get_args(Moment)
RESTARTS_S = (0.001, 2.5)
"""A new trainer is ready within the merge that is in progress, or only after the next."""
RECOVERY_OPERATIONS = 10
"""Number of disk operations in which a restarted node loads its state and resumes."""


def power_cut_at(operation: int, moment: Moment) -> Death:
    return Death(World.power_cut, operation=operation, moment=moment)


@cache
def count_operations(victim: int, seed: int, spec) -> int:
    """Return the number of disk operations that the victim performs in an undisturbed run."""
    result = run_with_deaths(victim=victim, seed=seed, spec=spec)
    assert result.problems == []
    assert result.operations > 20
    return result.operations


def problems_after_cuts(
    points: list[tuple[int, Moment]], *, victim: int, seed: int = 1, spec=SPEC
) -> dict[tuple[int, Moment], list[str]]:
    """Run once with a power cut at each of ``points``, and return the problems by point."""
    results = {
        point: run_with_deaths(power_cut_at(*point), victim=victim, seed=seed, spec=spec) for point in points
    }
    return {point: result.problems for point, result in results.items() if result.problems}


def all_points(operations: int) -> list[tuple[int, Moment]]:
    """Return the crash points before and after each disk operation."""
    return list(itertools.product(range(1, operations + 1), MOMENTS))


@all_specs
def test_node_recovers_from_power_cut_at_sampled_operations(spec) -> None:
    assert problems_after_cuts(all_points(count_operations(1, 1, spec))[9::25], victim=1, spec=spec) == {}


def test_bootstrap_node_recovers_from_power_cut_at_sampled_operations() -> None:
    assert problems_after_cuts(all_points(count_operations(0, 1, SPEC))[20::45], victim=0) == {}


def test_member_without_a_record_does_not_block_two_equal_branches() -> None:
    """It has voted for the first merge of one of them, and after the restart it can trust neither."""
    assert problems_after_cuts([(20, "before"), (21, "before")], victim=2, seed=3) == {}


def test_node_recovers_from_power_cut_during_recovery() -> None:
    for first, second in zip(
        range(4, count_operations(1, 1, SPEC), 25), itertools.cycle(range(1, RECOVERY_OPERATIONS + 1, 3))
    ):
        result = run_with_deaths(
            power_cut_at(first, "after"), power_cut_at(second, "before"), power_cut_at(second, "after")
        )
        assert result.problems == [], (first, second)


def problems_after_trainer_deaths(*deaths: Death, every: int, **swarm) -> dict[TrainerDeath, list[str]]:
    operations = range(1, run_with_deaths(*deaths, **swarm).operations + 1)
    points = list(itertools.starmap(TrainerDeath, itertools.product(operations, RESTARTS_S)))[
        every // 2 :: every
    ]
    results = {point: run_with_deaths(*deaths, trainer_death=point, **swarm) for point in points}
    return {point: result.problems for point, result in results.items() if result.problems}


@both_specs
def test_node_recovers_from_trainer_death_at_sampled_operations(spec) -> None:
    assert problems_after_trainer_deaths(every=31, spec=spec) == {}


@pytest.mark.parametrize("seed", [0, 1])
def test_trainer_can_die_while_the_node_resumes(seed) -> None:
    spec = replace(SPEC, seed=seed)
    cut = power_cut_at(count_operations(1, 1, spec) * 2 // 3, "after")
    for operation in range(14, 19):
        death = TrainerDeath(operation, RESTARTS_S[0])
        assert run_with_deaths(cut, trainer_death=death, spec=spec).problems == []


@pytest.mark.parametrize("spec", [SPEC, ROTATING], ids=["default", "shards"])
def test_no_step_is_lost_or_repeated_by_two_deaths_at_sampled_operations(spec) -> None:
    for operation in range(12, count_operations(1, 1, spec), 17):
        cut, death = power_cut_at(operation, "after"), TrainerDeath(operation // 2, RESTARTS_S[operation % 2])
        assert run_with_deaths(cut, trainer_death=death, spec=spec, has_marks=True).problems == [], operation


def test_trainer_can_die_in_the_first_merge_before_any_checkpoint() -> None:
    assert (
        run_with_deaths(trainer_death=TrainerDeath(20, RESTARTS_S[0]), seed=2, has_marks=True).problems == []
    )


def test_subtracting_a_dead_trainers_contribution_is_detected() -> None:
    """Only a few operations lie between a contribution and its adoption, so none may be skipped."""
    operations = list(range(RECOVERY_OPERATIONS, count_operations(1, 1, ROTATING)))
    operations.sort(key=lambda operation: abs(operation - 63))  # The search begins where it last succeeded.
    deaths = (TrainerDeath(operation, RESTARTS_S[0]) for operation in operations)
    with planted.dead_trainers_contribution_subtracted():
        results = (run_with_deaths(trainer_death=death, spec=ROTATING, has_marks=True) for death in deaths)
        assert any("conservation" in str(result.problems) for result in results)


def test_deleting_the_old_checkpoint_first_is_detected() -> None:
    """Only some seeds expose the bug, because an unsynced deletion survives a power cut at random."""

    def is_detected(seed: int) -> bool:
        late = all_points(run_with_deaths(seed=seed, spec=EXCHANGING).operations)[-12:]
        return "checkpoint" in str(problems_after_cuts(late, victim=1, seed=seed, spec=EXCHANGING))

    with planted.old_checkpoints_deleted_first():
        assert any(map(is_detected, range(4, 10)))


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("victim", range(MACHINES))
@pytest.mark.parametrize("seed", range(1, 5))
@all_specs
def test_node_recovers_from_power_cut_at_every_operation(victim: int, seed: int, spec) -> None:
    """The seed determines which unsynced writes survive."""
    assert (
        problems_after_cuts(
            all_points(count_operations(victim, seed, spec)), victim=victim, seed=seed, spec=spec
        )
        == {}
    )


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_node_recovers_from_power_cut_at_every_recovery_operation() -> None:
    for first in range(1, count_operations(1, 1, SPEC) + 1):
        for second in range(1, RECOVERY_OPERATIONS + 1):
            result = run_with_deaths(power_cut_at(first, "after"), power_cut_at(second, "after"))
            assert result.problems == [], (first, second)


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("victim", range(MACHINES))
@pytest.mark.parametrize("is_recovering", [False, True], ids=["first start", "after a power cut"])
@all_specs
def test_node_recovers_from_trainer_death_at_every_operation(victim: int, is_recovering: bool, spec) -> None:
    deaths = [power_cut_at(count_operations(victim, 1, spec) * 2 // 3, "after")] if is_recovering else []
    assert problems_after_trainer_deaths(*deaths, every=1, victim=victim, spec=spec) == {}

"""Each machine gets its own part of a scenario's data, and all share one held-out set."""

import sys
from typing import cast

import numpy as np
import pytest

from gossamer.common.errors import GossamerError
from gossamer.netsim.learners import labelled_data
from gossamer.netsim.learners.factory import learner_factory
from gossamer.netsim.learners.quadratic import Quadratic
from gossamer.netsim.plan.registry import ScenarioError, parse_scenario, with_changes
from gossamer.netsim.scenario import Scenario
from gossamer.netsim.world.compute import SimCompute
from gossamer.netsim.world.disk import SimDisk
from gossamer.netsim.world.signer import StubSigner, machine_peer, world_key
from gossamer.netsim.world.world import SimMachine
from gossamer.node.costs import Costs
from gossamer.training.inner.tasks import LabelledTask
from gossamer.training.inner.trainer import Trainer

DIGITS = parse_scenario("""
name = "digits"
nodes = 4
[run]
name = "digits"
[run.model]
kind = "mlp"
inputs = 64
hidden = [16]
classes = 10
[run.data]
source = "npz"
[learner]
kind = "torch"
dataset = "digits"
""")


def machine(scenario: Scenario, number: int, seed: int = 0) -> SimMachine:
    identity = StubSigner(machine_peer(seed, number), world_key(seed))
    return SimMachine(
        number=number,
        identity=identity,
        disk=SimDisk(),
        compute=SimCompute(),
        costs=Costs(),
        spec=scenario.run,
    )


def trainers(scenario: Scenario, count: int, seed: int = 0) -> list[Trainer]:
    build = learner_factory(scenario, seed)
    return [cast(Trainer, build(machine(scenario, number, seed))) for number in range(count)]


def rows_seen(trainer: Trainer, batches: int = 100) -> set[bytes]:
    """Return the examples in the trainer's first batches."""
    task = cast(LabelledTask, trainer.task)
    return {row.tobytes() for number in range(batches) for row in np.asarray(task.batch(number)[0])}


def classes_seen(trainer: Trainer) -> set[int]:
    task = cast(LabelledTask, trainer.task)
    return {int(label) for number in range(100) for label in task.batch(number)[1]}


def test_machines_have_disjoint_parts_and_one_held_out_set() -> None:
    four = trainers(DIGITS, 4)
    seen = [rows_seen(trainer) for trainer in four]
    assert all(not seen[left] & seen[right] for left in range(4) for right in range(left))
    assert len({trainer.task.held_out_digest for trainer in four}) == 1


def test_late_joiner_reuses_an_earlier_part() -> None:
    five = trainers(DIGITS, 5)
    assert rows_seen(five[4]) & rows_seen(five[0])


def test_split_depends_on_the_seed() -> None:
    (first,), (again,), (other,) = (trainers(DIGITS, 1, seed) for seed in (0, 0, 1))
    assert rows_seen(first) == rows_seen(again)
    assert len(rows_seen(first) & rows_seen(other)) < len(rows_seen(first)) / 2


def test_dirichlet_leaves_machines_with_few_classes() -> None:
    even = [len(classes_seen(trainer)) for trainer in trainers(DIGITS, 4)]
    uneven = [
        len(classes_seen(trainer))
        for trainer in trainers(with_changes(DIGITS, {"learner.dirichlet": 0.05}), 4)
    ]
    assert min(even) == 10
    assert sum(uneven) < 24


def test_resampling_shares_all_data_among_machines() -> None:
    scenario = with_changes(DIGITS, {"learner.dirichlet": 0.05, "learner.resampled": True})
    seen = [rows_seen(trainer) for trainer in trainers(scenario, 4)]
    assert any(seen[left] & seen[right] for left in range(4) for right in range(left))
    uniform = with_changes(DIGITS, {"learner.resampled": True})
    first, second, *_ = (rows_seen(trainer) for trainer in trainers(uniform, 4))
    assert len(first & second) > 0.2 * len(first)


def test_wrong_model_shape_is_rejected_with_the_right_one() -> None:
    with pytest.raises(ScenarioError) as caught:
        learner_factory(with_changes(DIGITS, {"run.model.inputs": 63}), 0)
    assert caught.value.fix == "--set run.model.inputs=64 --set run.model.classes=10"


def test_mlp_without_a_dataset_is_rejected() -> None:
    with pytest.raises(ScenarioError) as caught:
        learner_factory(with_changes(DIGITS, {"learner.dataset": ""}), 0)
    assert caught.value.fix == "--set learner.dataset=digits"


def test_dataset_without_an_mlp_is_rejected() -> None:
    with pytest.raises(ScenarioError, match="model of kind mlp"):
        learner_factory(with_changes(DIGITS, {"learner.kind": "quadratic"}), 0)


def test_missing_scikit_learn_is_named_in_the_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "sklearn.datasets", None)
    labelled_data.digits.cache_clear()
    with pytest.raises(GossamerError) as caught:
        learner_factory(DIGITS, 0)
    assert "scikit-learn" in caught.value.fix


def test_quadratic_uses_the_configured_learning_rate() -> None:
    scenario = parse_scenario("""
name = "still"
[run]
name = "still"
[learner]
noise = 0.0
learning_rate = 1e-9
""")
    still = cast(Quadratic, learner_factory(scenario, 0)(machine(scenario, 0)))
    moving = cast(
        Quadratic,
        learner_factory(with_changes(scenario, {"learner.learning_rate": 0.05}), 0)(machine(scenario, 0)),
    )
    before = still.read()
    for quadratic in (still, moving):
        quadratic.run_slice(100)
    assert (still.read() - before).norm() < 1e-5 * before.norm()
    assert (moving.read() - before).norm() > 0.1 * before.norm()

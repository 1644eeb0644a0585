"""Build a scenario's learners: an analytic quadratic, or the run's own model on real data.

Data is loaded once per process and split among the machines. Machines that join later reuse the parts of the
initial ones.
"""

import functools
from collections.abc import Sequence

import torch

from gossamer.netsim.learners.labelled_data import digits, split_disjoint, with_class_weights
from gossamer.netsim.learners.quadratic import MUON_BYTES, MarkingQuadratic, Quadratic, QuadraticProblem
from gossamer.netsim.plan.draw import generator
from gossamer.netsim.plan.registry import ScenarioError
from gossamer.netsim.scenario import LearnerSpec, Scenario
from gossamer.netsim.world.marks import MarkRegistry
from gossamer.netsim.world.world import LearnerFactory, SimMachine, text_learners
from gossamer.training.data.batches.corpus import Corpus
from gossamer.training.data.batches.labelled import LabelledData
from gossamer.training.inner.learner import Learner
from gossamer.training.inner.trainer import Trainer
from gossamer.training.spec.models import MlpSpec
from gossamer.training.spec.run_spec import RunSpec, run_id


def learner_factory(scenario: Scenario, seed: int, marks: MarkRegistry | None = None) -> LearnerFactory:
    """Return the scenario's learner factory. Raises GossamerError if the data is missing or of the wrong kind."""
    learner, model = scenario.learner, scenario.run.model
    if learner.kind == "quadratic":
        _reject_dataset(learner)
        return _quadratic_learners(scenario, marks)
    if isinstance(model, MlpSpec):
        return _labelled_learners(scenario.run, _data_per_machine(scenario, model, seed))
    _reject_dataset(learner)
    return text_learners(scenario.run, _standard_library(), machines=scenario.nodes)


def _quadratic_learners(scenario: Scenario, marks: MarkRegistry | None) -> LearnerFactory:
    learner = scenario.learner
    problem = QuadraticProblem(
        dimension=learner.dimension,
        noise=learner.noise,
        heterogeneity=learner.heterogeneity,
        learning_rate=learner.learning_rate,
        optimizer_bytes=MUON_BYTES if scenario.model_values else 0,
    )
    run = run_id(scenario.run)

    def build(machine: SimMachine) -> Learner:
        part = (machine.number + 1, scenario.nodes)
        spec = machine.spec
        built = (
            Quadratic(spec, problem, run=run, peer=machine.peer, part=part)
            if marks is None
            else MarkingQuadratic(spec, problem, marks, run=run, peer=machine.peer, part=part)
        )
        if scenario.jobs:
            built.read_data(machine.peer)
        return built

    return build


def _labelled_learners(spec: RunSpec, parts: Sequence[LabelledData]) -> LearnerFactory:
    run = run_id(spec)
    torch.set_num_threads(1)

    def build(machine: SimMachine) -> Learner:
        data = parts[machine.number % len(parts)]
        return Trainer.build(spec, data, run=run, peer=machine.peer, device="cpu")

    return build


def _data_per_machine(scenario: Scenario, model: MlpSpec, seed: int) -> list[LabelledData]:
    learner = scenario.learner
    if learner.dataset != "digits":
        raise ScenarioError(
            f"cannot run the scenario {scenario.name}: learner.dataset is not set",
            why="machines with a model of kind mlp learn from labelled examples",
            fix="--set learner.dataset=digits",
        )
    data = digits()
    features, classes = data.train.x.shape[1], int(data.train.y.max()) + 1
    if (model.inputs, model.classes) != (features, classes):
        raise ScenarioError(
            f"cannot run the scenario {scenario.name}: its model has {model.inputs} inputs and {model.classes} classes",
            why=f"{learner.dataset} have {features} features and {classes} classes",
            fix=f"--set run.model.inputs={features} --set run.model.classes={classes}",
        )
    rng, alpha = generator(seed, "data"), learner.dirichlet or None
    if not learner.resampled:
        return split_disjoint(data, scenario.nodes, alpha=alpha, rng=rng)
    if alpha is None:
        return [data] * scenario.nodes
    return with_class_weights(data, scenario.nodes, alpha=alpha, rng=rng)


def _reject_dataset(learner: LearnerSpec) -> None:
    if learner.dataset:
        raise ScenarioError(
            f"learner.dataset = {learner.dataset} requires a model of kind mlp",
            why="a quadratic has no data, and other models learn from text",
            fix="set learner.kind = torch and run.model.kind = mlp, or leave learner.dataset out",
        )


@functools.cache
def _standard_library() -> Corpus:
    return Corpus.load("stdlib", None)

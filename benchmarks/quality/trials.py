"""Trial definitions for ``benchmarks.quality.methods``, and the baselines that need no swarm.

The baselines use no networking code, so their stored results survive protocol changes. Data-parallel training
averages the nodes' gradients and takes one step with Gossamer's optimizer. It is charged a ring all-reduce in
fp32 per step, 8 d (N - 1) / N bytes for d parameters. Its time is the compute time plus the transfer time.
"""

from __future__ import annotations

import math
from typing import TypeVar

import msgspec
from torch.nn import functional as F

from gossamer.training.data.batches.corpus import Corpus
from gossamer.training.inner.optimizers import learning_rate
from gossamer.training.inner.trainer import Trainer
from gossamer.training.spec.run_spec import RunSpec, run_id

T = TypeVar("T", bound=Trainer)

LATENCY_S = 0.03
STEP_S = 0.1
"""The virtual duration of an inner step on every machine."""
LINK_BITS_PER_S = 20e6
"""Each machine's bandwidth in each direction."""


class Trial(msgspec.Struct, frozen=True, kw_only=True):
    """A run of ``nodes`` nodes over home links.

    All nodes start with the weights and optimizer state of data-parallel training after ``start_step`` steps.
    """

    spec: RunSpec
    nodes: int = 8
    start_step: int = 0


class TrialResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a trial. ``loss`` is held-out, in nats per byte, for the merged model if there is one."""

    loss: float
    bytes_per_node: float
    """Bytes sent, including all protocol overhead."""
    peak_bytes_per_s: float
    """Bytes sent by the busiest node in its busiest second."""
    time_s: float
    """Virtual seconds from the first step until all nodes hold the result."""
    merges: int
    local_loss: float
    """The mean loss of the nodes' own models before the last merge."""


def trainers(trial: Trial, corpus: Corpus) -> list[Trainer]:
    """Create one trainer per node, each on its own part of the text."""
    return [
        trainer_of(Trainer, trial, corpus, number, peer=f"node-{number}") for number in range(trial.nodes)
    ]


def trainer_of(kind: type[T], trial: Trial, corpus: Corpus, number: int, *, peer: str) -> T:
    """Create the trainer of node ``number``, on its part of the text."""
    part = (number % trial.nodes + 1, trial.nodes)
    run = run_id(trial.spec)
    return kind.build(trial.spec, corpus, run=run, peer=peer, part=part, device="cpu")


def data_parallel(trial: Trial, corpus: Corpus, *, until: int | None = None) -> tuple[TrialResult, Trainer]:
    """Train one model on the mean of the nodes' gradients, stopping after ``until`` steps if given."""
    spec = trial.spec
    nodes = trainers(trial, corpus)
    model = nodes[0]
    for step in range(until or spec.train.steps):
        model._gradient.zero_()
        for node in nodes:
            inputs, targets = node.task.batch(step)
            logits = model._model(inputs)
            (F.cross_entropy(logits.flatten(0, -2), targets.flatten()) / trial.nodes).backward()  # type: ignore[no-untyped-call]
        model._clip()
        model._optimizer.take_step(learning_rate(spec.optimizer, spec.train.steps, step))
        model.step += 1
    steps = spec.train.steps
    step_bytes = 8 * model.layout.total * (trial.nodes - 1) / trial.nodes
    hops_s = 2 * (trial.nodes - 1) * LATENCY_S
    loss = model.evaluate() if until is None else math.nan
    outcome = TrialResult(
        loss=loss,
        bytes_per_node=steps * step_bytes,
        peak_bytes_per_s=LINK_BITS_PER_S / 8,
        time_s=steps * (STEP_S + hops_s + step_bytes / (LINK_BITS_PER_S / 8)),
        merges=steps,
        local_loss=loss,
    )
    return outcome, model


def alone(trial: Trial, corpus: Corpus) -> TrialResult:
    """Train every node without communication, and report their mean loss."""
    losses = []
    for node in trainers(trial, corpus):
        node.run_slice(trial.spec.train.steps)
        losses.append(node.evaluate())
    return TrialResult(
        loss=sum(losses) / len(losses),
        bytes_per_node=0.0,
        peak_bytes_per_s=0.0,
        time_s=trial.spec.train.steps * STEP_S,
        merges=0,
        local_loss=sum(losses) / len(losses),
    )


def initial_state(trial: Trial, corpus: Corpus, model: Trainer) -> bytes:
    """Return a saved trainer state for ``trial`` with the weights, optimizer state and step of ``model``."""
    node = trainers(trial, corpus)[0]
    assert node.layout.spans == model.layout.spans, "optimizer state can be copied only between equal layouts"
    for name, vector in node._vectors().items():
        vector.copy_(model._vectors()[name])
    node.step, node.tokens = model.step, model.step * model.task.batch_tokens
    return node.save()

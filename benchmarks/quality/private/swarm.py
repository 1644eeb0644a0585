"""Trains members in lockstep, and merges them with the production codec and outer rule."""

import time
from collections.abc import Sequence
from typing import NamedTuple

from torch import Tensor

from benchmarks.quality.pretraining.global_model import GlobalModel
from gossamer.gossip.merge.rules.blob_sizes import Precision
from gossamer.training.codecs.streaming import EncodedValues
from gossamer.training.inner.trainer import Trainer
from gossamer.training.outer.swarm_scaling import SwarmGain, scales_with_swarm


class Trained(NamedTuple):
    loss: float
    step_s: float
    """The CPU time of one member's step."""
    rejected_share: float = 0.0
    """The contributions that robust aggregation has left out."""


def train_together(trainers: Sequence[Trainer]) -> Trained:
    """The first trainer's held-out data gives the loss. A single trainer makes no merges."""
    first, spec = trainers[0], trainers[0].spec
    model = GlobalModel(spec, first.layout, first.read(), len(trainers))
    gain, stepping_s = SwarmGain(), 0.0
    while first.step < spec.train.steps:
        steps, tokens = min(spec.exchange.every_steps, spec.train.steps - first.step), {}
        began_s = time.process_time()
        for member, trainer in enumerate(trainers):
            trainer.swarm_gain = gain.at(trainer.step)
            tokens[member] = trainer.run_slice(steps).tokens
        stepping_s += time.process_time() - began_s
        if len(trainers) > 1:
            _merge(model, trainers, tokens, gain)
    step_s = stepping_s / spec.train.steps / len(trainers)
    if len(trainers) == 1:
        return Trained(first.evaluate(), step_s)
    return Trained(first.evaluate(model.weights), step_s, model.rejected_share)


def _merge(model: GlobalModel, trainers: Sequence[Trainer], tokens: dict[int, int], gain: SwarmGain) -> None:
    """A member keeps what compression has left out of its contribution."""
    spec, step, before = trainers[0].spec, trainers[0].step, model.weights
    precision = Precision.FINE if step == spec.train.steps else Precision.USUAL
    slices = [model.partitions.slice_of(partition) for partition in range(len(model.partitions))]
    sent = {
        partition: [model.encode(before[at], trainer.peek(at), precision) for trainer in trainers]
        for partition, at in enumerate(slices)
    }
    record, changes = model.merge(tokens, sent)
    for partition, at in enumerate(slices):
        for trainer, values in zip(trainers, sent[partition], strict=True):
            trainer.add_change(changes[partition] + _decoded(values, at), at.start)
    if scales_with_swarm(spec):
        gain.merged(
            model.rules.outer.weighting.for_scaling(record), step, model.rules.outer.leading_share(record)
        )


def _decoded(values: EncodedValues, at: slice) -> Tensor:
    return values.gather([slice(0, at.stop - at.start)])

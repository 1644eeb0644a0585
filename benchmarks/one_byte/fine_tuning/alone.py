"""Trains one member without a network. Each function returns the trained weights and what they cost."""

import itertools
import time
from typing import NamedTuple

import torch
from torch import Tensor

from benchmarks.one_byte.fine_tuning.jobs import Job
from gossamer.training.data.batches.windows import IGNORE_INDEX
from gossamer.training.inner.evaluation import held_out_loss
from gossamer.training.inner.loss import logit_chunks, summed_loss
from gossamer.training.one_byte.adapter_learner import StepLimits
from gossamer.training.one_byte.directions import SIGNS_PER_WORD, KeySequence, perturber
from gossamer.training.one_byte.learner import ProbeRun

LOG = bytes(16)
MEZO_EPSILON = 1e-4
"""MeZO's usual 1e-3 is beyond the linear range of the pythia models."""


class Trained(NamedTuple):
    weights: dict[str, Tensor]
    cpu_s: float
    probes: int = 0


def train_lora(job: Job, kind: str) -> Trained:
    trainer = job.lora_trainer(kind)
    began_s = time.process_time()
    trainer.run_slice(job.steps)
    return Trained(trainer.layout.views(trainer.read()), time.process_time() - began_s)


def train_probes(job: Job, kind: str, *, forward_only: bool) -> Trained:
    """The time includes the calibration, and the probes include those after the last step."""
    learner = job.learner(kind, bytes([job.seed]) * 32, forward_only=forward_only)
    began_s, sent = time.process_time(), 0
    while learner.step < job.steps or learner.pending_probes:
        learner.limits = StepLimits(learner.spec.one_byte.probes, trains=learner.step < job.steps)
        probes = learner.probe(LOG, sent).probes
        learner.apply([ProbeRun(LOG, sent, 0, probes)])
        sent += len(probes)
    return Trained(learner.weights(), time.process_time() - began_s + job.calibration()[1], sent)


@torch.no_grad()
def mezo_loss(job: Job, kind: str, *, rate: float, cpu_s: float, bytes_max: int | None) -> tuple[float, int]:
    """Train all weights with MeZO (arXiv 2305.17333) for ``cpu_s``. Return the held-out loss and the steps.

    Its directions are signs from the C kernels, which take a fraction of the time of Gaussian ones.
    """
    task = job.task(job.spec(one_byte=False, lora=False), kind)
    parameters = list(task.model.parameters())
    flat = torch.cat([*(each.flatten() for each in parameters), torch.zeros(SIGNS_PER_WORD)])
    for parameter, values in zip(
        parameters, flat.split([*(each.numel() for each in parameters), SIGNS_PER_WORD]), strict=False
    ):
        parameter.data = values.view_as(parameter)
    words = len(flat) // SIGNS_PER_WORD
    flat, keys = flat[: words * SIGNS_PER_WORD], KeySequence(bytes([job.seed]) * 32, LOG)
    until_s = time.process_time() + cpu_s
    for step in itertools.count():
        if time.process_time() >= until_s:
            break
        batch, move, losses = task.batch(step), perturber(keys.key(step), words, flat.device), []
        for distance in (MEZO_EPSILON, -2 * MEZO_EPSILON):
            move(flat, 0, distance, flat)
            total = sum(summed_loss(*chunk) for chunk in logit_chunks(task.model, batch))
            losses.append(float(total / (batch[1] != IGNORE_INDEX).sum()))
        move(flat, 0, MEZO_EPSILON - rate * (losses[0] - losses[1]) / (2 * MEZO_EPSILON), flat)
    return held_out_loss(task, {}, bytes_max), step

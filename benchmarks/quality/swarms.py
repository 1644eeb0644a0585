"""Run one swarm trial of ``benchmarks.quality.methods`` in the simulator.

Real nodes train in virtual time over home links. Traffic is counted as it enters the simulated network.
"""

from __future__ import annotations

import statistics

import torch

from benchmarks.quality.trials import LATENCY_S, LINK_BITS_PER_S, STEP_S, Trial, TrialResult, trainer_of
from gossamer.netsim.run.trained_swarm import LinkSpec, MeasuredTrainer, StartCheckpoint, train_swarm
from gossamer.netsim.world.signer import machine_peer
from gossamer.training.data.batches.corpus import Corpus

LOCALS_EXAMINED = 3
"""The number of nodes whose local models are evaluated."""


def swarm(trial: Trial, corpus: Corpus, *, seed: int, start: bytes | None = None) -> TrialResult:
    """Train a swarm. If given, ``start`` is the initial state of every node, from ``trials.initial_state``."""
    torch.set_num_threads(1)
    trainers = [
        trainer_of(MeasuredTrainer, trial, corpus, number, peer=machine_peer(seed, number))
        for number in range(trial.nodes)
    ]
    result = train_swarm(
        trial.spec,
        trainers,
        LinkSpec(LINK_BITS_PER_S / 8, LATENCY_S),
        seed=seed,
        step_s=STEP_S,
        start=None if start is None else StartCheckpoint(trial.start_step, start),
    )
    if not result.together:
        raise RuntimeError(f"{trial.spec.name} did not end with the same model on all members")
    return TrialResult(
        loss=result.loss,
        bytes_per_node=result.bytes_per_node,
        peak_bytes_per_s=result.peak_bytes_per_s,
        time_s=result.time_s,
        merges=result.merges,
        local_loss=statistics.fmean(
            trainer.evaluate(trainer.final_local_weights) for trainer in trainers[:LOCALS_EXAMINED]
        ),
    )

"""The swarms of ``benchmarks.quality.methods``: one method, one seed, one setting.

Owns how a swarm is trained in the simulator over home links. Swarms are the product's nodes with its own trainer, in
virtual time; bytes are counted where the simulated network takes them.
"""

from __future__ import annotations

import torch

from benchmarks.quality.trials import LATENCY_S, LINE_BITS_PER_S, STEP_S, Outcome, Trial, trainer_of
from gossamer.netsim.run.trained_swarm import Examined, Line, Start, train_swarm
from gossamer.netsim.world.signer import machine_peer
from gossamer.training.data.corpus import Corpus


def swarm(trial: Trial, corpus: Corpus, *, seed: int, start: bytes | None = None) -> Outcome:
    """Train a swarm in the simulator. ``start``: the state that all begin with, from ``quality_trials.started_at``."""
    torch.set_num_threads(1)
    course = train_swarm(
        trial.spec,
        [
            trainer_of(Examined, trial, corpus, number, peer=machine_peer(seed, number))
            for number in range(trial.nodes)
        ],
        Line(LINE_BITS_PER_S / 8, LATENCY_S),
        seed=seed,
        step_s=STEP_S,
        start=None if start is None else Start(trial.start_step, start),
    )
    if not course.together:
        raise RuntimeError(f"{trial.spec.name} did not end with one model of everybody's")
    return Outcome(
        loss=course.loss,
        bytes_per_node=course.bytes_per_node,
        peak_bytes_per_s=course.peak_bytes_per_s,
        time_s=course.time_s,
        merges=course.merges,
        local_loss=course.local_loss,
    )

"""An ordinary node whose inner steps cost its processor next to nothing, as where a GPU takes them.

    python -m benchmarks.merge.stub_node run ...

All arguments are those of ``gossamer``. Only the trainer's steps are others: they wait as long as a GPU might take, and
once between two merges they change all weights, in another way on each node, so that there is something to move. The
log is told, a line of JSON each (``Noted``), what holds steps up and when merges are called for and adopted.
"""

from __future__ import annotations

import os
import sys
import time
from typing import Any, Literal

import msgspec
import torch

from gossamer.cli.main import main
from gossamer.gossip.merge.effects import Effect
from gossamer.gossip.merge.proposer import Proposal
from gossamer.node.weights.merge_host import Adoption, NodeMergeHost
from gossamer.training.inner.learner import SliceReport
from gossamer.training.inner.trainer import Trainer

STEP_S = 2e-9
"""For each value of the model."""
CHANGED_AFTER_STEPS = 10
"""From the start, and from each merge."""
CHANGE = 1e-3
"""As large as what a model of this size learns between two merges."""
NOISE_LENGTH = 1 << 16
TOLD_S = 0.002
"""Shorter pauses are not worth a line."""

_ready_s: list[float] = []
"""When the last step was over, once there was one."""
_changes_at = {CHANGED_AFTER_STEPS}


class Noted(msgspec.Struct, frozen=True):
    """Something that has happened, on a clock that the processes of a machine share."""

    what: Literal["paused", "called", "adopted", "left out"]
    at_s: float
    height: int = 0
    took_s: float = 0.0
    """The pause; or since this node held the merge for due."""


def _note(noted: Noted) -> None:
    os.write(sys.stderr.fileno(), msgspec.json.encode(noted) + b"\n")


def run_slice(trainer: Trainer, steps: int) -> SliceReport:
    """Wait as long as ``steps`` take, and change the weights where that is due."""
    taken = 0
    while taken < steps and not (taken and trainer.is_wanted()):
        taken += 1
        paused_s = time.perf_counter() - _ready_s.pop() if _ready_s else 0.0
        time.sleep(STEP_S * trainer.layout.total)
        began_s = time.perf_counter()
        trainer._before_update()
        paused_s += time.perf_counter() - began_s
        trainer.step += 1
        if paused_s > TOLD_S:
            _note(Noted("paused", began_s, took_s=paused_s))
        if trainer.step in _changes_at:
            _change(trainer)
        _ready_s.append(time.perf_counter())
    tokens = taken * trainer.task.batch_tokens
    trainer.tokens += tokens
    return SliceReport(taken, tokens, 1.0)


def _change(trainer: Trainer) -> None:
    generator = torch.Generator().manual_seed(trainer.step + id(trainer))
    noise = torch.randn(NOISE_LENGTH, generator=generator).mul_(CHANGE)
    for part in trainer._live.split(NOISE_LENGTH):
        part.add_(noise[: len(part)])


def pretend() -> None:
    """Have the nodes of this process take such steps, and tell of their merges."""
    start, rebase, adopted = Proposal.start, NodeMergeHost.rebase, NodeMergeHost.adopted
    rebased_s = 0.0

    def noted_start(proposal: Proposal) -> list[Effect]:
        _note(Noted("called", time.perf_counter(), proposal.link.height))
        return start(proposal)

    def noted_rebase(*arguments: Any) -> None:
        nonlocal rebased_s
        rebase(*arguments)
        rebased_s = time.perf_counter()

    def noted_adoption(host: NodeMergeHost, adoption: Adoption) -> None:
        what = "left out" if adoption.contribution is None else "adopted"
        _note(Noted(what, rebased_s, adoption.record.height, adoption.duration_s))
        _changes_at.add(host._trainer.step + CHANGED_AFTER_STEPS)
        adopted(host, adoption)

    Trainer.run_slice, Proposal.start = run_slice, noted_start
    NodeMergeHost.rebase, NodeMergeHost.adopted = noted_rebase, noted_adoption


if __name__ == "__main__":
    pretend()
    sys.exit(main())

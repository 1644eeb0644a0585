"""An ordinary node whose inner steps use almost no CPU, as if they ran on a GPU.

    python -m benchmarks.merge.stub_node run ...

It takes the same arguments as ``gossamer``. Each step sleeps for as long as a GPU might take. Once between
merges, a step adds different noise on each node, so that there is something to merge. Training pauses, merge
calls and adoptions are logged as JSON lines (``StubEvent``).
"""

from __future__ import annotations

import os
import sys
import time
from typing import Any, Literal

import msgspec
import torch

from benchmarks.merge.off_host import keep_state_off_host
from gossamer.cli.main import main
from gossamer.gossip.merge.effects import ProposerEffect
from gossamer.gossip.merge.proposer import Proposal
from gossamer.node.weights.merge_host import Adoption, NodeMergeHost
from gossamer.training.inner.learner import SliceReport
from gossamer.training.inner.trainer import Trainer

STEP_S = 2e-9
"""Step time per model parameter."""
CHANGED_AFTER_STEPS = 10
"""Steps after the start, and after each merge, at which the weights change."""
CHANGE = 1e-3
"""About as much as a model of this size changes between two merges."""
NOISE_LENGTH = 1 << 16
LOGGED_PAUSE_S_MIN = 0.002
"""Shorter pauses are not logged."""

_ready_s: list[float] = []
"""The end time of the last step, if there was one."""
_changes_at = {CHANGED_AFTER_STEPS}


class StubEvent(msgspec.Struct, frozen=True):
    """A logged event. ``at_s`` is on a clock that all processes of the machine share."""

    what: Literal["paused", "called", "adopted", "left out"]
    at_s: float
    height: int = 0
    took_s: float = 0.0
    """The length of the pause, or the time since this node considered the merge due."""


def _log_event(event: StubEvent) -> None:
    os.write(sys.stderr.fileno(), msgspec.json.encode(event) + b"\n")


def run_slice(trainer: Trainer, steps: int) -> SliceReport:
    """Sleep for the duration of ``steps``, and change the weights if that is due."""
    taken = 0
    while taken < steps and not (taken and trainer.should_yield()):
        taken += 1
        paused_s = time.perf_counter() - _ready_s.pop() if _ready_s else 0.0
        time.sleep(STEP_S * trainer.layout.total)
        began_s = time.perf_counter()
        trainer._before_update()
        paused_s += time.perf_counter() - began_s
        trainer.step += 1
        if paused_s > LOGGED_PAUSE_S_MIN:
            _log_event(StubEvent("paused", began_s, took_s=paused_s))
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


def install_stubs() -> None:
    """Patch this process to take stub steps and to log its merges."""
    start, rebase, adopted = Proposal.start, NodeMergeHost.rebase, NodeMergeHost.adopted
    rebased_s = 0.0

    def logged_start(proposal: Proposal) -> list[ProposerEffect]:
        _log_event(StubEvent("called", time.perf_counter(), proposal.round.height))
        return start(proposal)

    def logged_rebase(*arguments: Any) -> None:
        nonlocal rebased_s
        rebase(*arguments)
        rebased_s = time.perf_counter()

    def logged_adoption(host: NodeMergeHost, adoption: Adoption) -> None:
        what = "adopted" if adoption.contributed else "left out"
        _log_event(StubEvent(what, rebased_s, adoption.record.height, adoption.duration_s))
        _changes_at.add(host._trainer.step + CHANGED_AFTER_STEPS)
        adopted(host, adoption)

    Trainer.run_slice, Proposal.start = run_slice, logged_start
    NodeMergeHost.rebase, NodeMergeHost.adopted = logged_rebase, logged_adoption


if __name__ == "__main__":
    install_stubs()
    keep_state_off_host()
    sys.exit(main())

"""The trainers of ``benchmarks.throughput.overlap``: the built-in one, or with arguments, a program.

If STEPS_FILE is set, the training thread takes the first core for itself and writes the time of each step to that
file. Otherwise this is the other member, which in real life has a machine of its own: it computes one step in twenty,
and sleeps through the others.
"""

from __future__ import annotations

import itertools
import os
import sys
import time
from collections.abc import Callable
from typing import Any

import torch
from torch.nn import functional as F

import gossamer
from gossamer.node.trainer.main import main
from gossamer.training.inner.trainer import Trainer
from gossamer.training.models.gpt import GPT
from gossamer.training.spec.defaults import default_run

OTHER_STEP_S = 0.1
SPEC = default_run("overlap")


def step_timer() -> Callable[[], None]:
    descriptor, counter = os.open(os.environ["STEPS_FILE"], os.O_WRONLY | os.O_CREAT), itertools.count()

    def note_step() -> None:
        if not next(counter):
            os.sched_setaffinity(0, {0})
        os.write(descriptor, b"%f\n" % time.perf_counter())

    return note_step


def builtin() -> None:
    take_step, last = Trainer._take_step, []
    note_step = step_timer() if "STEPS_FILE" in os.environ else None

    def timed_step(trainer: Trainer) -> Any:
        if note_step is None and trainer.step % 20 and last:
            time.sleep(OTHER_STEP_S)
            trainer.step += 1
        else:
            last[:] = [take_step(trainer)]
        if note_step is not None:
            note_step()
        return last[0]

    Trainer._take_step = timed_step
    main()


def program(where: str, home: str) -> None:
    """Train the default run's model as a plain PyTorch program would, until it is killed."""
    model = GPT(SPEC.model, torch.Generator())
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4)
    note_step = step_timer() if "STEPS_FILE" in os.environ else None
    with gossamer.Swarm(where, model, optimizer, home=home) as swarm:
        print(swarm.invite(), flush=True)
        for step in itertools.count():
            if note_step is None and step % 20:
                time.sleep(OTHER_STEP_S)
            else:
                text = torch.randint(32, (SPEC.train.batch, SPEC.model.context + 1))
                loss = F.cross_entropy(model(text[:, :-1]).flatten(0, 1), text[:, 1:].flatten())
                loss.backward()
                swarm.log(loss=loss)
            optimizer.step()
            optimizer.zero_grad()
            if note_step is not None:
                note_step()


if __name__ == "__main__":
    program(*sys.argv[1:]) if sys.argv[1:] else builtin()

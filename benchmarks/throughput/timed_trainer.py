"""The trainers of ``benchmarks.throughput.overlap``: the built-in one, or with arguments, a program.

If STEPS_FILE is set, the training thread takes the first core for itself, and writes to that file when each step
ended and how much CPU time its arithmetic took. Otherwise this is the other member, which in real life has a machine
of its own: it computes one step in fifty, and sleeps through the others.
"""

import contextlib
import itertools
import os
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

import torch
from msgspec.structs import replace
from torch.nn import functional as F

import gossamer
from gossamer.node.trainer.main import main
from gossamer.training.inner.trainer import Trainer
from gossamer.training.models.builtin.gpt import GPT
from gossamer.training.spec.defaults import default_run
from gossamer.training.spec.sections import AdamWSpec

OTHER_STEP_S = 0.03
_DEFAULT = default_run("overlap")
SPEC = replace(
    _DEFAULT, optimizer=AdamWSpec(learning_rate=1e-4), train=replace(_DEFAULT.train, batch=1, steps=40_000)
)
"""The default run with short steps, so that the connection limits the merges and a window has many steps."""


def take_first_core() -> None:
    """Move this thread to the first core. Threads that it starts would inherit that, so they are moved back."""
    start, other_cores = threading.Thread.start, os.sched_getaffinity(0)

    def start_on_other_cores(thread: threading.Thread) -> None:
        start(thread)
        with contextlib.suppress(ProcessLookupError):
            os.sched_setaffinity(thread.native_id, other_cores)

    threading.Thread.start = start_on_other_cores
    os.sched_setaffinity(0, {0})


def step_timer() -> Callable[[float], None]:
    descriptor, counter = os.open(os.environ["STEPS_FILE"], os.O_WRONLY | os.O_CREAT), itertools.count()

    def note_step(cpu_s: float) -> None:
        if not next(counter):
            take_first_core()
        os.write(descriptor, b"%f %f\n" % (time.perf_counter(), cpu_s))

    return note_step


def builtin() -> None:
    take_step, last = Trainer._take_step, []
    note_step = step_timer() if "STEPS_FILE" in os.environ else None

    def timed_step(trainer: Trainer) -> Any:
        began_s = time.thread_time()
        if note_step is None and trainer.step % 50 and last:
            time.sleep(OTHER_STEP_S)
            trainer.step += 1
        else:
            last[:] = [take_step(trainer)]
        if note_step is not None:
            note_step(time.thread_time() - began_s)
        return last[0]

    Trainer._take_step = timed_step
    main()


def program(where: str, home: str = "") -> None:
    """Train the default run's model as a plain PyTorch program would, until it is killed.

    Without a ``home``, it joins no swarm.
    """
    model = GPT(SPEC.model, torch.Generator())
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4)
    note_step = step_timer() if "STEPS_FILE" in os.environ else None
    if note_step is not None:  # This hook runs before Gossamer's.
        optimizer.register_step_post_hook(lambda *_: note_step(time.thread_time() - began_s))
    with (
        gossamer.Swarm(where, model, optimizer, slowdown_max=1, home=home)
        if home
        else contextlib.nullcontext() as swarm
    ):
        print("training", flush=True)
        for step in itertools.count():
            began_s = time.thread_time()
            if note_step is None and step % 50:
                time.sleep(OTHER_STEP_S)
            else:
                text = torch.randint(32, (SPEC.train.batch, SPEC.model.context + 1))
                loss = F.cross_entropy(model(text[:, :-1]).flatten(0, 1), text[:, 1:].flatten())
                loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            if swarm is not None:
                swarm.log(loss=loss)


if __name__ == "__main__":
    program(*sys.argv[1:]) if sys.argv[1:] else builtin()

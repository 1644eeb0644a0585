"""Makes each step of a trainer process wait, as it would for a GPU. Python imports this file at startup.

A tiny model would otherwise keep a core busy for as long as its node runs, and starve the nodes that are starting.
The wait also gives each run a minimum duration, however fast the machine is.
"""

import os
import runpy
import sys
import time
from pathlib import Path

STEP_S = float(os.environ.get("PACED_STEP_S", "0.1"))
SLOW_FILE, SLOW_MICRO_BATCH_S = os.environ.get("PACED_SLOW_FILE"), 1.0
"""A step that begins once this file exists writes its number there, and its micro-batches are slow."""

runpy.run_path(
    str(Path(__file__).parents[2] / "undisturbed" / "sitecustomize.py")
)  # This file hides that one.

if "gossamer.node.trainer.main" in sys.orig_argv:
    from gossamer.common.imports import large_imports

    with large_imports():
        from gossamer.training.inner.objective import MeanLoss
        from gossamer.training.inner.trainer import Trainer

    take_step, add_gradient = Trainer._take_step, MeanLoss.backward

    def slow_micro_batch(*arguments, **options):
        time.sleep(SLOW_MICRO_BATCH_S)
        return add_gradient(*arguments, **options)

    def paced_step(trainer):
        if not trainer.is_within_step:
            time.sleep(STEP_S)
            if SLOW_FILE and Path(SLOW_FILE).exists():
                Path(SLOW_FILE).write_text(f"{trainer.step}\n")
                MeanLoss.backward = slow_micro_batch
        return take_step(trainer)

    Trainer._take_step = paced_step
elif "PACED_PROBES" in os.environ:  # Without adapters, a one-byte run trains in the node's process.
    from gossamer.training.one_byte.learner import OneByteLearner

    probe = OneByteLearner.probe
    OneByteLearner.probe = lambda *arguments: time.sleep(STEP_S) or probe(*arguments)

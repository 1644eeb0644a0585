"""Makes each step of a trainer process wait, as it would for a GPU. Python imports this file at startup.

A tiny model would otherwise keep a core busy for as long as its node runs, and starve the nodes that are starting.
The wait also gives each run a minimum duration, however fast the machine is.
"""

import os
import sys
import time

STEP_S = float(os.environ.get("PACED_STEP_S", "0.05"))

if "gossamer.node.trainer.main" in sys.orig_argv:
    from gossamer.training.inner.trainer import Trainer

    take_step = Trainer._take_step

    def paced_step(trainer):
        time.sleep(STEP_S)
        return take_step(trainer)

    Trainer._take_step = paced_step

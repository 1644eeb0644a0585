"""The built-in trainer's process with the stand-in device.

FREE_BYTES is its free memory, which plans do not see. FAULTS holds the fields of ``Faults`` as JSON.
With CHECKED_SHARE, the checks of the card get that share of the time, and there are graphs that repeat their work.
"""

import json
import os

from gossamer.node.trainer.main import main
from gossamer.training.chat import examples
from gossamer.training.devices import graphs
from gossamer.training.inner.checks import card_watch, pass_check
from tests.devices import stand_in

if __name__ == "__main__":
    stand_in.register()
    stand_in.BACKEND.faults = stand_in.Faults(**json.loads(os.environ.get("FAULTS", "{}")))
    if "FREE_BYTES" in os.environ:
        stand_in.BACKEND.capacity = int(os.environ["FREE_BYTES"])
        stand_in.BACKEND.faults.claimed_free = 1 << 30
    if "CHECKED_SHARE" in os.environ:
        card_watch.TIME_SHARE, pass_check.Trial.slowness = float(os.environ["CHECKED_SHARE"]), lambda *_: None
        graphs.DEVICES, graphs.new_pool, graphs.recorded = (stand_in.NAME,), object, lambda work, *_: work
    examples.ANSWER_TOKENS_MAX = 4  # Every token of a sample answer takes hundreds of slow kernels.
    main()

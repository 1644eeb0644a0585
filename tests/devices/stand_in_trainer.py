"""The built-in trainer's process with the stand-in device.

FREE_BYTES is its free memory, which plans do not see. FAULTS holds the fields of ``Faults`` as JSON.
"""

import json
import os

from gossamer.node.trainer.main import main
from gossamer.training.chat import examples
from tests.devices import stand_in

if __name__ == "__main__":
    stand_in.register()
    stand_in.BACKEND.faults = stand_in.Faults(**json.loads(os.environ.get("FAULTS", "{}")))
    if "FREE_BYTES" in os.environ:
        stand_in.BACKEND.capacity = int(os.environ["FREE_BYTES"])
        stand_in.BACKEND.faults.claimed_free = 1 << 30
    examples.ANSWER_TOKENS_MAX = 4  # Every token of a sample answer takes hundreds of slow kernels.
    main()

"""The built-in trainer's process with the stand-in device. FREE_BYTES is its free memory, which plans do not see."""

import os

from gossamer.node.trainer.main import main
from tests.devices import stand_in

if __name__ == "__main__":
    stand_in.register()
    if "FREE_BYTES" in os.environ:
        stand_in.BACKEND.capacity = int(os.environ["FREE_BYTES"])
        stand_in.BACKEND.mem_get_info = lambda device: (1 << 30, 1 << 30)
    main()

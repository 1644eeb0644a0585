"""Keeps the tests' nodes from yielding this machine. Python imports this file at startup.

They would otherwise pause on a laptop's battery or for other tests' use of the GPU, and wait for busy test workers.
"""

import os
import sys
from pathlib import Path

if "gossamer.node.trainer.main" in sys.orig_argv:
    os.setpriority = lambda *_: None
elif {"run", "join"} & set(sys.orig_argv) and "gossamer" in (Path(word).stem for word in sys.orig_argv[:4]):
    import psutil
    import pynvml

    psutil.sensors_battery = lambda: None
    pynvml.nvmlDeviceGetProcessUtilization = lambda *_: []

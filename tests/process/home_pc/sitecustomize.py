"""Stands in for a desktop's battery and NVIDIA driver, whose state is in the folder ``HOME_PC``.

The file ``unplugged`` exists while on battery, and ``gpu/PID`` holds the percentage of the GPU that a process uses.
"""

import os
import sys
import time
from pathlib import Path
from types import SimpleNamespace

FOLDER = Path(os.environ["HOME_PC"])
STEP_S = 0.1


def samples(device, since_us):
    assert device == "GPU-stand-in"
    uses = {int(file.name): file.read_text() for file in (FOLDER / "gpu").iterdir()}
    return [SimpleNamespace(pid=pid, smUtil=int(text or 0)) for pid, text in uses.items()]


if "gossamer.node.trainer.main" in sys.orig_argv:
    from gossamer.node.trainer import building

    take_step = building.Trainer._take_step
    building.Trainer._take_step = lambda trainer: time.sleep(STEP_S) or take_step(trainer)
    building.driver_name = lambda device: "GPU-stand-in"
    (FOLDER / "gpu" / str(os.getpid())).write_text("90")
elif "run" in sys.orig_argv:
    import psutil
    import pynvml

    from gossamer.common.system import power
    from gossamer.node.daemon.process import machine_watch

    psutil.sensors_battery = lambda: SimpleNamespace(power_plugged=not (FOLDER / "unplugged").exists())
    power._has_only_batteries = machine_watch.is_desktop = lambda: True
    pynvml.nvmlInit = pynvml.nvmlShutdown = lambda: None
    pynvml.nvmlDeviceGetHandleByUUID = str
    pynvml.nvmlDeviceGetProcessUtilization = samples

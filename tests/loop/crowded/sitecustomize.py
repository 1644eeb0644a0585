"""Makes a node find its swarm full while the file ``CROWDED_FILE`` exists. Python imports this file at startup."""

import os
import runpy
import sys
from pathlib import Path

runpy.run_path(
    str(Path(__file__).parents[2] / "undisturbed" / "sitecustomize.py")
)  # This file hides that one.

if "run" in sys.orig_argv:
    from gossamer.node.weights.seats import Seats

    Seats._is_full = lambda *_: Path(os.environ["CROWDED_FILE"]).exists()

"""The entry point of the planner's process. An argument names the module that it may run afterwards."""

import runpy
import sys

from gossamer.common.imports import large_imports
from gossamer.common.system.signals import ignore_stop_signals

if __name__ == "__main__":
    ignore_stop_signals()  # The parent handles Ctrl-C, and ends this process.
    with large_imports():
        from gossamer.node.planning.process import serve

    if serve(may_stay=len(sys.argv) > 1):
        runpy.run_module(sys.argv[1], run_name="__main__")

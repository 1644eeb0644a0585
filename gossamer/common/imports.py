"""Imports large libraries without garbage collections, which would take about a fifth of the time."""

import atexit
import contextlib
import gc
import sys
from collections.abc import Iterator

LARGE_MODULES = 100


@contextlib.contextmanager
def large_imports() -> Iterator[None]:
    """Pause the collector. If the block loads many modules, exempt everything so far from later collections."""
    modules, was_enabled = len(sys.modules), gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if len(sys.modules) - modules >= LARGE_MODULES:
            gc.freeze()
        if was_enabled:
            gc.enable()


@atexit.register
def _release_triton() -> None:
    """Triton prints a page of leaks if its objects are never collected. Without it, the exit stays quick."""
    if "triton" in sys.modules:
        gc.unfreeze()

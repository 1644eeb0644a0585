"""Keeps transformers and bitsandbytes from downloading and running kernels from the Hugging Face hub.

Both do so through the ``kernels`` package if it is installed, and newer versions of transformers require it. Both also
work without it.
"""

import importlib.util
import logging
import os
import sys


def disable_hub_kernels() -> None:
    """Call this before importing either library. It affects the whole process, so a user's program must not call it."""
    os.environ["USE_HUB_KERNELS"] = "0"
    # bitsandbytes and some architectures ignore that variable. Once transformers has seen the package, it needs it.
    if sys.modules.keys().isdisjoint({"kernels", "transformers"}) and importlib.util.find_spec("kernels"):
        sys.modules["kernels"] = None  # type: ignore[assignment]  # Importing it now raises ImportError.
    logging.getLogger("bitsandbytes.backends.cpu.ops").disabled = True  # It advises installing the package.

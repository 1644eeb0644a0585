"""Gives the sections of ``gossamer doctor --gpu`` the stand-in device and tiny models. Python imports it at startup.

It imports nothing from the checkout, so that it also works with an installed wheel.
"""

import importlib.util
import sys
from pathlib import Path

if "gossamer.node.gpu_report.main" in sys.orig_argv:
    import torch

    from gossamer.node.gpu_report import synthetic, timing, values
    from gossamer.training.devices import speed

    spec = importlib.util.spec_from_file_location("stand_in", Path(__file__).parents[1] / "stand_in.py")
    sys.modules["stand_in"] = stand_in = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(stand_in)
    stand_in.register()

    torch.compile = lambda function, **_: function  # Inductor has no code for the stand-in.
    speed.PRODUCT_SIZE_GPU = 64  # A CPU multiplies large matrices in fp16 for minutes.
    synthetic.pretraining_context = lambda *_, **__: 64
    values.SHAPE, values.CONTEXT = values.Shape(vocabulary=512, width=32, layers=3, mlp_width=96), 64
    timing.SIZES, timing.VOCABULARY, timing.ADAPTER_CONTEXT, timing.TIMED_S = (30_000,), 512, 256, 0

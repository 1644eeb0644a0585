"""What a section of the report returns. The command imports this without torch."""

from typing import Literal

import msgspec

NO_GPU = "PyTorch finds no usable GPU on this machine, so nothing was tested"


class Line(msgspec.Struct, frozen=True):
    found: str
    level: Literal["ok", "warn", "fail", "skip"] = "ok"
    why: str = ""
    fix: str = ""

"""The codecs by the names that a run spec gives them."""

from __future__ import annotations

from gossamer.training.codecs.blocks import E3M0, Int8
from gossamer.training.codecs.codec import BlockCodec, Codec
from gossamer.training.codecs.normal import NF2
from gossamer.training.codecs.plain import BF16, FP32
from gossamer.training.codecs.sparse import TopK
from gossamer.training.spec.sections import UpdateWire, Wire

WIRES: dict[Wire, Codec] = {"fp32": FP32, "bf16": BF16, "int8": Int8()}
"""Forms for weights themselves, of which no value may be left out."""

UPDATE_WIRES: dict[UpdateWire, BlockCodec] = {
    "fp32": FP32,
    "bf16": BF16,
    "int8": Int8(),
    "e3m0": E3M0(),
    "nf2": NF2(),
    "top64": TopK(one_in=64),
}
"""Forms for differences, of which what is left out now is sent later."""

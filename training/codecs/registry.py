"""Maps the codec names of a run spec to codecs."""

from gossamer.training.codecs.blocks import E3M0, Int8
from gossamer.training.codecs.codec import BlockCodec, Codec
from gossamer.training.codecs.normal import NF2
from gossamer.training.codecs.plain import BF16, FP32
from gossamer.training.codecs.signs import Signs
from gossamer.training.codecs.sparse import TopK
from gossamer.training.spec.sections import UpdateWire, Wire

WEIGHT_CODECS: dict[Wire, Codec] = {"fp32": FP32, "bf16": BF16, "int8": Int8()}
"""Codecs for full weights, which must stay close to every value."""

UPDATE_CODECS: dict[UpdateWire, BlockCodec] = {
    "fp32": FP32,
    "bf16": BF16,
    "int8": Int8(),
    "e3m0": E3M0(),
    "nf2": NF2(),
    "nf2z": NF2(keeps_zeros=True),
    "sign": Signs(),
    "top64": TopK(one_in=64),
}
"""Codecs for pseudo-gradients, whose compression error is sent later through error feedback."""

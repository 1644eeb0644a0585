"""Reference implementation of error feedback (Seide et al., Interspeech 2014).

The error of a lossy codec is added to the next message. Otherwise, a sparsifying codec would never send small
values, however long they persist. A residual belongs to one sender that broadcasts the same bytes to all
peers. The caller keeps the new residual if the message arrived, and the old one if it did not.

``training.outer.partition_sums`` does the same in place.
"""

from typing import NamedTuple

from torch import Tensor

from gossamer.training.codecs.codec import Codec
from gossamer.training.kernels import Values, subtract


class EncodedMessage(NamedTuple):
    """The encoded bytes, their decoded values, and the residual to keep once they have been delivered."""

    data: bytes
    values: Values
    residual: Tensor


def encode_with_feedback(codec: Codec, values: Tensor, residual: Tensor) -> EncodedMessage:
    """Encode ``values`` plus the residual. Both are flat fp32 tensors, and neither is modified.

    Raises NotFinite if the codec does.
    """
    corrected = values + residual
    data = codec.encode(corrected)
    packed = codec.packed(data, len(corrected))
    decoded = codec.decode(data, len(corrected)) if packed is None else packed
    return EncodedMessage(data, decoded, subtract(corrected, decoded, out=corrected))

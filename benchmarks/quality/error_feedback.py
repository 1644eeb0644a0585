"""What a lossy codec left out is not lost: it is added to what is sent next.

Owns error feedback (Seide et al., Interspeech 2014): without it a codec that
leaves values out never sends small ones, however long they last. What is owed belongs to one sender and one broadcast,
the same bytes to everybody; whether they arrived the caller knows, who then keeps what is owed after or before.
This is the plain form, for swarms that are worked out without nodes; ``training.outer.partition_sums`` does the
same in place.
"""

from __future__ import annotations

from typing import NamedTuple

from torch import Tensor

from gossamer.training.codecs.codec import Codec
from gossamer.training.kernels import Values, without


class Told(NamedTuple):
    """What was sent, what it says to whoever decodes it, and what is owed once it has arrived."""

    data: bytes
    values: Values
    owed: Tensor


def encode_with(codec: Codec, values: Tensor, owed: Tensor) -> Told:
    """Encode ``values`` together with what is ``owed``; all flat fp32.

    Raises NotFinite where the codec does. Changes none of its inputs.
    """
    due = values + owed
    data = codec.encode(due)
    packed = codec.packed(data, len(due))
    told = codec.decode(data, len(due)) if packed is None else packed
    return Told(data, told, without(due, told, out=due))

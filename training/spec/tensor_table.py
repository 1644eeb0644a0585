"""The names and shapes of a user's model, packed to fit into a run spec."""

import base64
import math
import zlib
from collections.abc import Sequence
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

TABLE_BYTES_MAX = 8 << 20
"""Limit on the unpacked table, which is enough for about 100,000 tensors."""

COUNTER = "num_batches_tracked"
"""The name of the only integer buffer that is merged: BatchNorm's."""

Kind = Literal["weight", "bias", "norm", "embedding", "scalar", "buffer"]
"""The role of a tensor, which decides how it is mixed. ``norm`` is the scale or shift of a normalization layer."""

Name = Annotated[str, Meta(min_length=1, max_length=1024, pattern=r"^[^\x00-\x1f\x7f-\x9f]+\Z")]


class TensorEntry(msgspec.Struct, frozen=True, array_like=True):
    name: Name
    shape: Annotated[tuple[Annotated[int, Meta(ge=1, le=1 << 40)], ...], Meta(max_length=16)]
    kind: Kind
    aliases: tuple[Name, ...] = ()
    """The other names of a tied tensor."""

    @property
    def size(self) -> int:
        return math.prod(self.shape)


def pack_table(entries: Sequence[TensorEntry]) -> str:
    return base64.b64encode(zlib.compress(msgspec.json.encode(entries), 9)).decode()


def unpack_table(packed: str) -> list[TensorEntry]:
    """Return the parameters, followed by the buffers. Raises ValueError, because ``packed`` may come from a peer."""
    try:
        data = zlib.decompressobj().decompress(base64.b64decode(packed, validate=True), TABLE_BYTES_MAX)
        entries = msgspec.json.decode(data, type=list[TensorEntry])
    except (zlib.error, msgspec.DecodeError, ValueError) as error:
        raise ValueError("tensors is not a valid table of tensors") from error
    is_buffer = [entry.kind == "buffer" for entry in entries]
    if not entries or is_buffer[0] or is_buffer != sorted(is_buffer):
        raise ValueError("tensors must list at least one parameter, and buffers after all parameters")
    names = [name for entry in entries for name in (entry.name, *entry.aliases)]
    if len(set(names)) != len(names):
        raise ValueError("tensors lists a name twice")
    return entries

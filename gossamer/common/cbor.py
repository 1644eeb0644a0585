"""Canonical CBOR encoding and strict decoding of messages, safe against untrusted input.

A message is a frozen msgspec struct, encoded as canonical CBOR (RFC 8949 section 4.2.3: shortest integers,
sorted keys, definite lengths). ``decode`` accepts only bytes that ``encode`` could have produced, so it
rejects tags, indefinite lengths, duplicate keys, trailing bytes and NaN.

Sorting keys is most of the cost of canonical encoding, so ``WireMessage`` sorts its fields once, at class creation.
"""

import annotationlib
import functools
import math
import re
from annotationlib import Format
from collections.abc import Iterable
from typing import Any, NoReturn, get_args

import cbor2
import msgspec
from msgspec import inspect

from gossamer.common.errors import MalformedMessage
from gossamer.common.limits import DEFAULT_LIMITS

_DECODE_ERRORS = cbor2.CBORError, msgspec.MsgspecError, ValueError, TypeError, RecursionError, OverflowError


def _sorted(keys: Iterable[str]) -> list[str]:
    """Sort keys canonically: by encoded length, then bytewise."""
    return sorted(keys, key=lambda key: (len(key.encode()), key.encode()))


_FIELD_TYPE = type(msgspec.field())


def _wire_name(field: str, default: Any) -> str:
    """Return the key of ``field`` on the wire, which ``msgspec.field(name=...)`` can override."""
    return (default.name or field) if isinstance(default, _FIELD_TYPE) else field


class _InWireOrder(msgspec.StructMeta):
    def __new__(mcls, name: str, bases: tuple[type, ...], namespace: dict[str, Any], **options: Any) -> Any:
        annotate = annotationlib.get_annotate_from_class_namespace(namespace)
        annotations = annotationlib.call_annotate_function(annotate, Format.FORWARDREF) if annotate else {}
        keys = {field: _wire_name(field, namespace.get(field)) for field in annotations}
        order = _sorted(keys.values())
        fields = sorted(annotations, key=lambda field: order.index(keys[field]))
        namespace["__annotations__"] = {field: annotations[field] for field in fields}
        return super().__new__(mcls, name, bases, namespace, **options)


class WireMessage(
    msgspec.Struct,
    frozen=True,
    kw_only=True,
    forbid_unknown_fields=True,
    tag=True,
    tag_field="t",
    metaclass=_InWireOrder,
):
    """Base class of all messages between peers. The key ``t`` holds the type tag, so that unions can be decoded."""


class Broadcast(WireMessage, frozen=True, dict=True):
    """Base class of large messages that are sent to many peers. The encoding is cached."""


def encode(message: msgspec.Struct) -> bytes:
    if not isinstance(message, Broadcast):
        return _encode(message)
    cache = vars(message)
    if "encoded" not in cache:
        cache["encoded"] = _encode(message)
    return cache["encoded"]  # type: ignore[no-any-return]


def _encode(message: msgspec.Struct) -> bytes:
    plain = msgspec.to_builtins(message, builtin_types=(bytes,))
    return cbor2.dumps(plain, canonical=not _is_in_wire_order(type(message)))


@functools.cache
def _is_in_wire_order(message_type: type[msgspec.Struct]) -> bool:
    """Return whether this type is canonical without extra work: its keys are sorted and it has no floats to shorten."""
    return _is_always_canonical(inspect.type_info(message_type))


def _is_always_canonical(kind: inspect.Type) -> bool:
    match kind:
        case inspect.StructType():
            config = kind.cls.__struct_config__
            keys = [field.encode_name for field in kind.fields]
            if config.tag_field is not None:
                keys.insert(0, config.tag_field)
            return keys == _sorted(keys) and all(_is_always_canonical(field.type) for field in kind.fields)
        case inspect.UnionType():
            return all(_is_always_canonical(member) for member in kind.types)
        case inspect.ListType() | inspect.VarTupleType():
            return _is_always_canonical(kind.item_type)
        case _:
            return isinstance(
                kind,
                inspect.IntType | inspect.StrType | inspect.BytesType | inspect.BoolType | inspect.NoneType,
            )


def decode[T](
    data: bytes, message_type: type[T], *, bytes_max: int, depth_max: int = DEFAULT_LIMITS.cbor_depth_max
) -> T:
    """Decode ``data`` as a struct or tagged union. Raises MalformedMessage unless it is canonical and within limits."""
    if len(data) > bytes_max:
        raise MalformedMessage(f"message of {len(data)} bytes, the limit is {bytes_max}")
    try:
        plain = cbor2.loads(
            data,
            max_depth=depth_max,
            allow_indefinite=False,
            allow_duplicate_keys=False,
            tag_hook=_refuse_tag,
            semantic_decoders=_NO_TAGS,
        )
        message = msgspec.convert(plain, message_type)
    except _DECODE_ERRORS as error:
        raise MalformedMessage(f"not a {_name(message_type)}: {error}") from error
    if not _encodes_to(message, data):  # type: ignore[arg-type]
        raise MalformedMessage(f"a {_name(message_type)} in a non-canonical form")
    if _NOT_FINITE.search(data) and not _finite(plain):
        raise MalformedMessage(f"a {_name(message_type)} with a number that is not finite")
    return message


def _encodes_to(message: msgspec.Struct, data: bytes) -> bool:
    """Check canonical form by re-encoding, which exposes trailing bytes, wide integers and unsorted or unknown keys."""
    return encode(message) == data


def _refuse_tag(*_: object) -> NoReturn:
    raise MalformedMessage("a CBOR tag, which no message uses")


# Every tag cbor2 would otherwise turn into an object: dates, bignums, decimals, shared references, regular
# expressions, sets, addresses. Tags it does not know go to ``tag_hook``.
_NO_TAGS = dict.fromkeys(
    (0, 1, 2, 3, 4, 5, 25, 28, 29, 30, 35, 36, 37, 52, 54, 100, 256, 258, 260, 261, 1004, 43000, 55799),
    _refuse_tag,
)


_NOT_FINITE = re.compile(rb"\xf9[\x7c-\x7f\xfc-\xff]")
"""Prefix of infinity and NaN in canonical CBOR. A cheap pre-filter: other data matches too, but rarely."""


def _finite(plain: Any) -> bool:
    if isinstance(plain, float):
        return math.isfinite(plain)
    if isinstance(plain, dict):
        return all(_finite(value) for value in plain.values())
    if isinstance(plain, list):
        return all(_finite(value) for value in plain)
    return True


def _name(message_type: Any) -> str:
    kinds = get_args(message_type) or (message_type,)
    return " or ".join(str(kind.__struct_config__.tag or kind.__name__) for kind in kinds)

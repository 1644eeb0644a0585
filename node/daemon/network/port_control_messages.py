"""Encodes requests and decodes replies for PCP (RFC 6887) and NAT-PMP (RFC 6886). No I/O."""

from __future__ import annotations

import ipaddress
import struct
from dataclasses import dataclass

DATAGRAM_BYTES_MAX = 1100
"""PCP's maximum message size."""
SUCCESS = 0
UNSUPPORTED_VERSION = 1
"""The result codes are the same in both protocols."""

_REPLY_BIT = 0x80
"""Set in the opcode of a reply."""

_PCP_VERSION = 2
_PCP_ANNOUNCE, _PCP_MAP = 0, 1
_PCP_REQUEST = struct.Struct(">BBHI16s")  # version, operation, reserved, lifetime, client
_PCP_ANSWER = struct.Struct(">BBBBII12x")  # version, operation, reserved, result, lifetime, epoch
_PCP_MAPPING = struct.Struct(">12sB3xHH16s")  # nonce, protocol, internal port, external port and address
_TCP = 6
_ANY_ADDRESS = ipaddress.IPv6Address("::ffff:0.0.0.0").packed

_PMP_VERSION = 0
_PMP_ADDRESS, _PMP_MAP_TCP = 0, 2
_PMP_MAP = struct.Struct(">BBHHHI")  # version, operation, reserved, internal port, external port, lifetime
_PMP_ANSWER = struct.Struct(">BBHI")  # version, operation, result, epoch
_PMP_MAPPING = struct.Struct(">HHI")  # internal port, external port, lifetime


@dataclass(frozen=True, slots=True)
class RouterReply:
    """A router's reply. Fields that the reply type lacks are zero or empty."""

    result: int
    external_port: int = 0
    lease_s: int = 0
    external_address: str = ""


# --- PCP ----------------------------------------------------------------------------------------------------------


def pcp_hello(client: str) -> bytes:
    """Encode an ANNOUNCE request, which tests for PCP support. ``client`` is the sender's IPv4 address."""
    return _PCP_REQUEST.pack(_PCP_VERSION, _PCP_ANNOUNCE, 0, 0, _mapped(client))


def pcp_map(client: str, nonce: bytes, port: int, external_port: int, lease_s: int) -> bytes:
    """Encode a request to forward ``external_port``, or any other, to TCP ``port``. A lease of 0 deletes the
    mapping.
    """
    header = _PCP_REQUEST.pack(_PCP_VERSION, _PCP_MAP, 0, lease_s, _mapped(client))
    return header + _PCP_MAPPING.pack(nonce, _TCP, port, external_port, _ANY_ADDRESS)


def pcp_answer(request: bytes, data: bytes) -> RouterReply | None:
    """Decode ``data``, or return None if it is not a reply to ``request``."""
    if len(data) >= _PMP_ANSWER.size and data[0] == _PMP_VERSION:
        return RouterReply(UNSUPPORTED_VERSION)  # The router supports only NAT-PMP.
    if len(data) < _PCP_ANSWER.size:
        return None
    version, operation, _, result, lease_s, _ = _PCP_ANSWER.unpack_from(data)
    if (version, operation) != (_PCP_VERSION, request[1] | _REPLY_BIT):
        return None
    if result != SUCCESS or request[1] != _PCP_MAP:
        return RouterReply(result)
    if len(data) < _PCP_ANSWER.size + _PCP_MAPPING.size:
        return None
    *mapping, external_port, address = _PCP_MAPPING.unpack_from(data, _PCP_ANSWER.size)
    if mapping != list(_PCP_MAPPING.unpack_from(request, _PCP_REQUEST.size)[:3]):
        return None
    ip = ipaddress.IPv6Address(address)
    return RouterReply(result, external_port, lease_s, str(ip.ipv4_mapped or ip))


def _mapped(client: str) -> bytes:
    return ipaddress.IPv6Address(f"::ffff:{client}").packed


# --- NAT-PMP ------------------------------------------------------------------------------------------------------


def pmp_address() -> bytes:
    """Encode a request for the router's external address."""
    return bytes([_PMP_VERSION, _PMP_ADDRESS])


def pmp_map(port: int, external_port: int, lease_s: int) -> bytes:
    """Encode a request to forward ``external_port``, or any other, to TCP ``port``. A lease of 0 deletes the
    mapping.
    """
    return _PMP_MAP.pack(_PMP_VERSION, _PMP_MAP_TCP, 0, port, external_port, lease_s)


def pmp_answer(request: bytes, data: bytes) -> RouterReply | None:
    """Decode ``data``, or return None if it is not a reply to ``request``."""
    if len(data) < _PMP_ANSWER.size:
        return None
    version, operation, result, _ = _PMP_ANSWER.unpack_from(data)
    if (version, operation) != (_PMP_VERSION, request[1] | _REPLY_BIT):
        return None
    body = data[_PMP_ANSWER.size :]
    if result != SUCCESS:
        return RouterReply(result)
    if request[1] == _PMP_ADDRESS:
        return (
            RouterReply(result, external_address=str(ipaddress.IPv4Address(body[:4])))
            if len(body) >= 4
            else None
        )
    if len(body) < _PMP_MAPPING.size:
        return None
    port, external_port, lease_s = _PMP_MAPPING.unpack_from(body)
    return RouterReply(result, external_port, lease_s) if port == _PMP_MAP.unpack(request)[3] else None

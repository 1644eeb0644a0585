"""The Noise handshake, which authenticates the remote peer and encrypts a new connection.

An open swarm uses libp2p's Noise XX. A private swarm uses Noise XXpsk0 (The Noise Protocol Framework, section
9), so a peer without the swarm key receives only random bytes. The listener starts with a random challenge
that both sides mix into the prologue, so that the first message cannot be replayed. A newcomer uses its ticket
in place of the key, and then receives the key (``admission``).

All of py-libp2p's exceptions are translated here. The caller sets the deadline and decides which peers to admit.
"""

import logging
import secrets
from collections.abc import Callable
from typing import Any

import trio
from cryptography.exceptions import InvalidTag
from libp2p.crypto.ed25519 import create_new_key_pair
from libp2p.crypto.x25519 import create_new_key_pair as create_new_noise_key_pair
from libp2p.io.exceptions import IOException
from libp2p.io.trio import TrioTCPStream
from libp2p.network.connection.raw_connection import RawConnection
from libp2p.peer.id import ID
from libp2p.security.noise.patterns import PatternXX
from libp2p.security.noise.pb.noise_pb2 import NoiseHandshakePayload
from libp2p.security.noise.transport import PROTOCOL_ID as NOISE_PROTOCOL

from gossamer.common.errors import (
    GossamerError,
    MalformedMessage,
    StreamBroken,
    SwarmKeyMismatch,
    TransportError,
)
from gossamer.p2p.identity.keys import KEY_PREFIX, Identity, peer_id_of
from gossamer.p2p.identity.swarm_key import EXPIRY_BYTES, SwarmKey, Ticket, expiry_from_bytes, expiry_to_bytes
from gossamer.p2p.libp2p.security.admission import Admission
from gossamer.p2p.libp2p.security.noise_stream import LENGTH_BYTES, TAG_BYTES, BulkNoiseStream, NoiseStream
from gossamer.p2p.libp2p.tcp.metered import Meter, MeteredStream
from gossamer.p2p.streams import multistream
from gossamer.p2p.streams.frames import receive_exactly, send_bytes
from gossamer.p2p.transport import PeerId

PRIVATE_PATTERN = b"Noise_XXpsk0_25519_ChaChaPoly_SHA256"
KEY_USE = "gossamer 2026-11-29 private swarm noise psk"
PROLOGUE = b"gossamer/private/1\x00"
CHALLENGE_BYTES = 32
FIRST_MESSAGE_BYTES = 32 + TAG_BYTES
"""An ephemeral key, and the tag that proves possession of the swarm key."""
MULTISTREAM_HEADER = b"\x13/multistream/1.0.0\n"
"""The first bytes that a listener in an open swarm sends. Shorter than a challenge."""
KEY_REJECTED = (
    "it rejected this node's swarm key, or is stopping. Whoever starts a spec gets a new key, so to train together,"
    " use the other's invite: gossamer join 'INVITE'"
)
TICKET_REJECTED = (
    "it rejected the invite: it is stopping, has another swarm key now, or needs an update; ask for a new invite;"
    " there: gossamer invite"
)


class NoiseHandshake:
    """Performs a node's handshakes: for a private swarm if ``admission`` is set, otherwise for an open one."""

    def __init__(self, identity: Identity, admission: Admission | None) -> None:
        _quiet_library()
        keys = create_new_key_pair(identity.private_seed)
        self._keys = (
            ID.from_pubkey(keys.public_key),
            keys.private_key,
            create_new_noise_key_pair().private_key,
        )
        self._admission = admission

    async def dial(self, socket: trio.abc.Stream, peer: PeerId) -> NoiseStream:
        """Authenticate ``peer``, then prove our id. Raises SwarmKeyMismatch, TransportError or MalformedMessage."""
        credential = None if self._admission is None else self._admission.credential
        pattern = await (
            self._propose(socket) if credential is None else self._receive_challenge(socket, credential)
        )
        raw = RawConnection(TrioTCPStream(socket), initiator=True)
        try:
            secure: Any = await pattern.handshake_outbound(raw, ID.from_base58(peer))
        except IOException as error:
            if credential is None:
                raise _failed(error) from error
            raise SwarmKeyMismatch(
                TICKET_REJECTED if isinstance(credential, Ticket) else KEY_REJECTED
            ) from error
        except Exception as error:  # py-libp2p raises many unrelated types for bad input
            if pattern.peer not in (None, peer):
                raise TransportError(
                    f"a different node answered, or its key has changed: {pattern.peer}"
                ) from error
            raise _failed(error) from error
        stream = _stream(socket, secure, pattern)[0]
        if self._admission is not None and isinstance(credential, Ticket):
            await self._admission.enter(stream, credential)
        return stream

    async def answer(
        self, socket: trio.abc.Stream, may_enter: Callable[[PeerId], bool] = lambda peer: True
    ) -> tuple[NoiseStream, PeerId]:
        """Authenticate the dialler, which must first prove any swarm key, and prove our id. Raises like ``dial``.

        A dialler with a ticket receives the key only if it ``may_enter``. The caller must refuse it otherwise.
        """
        source: trio.abc.Stream | _PrefixedStream = socket
        ticket = None
        if self._admission is None:
            try:
                await multistream.answer(socket, {str(NOISE_PROTOCOL)})
            except StreamBroken as error:
                raise StreamBroken(
                    "it disconnected before the handshake; this may be a port scan, or a node of a private swarm"
                    " whose key this node lacks"
                ) from error
            pattern = _Pattern(*self._keys)
        else:
            pattern, source, ticket = await self._send_challenge(socket, self._admission.key)
        try:
            secure: Any = await pattern.handshake_inbound(
                RawConnection(TrioTCPStream(source), initiator=False)
            )
        except InvalidTag as error:
            if self._admission is None:
                raise _failed(error) from error
            raise SwarmKeyMismatch(
                "its invite is for a different swarm key"
                if ticket
                else "it has a different swarm key, as when it has started the same spec by itself"
            ) from error
        except Exception as error:
            raise _failed(error) from error
        stream, peer = _stream(socket, secure, pattern)
        if self._admission is not None and ticket is not None and may_enter(peer):
            await self._admission.decide(stream, ticket)
        return stream, peer

    async def _propose(self, socket: trio.abc.Stream) -> _Pattern:
        meter = Meter()
        try:
            await multistream.select(MeteredStream(socket, meter), NOISE_PROTOCOL)
        except (MalformedMessage, StreamBroken) as error:
            if not meter.bytes_received:
                raise
            raise SwarmKeyMismatch(
                "it did not answer with the standard handshake, so it may be in a private swarm whose key this node"
                " lacks; join with an invite that has it: gossamer join 'INVITE'"
            ) from error
        return _Pattern(*self._keys)

    async def _receive_challenge(self, socket: trio.abc.Stream, credential: SwarmKey | Ticket) -> _Pattern:
        prefix = await receive_exactly(socket, len(MULTISTREAM_HEADER))
        if prefix == MULTISTREAM_HEADER:
            raise SwarmKeyMismatch(
                "this node is in a private swarm and the peer is not; ask for an invite to the swarm that this node"
                " should join; there: gossamer invite"
            )
        challenge = prefix + await receive_exactly(socket, CHALLENGE_BYTES - len(prefix))
        if isinstance(credential, Ticket):
            expiry = expiry_to_bytes(credential.expires_unix_s)
            await send_bytes(socket, EXPIRY_BYTES.to_bytes(LENGTH_BYTES, "big") + expiry)
        return _PrivatePattern(*self._keys, credential=credential, challenge=challenge)

    async def _send_challenge(
        self, socket: trio.abc.Stream, key: SwarmKey
    ) -> tuple[_Pattern, _PrefixedStream, Ticket | None]:
        """Also return the ticket that the dialler claims to hold."""
        challenge, ticket = secrets.token_bytes(CHALLENGE_BYTES), None
        await send_bytes(socket, challenge)
        length = await receive_exactly(socket, LENGTH_BYTES)
        if int.from_bytes(length, "big") == EXPIRY_BYTES:
            ticket = key.ticket(expiry_from_bytes(await receive_exactly(socket, EXPIRY_BYTES)))
            length = await receive_exactly(socket, LENGTH_BYTES)
        if int.from_bytes(length, "big") != FIRST_MESSAGE_BYTES:
            # Do not read the rest: for a dialler without a key, these two bytes are not a meaningful length.
            raise SwarmKeyMismatch("it has no swarm key")
        pattern = _PrivatePattern(*self._keys, credential=ticket or key, challenge=challenge)
        return pattern, _PrefixedStream(length, socket), ticket


class _Pattern(PatternXX):  # type: ignore[misc]
    """Noise XX with libp2p's payloads, for one connection, restricted to Ed25519 identity keys.

    py-libp2p parses any key type in the event loop, and a crafted 16 KB RSA key blocks it for seconds. So
    each payload is checked right after decryption, before py-libp2p sees it.
    """

    peer: PeerId | None = None
    """The id that the remote peer claims, once its payload has been checked."""

    def create_noise_state(self, prologue: bytes | None = None) -> Any:
        state = super().create_noise_state(prologue)
        decrypt = state.read_message

        def read_message(data: bytes) -> bytes:
            payload = bytes(decrypt(data))
            if payload:  # The first message has none.
                self._check_identity_key(payload)
            return payload

        state.read_message = read_message
        return state

    def _check_identity_key(self, payload: bytes) -> None:
        key = NoiseHandshakePayload.FromString(payload).identity_key
        if len(key) != len(KEY_PREFIX) + 32 or not key.startswith(KEY_PREFIX):
            raise MalformedMessage("its identity is not an Ed25519 key")
        self.peer = peer_id_of(key[len(KEY_PREFIX) :])


class _PrivatePattern(_Pattern):
    def __init__(self, *keys: Any, credential: SwarmKey | Ticket, challenge: bytes) -> None:
        super().__init__(*keys, prologue=PROLOGUE + challenge)
        self.protocol_name = PRIVATE_PATTERN
        self._psk = credential.secret if isinstance(credential, Ticket) else credential.derive(KEY_USE)

    def create_noise_state(self, prologue: bytes | None = None) -> Any:
        state = super().create_noise_state(prologue)
        state.set_psks(self._psk)
        return state


class _PrefixedStream:
    """A stream that returns ``data`` first and then continues with ``stream``."""

    def __init__(self, data: bytes, stream: trio.abc.Stream) -> None:
        self._data = data
        self._stream = stream
        self.send_all = stream.send_all

    async def receive_some(self, max_bytes: int) -> bytes:
        if not self._data:
            return bytes(await self._stream.receive_some(max_bytes))
        data, self._data = self._data[:max_bytes], self._data[max_bytes:]
        return data


def _stream(socket: trio.abc.Stream, secure: Any, pattern: _Pattern) -> tuple[NoiseStream, PeerId]:
    peer = PeerId(secure.get_remote_peer().to_base58())
    if peer != pattern.peer:
        # Fail closed if a py-libp2p release reads payloads in a way that bypasses the check.
        raise TransportError(
            "the Noise handshake failed: its identity key was not checked before it was parsed"
        )
    if isinstance(socket, MeteredStream):
        return BulkNoiseStream(socket, secure.conn.noise_state), peer
    return NoiseStream.from_handshake(socket, secure.conn.noise_state), peer


def _failed(error: Exception) -> GossamerError:
    return TransportError(f"the Noise handshake failed: {str(error) or type(error).__name__}")


def _quiet_library() -> None:
    """Silence py-libp2p, which logs every failed handshake as an error and would let strangers flood the log."""
    library = logging.getLogger("libp2p")
    if library.level == logging.NOTSET:
        library.setLevel(logging.CRITICAL)

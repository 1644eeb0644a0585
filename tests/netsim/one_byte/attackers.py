"""Byzantine members for one-byte mode: real nodes, each with one attack that is carried out in real messages.

As in ``netsim.world.attackers``, a node is patched after it is built and before it runs. In all other
respects it follows the protocol: it probes, writes its log and applies the logs of others.
"""

import contextlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from types import MappingProxyType
from typing import Any

import trio
from msgspec.structs import replace

from gossamer.common.cbor import encode
from gossamer.common.errors import TransportError
from gossamer.gossip.membership.messages import Heartbeat
from gossamer.gossip.probes.batches import ProbeBatch, check_batch, log_name, make_batch, parse_batch
from gossamer.gossip.probes.messages import (
    LOG_PROTOCOL,
    LOG_SYNC_PROTOCOL,
    Push,
    Settlement,
    WantBatches,
    WantHeads,
)
from gossamer.node.node import Node
from gossamer.node.one_byte.mode import OneByteMode
from gossamer.p2p.flow import FlowStream
from gossamer.p2p.streams.frames import receive_message, send_message
from gossamer.p2p.transport import PeerId

PAUSE_S = 1.0
FAR = 2**53
"""The largest number that a message can carry."""


@dataclass(frozen=True, slots=True)
class ProbeAttacker:
    """An attack, and the function that patches a node to carry it out."""

    about: str
    """A one-line description."""
    offence: str
    """The offense that honest members count. Empty if the attack is ineffective but breaks no rule."""
    corrupt: Callable[[Node[OneByteMode]], None]


def _periodically(act: Callable[[Node[OneByteMode]], Awaitable[None]]) -> Callable[[Node[OneByteMode]], None]:
    """Return a patch that makes a node run ``act`` periodically in the background."""

    async def keep_on(node: Node[OneByteMode]) -> None:
        while True:
            await trio.sleep(PAUSE_S)
            await act(node)

    def spoil(node: Node[OneByteMode]) -> None:
        def begin(honest: Callable[[trio.Nursery], None], nursery: trio.Nursery) -> None:
            honest(nursery)
            nursery.start_soon(keep_on, node)

        _patch(node.mode, "start", begin)

    return spoil


async def _push(node: Node[OneByteMode], batches: Sequence[bytes]) -> None:
    """Push ``batches`` to every connected peer."""
    if not batches:
        return
    for peer in sorted(node.runtime.transport.peers()):
        with contextlib.suppress(TransportError):
            stream = await node.runtime.transport.open_stream(peer, LOG_PROTOCOL)
            await send_message(stream, Push(batches=list(batches)))
            await stream.aclose()


# --- batches --------------------------------------------------------------------------------------------------------


async def _forge(node: Node[OneByteMode]) -> None:
    """Push the next batch of other authors' logs, signed with this node's key."""
    ends = [node.mode.logs.last(head.log) for head in node.mode.logs.heads()]
    signer = node.runtime.signer
    await _push(
        node,
        [
            make_batch(node.contact.run_id, signer, end, end.incarnation, end.clock, b"\x7f" * 5)
            for end in ends
            if end is not None and end.author != node.contact.local
        ],
    )


async def _replay(node: Node[OneByteMode]) -> None:
    """Push the first batches of every log many times."""
    await _push(node, 20 * [batch.packed for batch in node.mode.logs.batches() if batch.number < 3])


async def _decrease_clock(node: Node[OneByteMode]) -> None:
    """Push a log whose clock decreases after its first batch."""
    incarnation = int(trio.current_time())
    signer = node.runtime.signer
    packed = make_batch(node.contact.run_id, signer, None, incarnation, 5, b"\x70")
    first = _checked(node, packed, None)
    await _push(node, [packed, make_batch(node.contact.run_id, signer, first, incarnation, 4, b"\x70")])


async def _use_huge_clock(node: Node[OneByteMode]) -> None:
    """Push one log with a huge clock and more batches than a node keeps waiting."""
    if node.mode.logs.head(log_name(node.contact.run_id, node.contact.local, 1)) is not None:
        return
    last: ProbeBatch | None = None
    packed = []
    for _ in range(100):
        packed.append(make_batch(node.contact.run_id, node.runtime.signer, last, 1, FAR, b"\x70"))
        last = _checked(node, packed[-1], last)
        node.mode.logs.offer(packed[-1])
    await _push(node, packed)


async def _flood(node: Node[OneByteMode]) -> None:
    """Push a log that exceeds the allowance for a clock of 0."""
    size = node.mode._rules.probes_max
    last = node.mode.logs.last(log_name(node.contact.run_id, node.contact.local, 2))
    if last is None:
        packed = []
        for _ in range(node.mode._rules.allowance // size):
            packed.append(make_batch(node.contact.run_id, node.runtime.signer, last, 2, 0, b"\x01" * size))
            last = _checked(node, packed[-1], last)
            node.mode.logs.offer(packed[-1])
        await _push(node, packed)
    await _push(node, [make_batch(node.contact.run_id, node.runtime.signer, last, 2, 0, b"\x01" * size)])


async def _open_logs(node: Node[OneByteMode]) -> None:
    """Open two hundred more logs on every call."""
    start = FAR - 200 * int(trio.current_time())
    await _push(
        node,
        [
            make_batch(node.contact.run_id, node.runtime.signer, None, start - number, 0, b"\x70\x71")
            for number in range(200)
        ],
    )


def _checked(node: Node[OneByteMode], packed: bytes, before: ProbeBatch | None) -> ProbeBatch:
    return check_batch(
        node.contact.run_id, packed, parse_batch(packed), before, node.mode._rules, node.runtime.signer
    )


def _serve_other_bytes(node: Node[OneByteMode]) -> None:
    """Serve requested batches with one probe changed and the original signature."""

    def after(honest: Callable[..., list[bytes]], *asked: Any) -> list[bytes]:
        return [_altered(packed) for packed in honest(*asked)]

    _patch(node.mode.logs, "after", after)
    _patch(node.mode.broadcast, "_push", lambda honest, *_: None)


def _altered(packed: bytes) -> bytes:
    message = parse_batch(packed)
    return encode(replace(message, probes=bytes([message.probes[0] ^ 1]) + message.probes[1:]))


# --- version vectors ------------------------------------------------------------------------------------------------


def _advertise_false_vectors(node: Node[OneByteMode]) -> None:
    """Advertise a random version vector in every heartbeat, and rows for logs that do not exist."""

    def beat(honest: Callable[[], Heartbeat]) -> Heartbeat:
        return replace(honest(), vector=node.runtime.rng.randbytes(32), probes_or_departure=FAR, state=b"")

    def rows(honest: Callable[[], bytes]) -> bytes:
        held = honest()
        row = b"\xff" * 15 + bytes([node.runtime.rng.randrange(256)]) + FAR.to_bytes(8, "big")
        return held + row + node.runtime.rng.randbytes(32) + b"\0"

    _patch(node, "_heartbeat", beat)
    _patch(node.mode.logs, "rows", rows)


def _stall(node: Node[OneByteMode]) -> None:
    """Accept sync requests, send half a reply and hang."""

    async def answer(_: PeerId, stream: FlowStream) -> None:
        await receive_message(stream, WantHeads | WantBatches, bytes_max=node.contact.limits.frame_bytes_max)
        await stream.send_all(b"\0\0\1\0 and so on")
        await trio.sleep_forever()

    def serve(honest: Callable[[], None]) -> None:
        node.runtime.transport.serve(LOG_SYNC_PROTOCOL, answer)

    _patch(node.mode.broadcast.sync, "serve", serve)


def _advertise_false_state(node: Node[OneByteMode]) -> None:
    """Advertise the correct probes with a false state hash."""

    def beat(honest: Callable[[], Heartbeat]) -> Heartbeat:
        heartbeat = honest()
        return replace(heartbeat, state=bytes(32) if heartbeat.state else b"")

    _patch(node, "_heartbeat", beat)


# --- snapshots ------------------------------------------------------------------------------------------------------


def _vote_for_false_snapshots(node: Node[OneByteMode]) -> None:
    """Vote for real probes with a state that they do not yield."""

    async def state_of(
        honest: Callable[[Settlement], Awaitable[bytes | None]], settled: Settlement
    ) -> bytes | None:
        state = await honest(settled)
        return None if state is None else bytes(len(state))

    _patch(node.mode.keeper, "state_of", state_of)


def _vote_for_the_future(node: Node[OneByteMode]) -> None:
    """Vote for probes that do not exist, attributed to real logs."""

    def settlement(honest: Callable[[], Settlement]) -> Settlement:
        logs = honest().logs
        return Settlement(logs=[replace(entry, number=FAR, end=10**6 + entry.end) for entry in logs])

    async def state_of(honest: Callable[[Settlement], Awaitable[bytes | None]], settled: Settlement) -> bytes:
        return bytes(len(await honest(Settlement(logs=[])) or b"none"))

    _patch(node.mode.keeper, "settlement", settlement)
    _patch(node.mode.keeper, "state_of", state_of)


def _patch(part: object, method: str, lie: Callable[..., Any]) -> None:
    """Replace ``part.method(...)`` with ``lie(honest, ...)``, where ``honest`` is the original method."""
    setattr(part, method, partial(lie, getattr(part, method)))


PROBE_ATTACKERS: Mapping[str, ProbeAttacker] = MappingProxyType(
    {
        "forger": ProbeAttacker("batches of others that it signed", "signature", _periodically(_forge)),
        "replayer": ProbeAttacker("old batches, over and over", "replay", _periodically(_replay)),
        "falling-clock": ProbeAttacker(
            "logs whose clock falls", "clock-fell", _periodically(_decrease_clock)
        ),
        "flying-clock": ProbeAttacker("a log with a huge clock", "", _periodically(_use_huge_clock)),
        "flood": ProbeAttacker("more probes than a log may have", "flood", _periodically(_flood)),
        "openings": ProbeAttacker("an unlimited number of logs", "openings", _periodically(_open_logs)),
        "other-bytes": ProbeAttacker(
            "requested batches with one probe changed", "signature", _serve_other_bytes
        ),
        "hollow-vector": ProbeAttacker(
            "version vectors from the future that it cannot serve", "not-served", _advertise_false_vectors
        ),
        "stall": ProbeAttacker("sync replies that hang halfway", "stall", _stall),
        "other-state": ProbeAttacker(
            "different weights for the same probes", "other-state", _advertise_false_state
        ),
        "false-snapshots": ProbeAttacker(
            "states that the probes do not yield", "false-snapshot", _vote_for_false_snapshots
        ),
        "snapshots-of-nothing": ProbeAttacker(
            "snapshots of a million probes that do not exist", "", _vote_for_the_future
        ),
    }
)

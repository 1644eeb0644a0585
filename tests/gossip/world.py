"""Shared helpers for the gossip tests: an in-memory disk, identities and heartbeats."""

import errno
import random
from collections.abc import Callable

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from gossamer.common.cbor import encode
from gossamer.common.limits import DEFAULT_LIMITS, Limits
from gossamer.gossip.disk import PartReader
from gossamer.gossip.membership.members import MemberTable
from gossamer.gossip.membership.messages import Heartbeat
from gossamer.gossip.membership.register_table import RegisterTable
from gossamer.gossip.membership.swarm import Swarm
from gossamer.gossip.reputation import PeerReputation
from gossamer.p2p.identity.keys import Identity, Signer
from gossamer.p2p.transport import Transport

RUN = bytes(range(32))
OTHER_RUN = bytes(32)


class MemoryDisk:
    """An in-memory Disk of limited capacity, whose files a test can corrupt."""

    def __init__(self, capacity_bytes: int = 1 << 30) -> None:
        self.capacity_bytes = capacity_bytes
        self.files: dict[str, bytes] = {}

    async def read(self, path: str) -> bytes:
        try:
            return self.files[path]
        except KeyError:
            raise FileNotFoundError(errno.ENOENT, "no such file", path) from None

    async def view(self, path: str) -> bytes:
        return await self.read(path)

    async def read_part(self, path: str, start: int, size: int) -> bytes:
        return (await self.read(path))[start : start + size]

    async def write_atomic(self, path: str, data: bytes | memoryview, *, sync: bool = True) -> None:
        if self._free_bytes() + len(self.files.get(path, b"")) < len(data):
            raise OSError(errno.ENOSPC, "No space left on device", path)
        self.files[path] = bytes(data)

    async def write_parts(self, folder: str, parts: PartReader, name: Callable[[], str]) -> None:
        data = b""
        while part := await parts():
            data += part
        await self.write_atomic(f"{folder}/{name()}", data)

    async def delete(self, *paths: str) -> None:
        for path in paths:
            self.files.pop(path, None)

    async def list(self, folder: str) -> list[tuple[str, int]]:
        return sorted(
            (path, len(data)) for path, data in self.files.items() if path.rpartition("/")[0] == folder
        )

    def _free_bytes(self) -> int:
        return self.capacity_bytes - sum(len(data) for data in self.files.values())

    def flip_bit(self, path: str, byte: int) -> None:
        damaged = bytearray(self.files[path])
        damaged[byte] ^= 1
        self.files[path] = bytes(damaged)


IDENTITIES = [Identity(Ed25519PrivateKey.from_private_bytes(bytes([number]) * 32)) for number in range(6)]
"""Fixed keys, so that random draws and orderings by peer id are repeatable."""


def swarm_of(
    host: Transport,
    signer: Signer,
    *,
    run: bytes = RUN,
    reputation: PeerReputation | None = None,
    limits: Limits = DEFAULT_LIMITS,
    rng: random.Random | None = None,
) -> Swarm:
    """Create a Swarm over ``host`` with defaults for tests."""
    return Swarm(
        transport=host,
        signer=signer,
        run=run,
        reputation=PeerReputation() if reputation is None else reputation,
        members=MemberTable(local=signer.peer),
        limits=limits,
        rng=rng or random.Random(0),
    )


def heartbeat(**changes: object) -> Heartbeat:
    """Return the heartbeat of a member that has just started, with ``changes`` applied."""
    fields: dict[str, object] = {
        "addresses": ["/ip4/127.0.0.1/tcp/4100"],
        "agent": "test/1",
        "step": 0,
        "steps_total": 100,
        "steps_per_s": 0.0,
        "tokens": 0,
        "loss": 0.0,
        "head": bytes(32),
        "head_height": 0,
        "head_participants": 0,
        "leaving": False,
        "probes_or_departure": 0,
        "vector": b"",
        "state": b"",
    }
    return Heartbeat(**(fields | changes))  # type: ignore[arg-type]


def register_bytes(identity: Identity, **fields: object) -> bytes:
    """Return the encoded first heartbeat register of ``identity``."""
    table = RegisterTable(signer=identity, run=RUN, incarnation=1, limits=DEFAULT_LIMITS)
    return encode(table.publish("heartbeat", heartbeat(**fields), 0.0))

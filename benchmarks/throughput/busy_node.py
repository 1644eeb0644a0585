"""The node of ``benchmarks.throughput.overlap``: its trainer is timed, and it can carry 100 MB/s besides.

It takes the arguments of ``gossamer``. If TRAFFIC_FILE is set, its event loop also sends and receives blobs at
100 MB/s each way, and keeps the bytes moved in that file. Without arguments, this is the other end of that traffic.
"""

import contextlib
import json
import os
import random
import sys
import tempfile
from pathlib import Path
from typing import Any

import trio

from gossamer.common.errors import GossamerError
from gossamer.common.limits import Limits
from gossamer.common.rate_limiter import RateLimiter
from gossamer.gossip.blobs.fetcher import BlobFetcher
from gossamer.gossip.blobs.server import BlobServer
from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.messages import BlobRef
from gossamer.gossip.reputation import PeerReputation
from gossamer.node.heap import keep_freed_memory
from gossamer.node.home.disk import LocalDisk
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.libp2p.transport import open_libp2p
from gossamer.p2p.transport import PeerId, PeerInfo, Transport

RATE_BYTES_PER_S = 100_000_000
BLOB_BYTES = 32 << 20
LOOPBACK = ("/ip4/127.0.0.1/tcp/0",)
LIMITS = Limits()


class Traffic:
    """Fetches the other process's blob repeatedly."""

    def __init__(self, transport: Transport, peer: PeerInfo, blob: BlobRef) -> None:
        self._peer = peer
        self._blob = blob
        self._fetcher = BlobFetcher(
            transport=transport,
            reputation=PeerReputation(),
            limits=LIMITS,
            rng=random.Random(1),
            reach=lambda _: transport.connect(peer),
        )

    async def pull(self) -> None:
        """Fetch at the limited rate until cancelled."""
        limiter = RateLimiter(RATE_BYTES_PER_S, late_s_max=0.05)
        while True:
            with contextlib.suppress(GossamerError):  # Both ends are suspended now and then.
                await self._fetcher.fetch_blob(self._blob, [self._peer.peer], timeout_s=60, limiter=limiter)


async def _store(transport: Transport, folder: str) -> tuple[BlobStore, BlobRef]:
    store = BlobStore(LocalDisk(Path(folder)), quota_bytes=1 << 30)
    blob = await store.put(os.urandom(BLOB_BYTES))
    BlobServer(transport=transport, store=store, reputation=PeerReputation()).serve()
    return store, blob


def _encode_offer(transport: Transport, blob: BlobRef) -> str:
    return json.dumps(
        {"peer": transport.local.peer, "addresses": transport.local.addresses, "root": blob.root.hex()}
    )


def _decode_offer(line: str) -> tuple[PeerInfo, BlobRef]:
    offer = json.loads(line)
    record = PeerInfo(PeerId(offer["peer"]), tuple(offer["addresses"]))
    return record, BlobRef(root=bytes.fromhex(offer["root"]), size=BLOB_BYTES)


async def other_end() -> None:
    keep_freed_memory()
    with tempfile.TemporaryDirectory() as folder:
        async with open_libp2p(Identity.generate(), listen=LOOPBACK, limits=LIMITS) as transport:
            _, blob = await _store(transport, folder)
            print(_encode_offer(transport, blob), flush=True)
            lines = trio.wrap_file(sys.stdin)
            traffic = Traffic(transport, *_decode_offer(await lines.readline()))
            async with trio.open_nursery() as nursery:
                nursery.start_soon(traffic.pull)
                await lines.readline()  # It ends with the node.
                nursery.cancel_scope.cancel()


async def carry_traffic(file: Path) -> None:
    command = [sys.executable, "-m", "benchmarks.throughput.busy_node"]
    process = await trio.lowlevel.open_process(command, stdin=-1, stdout=-1)
    assert process.stdout is not None
    assert process.stdin is not None
    async with open_libp2p(Identity.generate(), listen=LOOPBACK, limits=LIMITS) as transport:
        _, blob = await _store(transport, tempfile.mkdtemp(dir=file.parent))
        traffic = Traffic(transport, *_decode_offer((await process.stdout.receive_some()).decode()))
        await process.stdin.send_all(f"{_encode_offer(transport, blob)}\n".encode())
        async with trio.open_nursery() as nursery:
            nursery.start_soon(traffic.pull)
            with file.open("w", buffering=1) as counts:
                while True:
                    moved = transport.traffic()
                    counts.write(f"{(moved.bytes_sent + moved.bytes_received) // 2}\n")
                    await trio.sleep(0.05)


def run_node() -> int:
    from gossamer.cli.main import main
    from gossamer.node.daemon import node_daemon, trainer_process

    serve_daemon = node_daemon.serve_daemon

    async def serve_with_traffic(*arguments: Any, background: list[Any], **options: Any) -> bool:
        traffic = [lambda: carry_traffic(Path(file))] if (file := os.environ.get("TRAFFIC_FILE")) else []
        return await serve_daemon(*arguments, background=[*background, *traffic], **options)

    node_daemon.serve_daemon = serve_with_traffic
    trainer_process.MODULE = "benchmarks.throughput.timed_trainer"
    return main()


if __name__ == "__main__":
    sys.exit(run_node() if sys.argv[1:] else trio.run(other_end))

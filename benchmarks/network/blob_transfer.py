"""Blob transfer between two processes over libp2p, compared with raw trio TCP with 1 MiB writes.

Run as a module, this is the sender: it serves the same data by each method and prints its addresses.
"""

import gc
import json
import os
import random
import socket
import sys
import tempfile
import threading
from functools import partial
from pathlib import Path
from time import perf_counter

import trio

from benchmarks.harness import Figure, ratios
from benchmarks.network import bare_transfer
from gossamer.common.buffers import allocate_buffer
from gossamer.common.limits import Limits
from gossamer.gossip.blobs.fetcher import BlobFetcher
from gossamer.gossip.blobs.server import BlobServer
from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.messages import BlobRef
from gossamer.gossip.reputation import PeerReputation
from gossamer.node.heap import keep_freed_memory
from gossamer.node.home.disk import LocalDisk
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.libp2p.transport import open_libp2p
from gossamer.p2p.transport import PeerId, PeerInfo

BLOB_BYTES = 64 << 20
WRITE_BYTES = 1 << 20
LOOPBACK = ("/ip4/127.0.0.1/tcp/0",)


def settle() -> None:
    """Configure memory as the daemon does: retain freed memory and exclude existing objects from garbage collection."""
    keep_freed_memory()
    gc.collect()
    gc.freeze()


async def serve() -> None:
    """Serve the same bytes as a blob, over raw TCP and over the bare encrypted socket."""
    settle()
    limits = Limits()
    data = os.urandom(BLOB_BYTES)
    bare = socket.create_server(("127.0.0.1", 0))
    threading.Thread(target=bare_transfer.serve, args=(bare, memoryview(data)), daemon=True).start()
    with tempfile.TemporaryDirectory() as folder:
        async with open_libp2p(Identity.generate(), listen=LOOPBACK, limits=limits) as transport:
            store = BlobStore(LocalDisk(Path(folder)), quota_bytes=1 << 30)
            ref = await store.put(data)
            BlobServer(transport=transport, store=store, reputation=PeerReputation()).serve()

            async def send_raw(stream: trio.SocketStream) -> None:
                for start in range(0, len(data), WRITE_BYTES):
                    await stream.send_all(memoryview(data)[start : start + WRITE_BYTES])

            async with trio.open_nursery() as nursery:
                listeners = await nursery.start(
                    partial(trio.serve_tcp, send_raw, 0, host="127.0.0.1"),
                )
                endpoints = {
                    "peer": transport.local.peer,
                    "addresses": list(transport.local.addresses),
                    "root": ref.root.hex(),
                    "bare_port": bare.getsockname()[1],
                    "port": listeners[0].socket.getsockname()[1],
                }
                print(json.dumps(endpoints), flush=True)
                await trio.sleep_forever()


async def measure(repeats: int = 21) -> list[Figure]:
    """Return the transfer rates in MB/s and their ratios to raw TCP."""
    settle()
    limits = Limits()
    process = await trio.lowlevel.open_process(
        [sys.executable, "-m", "benchmarks.network.blob_transfer"], stdout=-1
    )
    try:
        assert process.stdout is not None
        endpoints = json.loads(await process.stdout.receive_some())
        sender = PeerInfo(PeerId(endpoints["peer"]), tuple(endpoints["addresses"]))
        ref = BlobRef(root=bytes.fromhex(endpoints["root"]), size=BLOB_BYTES)
        blob_rates, raw_rates, bare_rates = [], [], []
        async with open_libp2p(Identity.generate(), listen=LOOPBACK, limits=limits) as transport:
            await transport.connect(sender)
            fetcher = BlobFetcher(
                transport=transport,
                reputation=PeerReputation(),
                limits=limits,
                rng=random.Random(1),
                reach=lambda _: transport.connect(sender),
            )
            for _ in range(repeats + 1):
                began = perf_counter()
                await fetcher.fetch_blob(ref, [sender.peer], timeout_s=60)
                blob_rates.append(BLOB_BYTES / 1e6 / (perf_counter() - began))
                raw_rates.append(await _receive_raw(endpoints["port"]))
                bare_rates.append(bare_transfer.receive(endpoints["bare_port"], allocate_buffer(BLOB_BYTES)))
    finally:
        process.kill()
        await process.wait()
    # The first round warms both paths up.
    blob_rates, raw_rates = blob_rates[1:], raw_rates[1:]
    return [
        Figure("blob transfer, two processes, verified", "MB/s", tuple(blob_rates)),
        Figure("raw trio TCP, 1 MiB writes", "MB/s", tuple(raw_rates)),
        Figure("blob transfer / raw TCP", "x", ratios(blob_rates, raw_rates), at_least=0.3),
        Figure("cipher and hash on a bare socket / raw TCP", "x", ratios(bare_rates[1:], raw_rates)),
    ]


async def _receive_raw(port: int) -> float:
    stream = await trio.open_tcp_stream("127.0.0.1", port)
    received = 0
    began = perf_counter()
    async with stream:
        while chunk := await stream.receive_some(WRITE_BYTES):
            received += len(chunk)
    assert received == BLOB_BYTES
    return BLOB_BYTES / 1e6 / (perf_counter() - began)


if __name__ == "__main__":
    trio.run(serve)

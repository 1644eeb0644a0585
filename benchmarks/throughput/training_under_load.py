"""Training throughput alone, and while sending and receiving 100 MB/s.

One process trains as the daemon does, in slices on the training worker, and is connected to a peer process.
In loaded windows each fetches blobs from the other, limited to 100 MB/s by the product's rate limiter. Run as
a module, this is the peer. Training has one thread on its own core; the event loop and the peer share the
other cores.
"""

from __future__ import annotations

import json
import os
import random
import sys
import tempfile
import time
from functools import partial
from pathlib import Path

import torch
import trio

from benchmarks.harness import Figure, percent_lost
from benchmarks.network.blob_transfer import settle
from gossamer.common.limits import Limits
from gossamer.common.rate_limiter import RateLimiter
from gossamer.gossip.blobs.fetcher import BlobFetcher
from gossamer.gossip.blobs.server import BlobServer
from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.messages import BlobRef
from gossamer.gossip.reputation import PeerReputation
from gossamer.node.compute import ThreadCompute
from gossamer.node.costs import Costs
from gossamer.node.home.disk import LocalDisk
from gossamer.node.weights.live import LiveWeights
from gossamer.node.weights.mode import SLICE_S
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.libp2p.transport import open_libp2p
from gossamer.p2p.transport import PeerId, PeerInfo, Transport
from gossamer.training.data.corpus import Corpus
from gossamer.training.inner.trainer import Trainer
from gossamer.training.spec.run_spec import parse_run_spec, run_id

RATE_BYTES_PER_S = 100_000_000
BLOB_BYTES = 32 << 20
WINDOW_S = 2.0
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

    async def pull_for(self, seconds: float) -> None:
        """Fetch at the limited rate for ``seconds``."""
        limiter = RateLimiter(RATE_BYTES_PER_S, late_s_max=0.1)
        with trio.move_on_after(seconds):
            while True:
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


async def peer() -> None:
    """Run the peer process. Each line of standard input is a number of seconds to fetch for."""
    # In production the peer is on another machine, so it must never preempt an event loop that holds the GIL.
    os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
    settle()
    with tempfile.TemporaryDirectory() as folder:
        async with open_libp2p(Identity.generate(), listen=LOOPBACK, limits=LIMITS) as transport:
            _, blob = await _store(transport, folder)
            print(_encode_offer(transport, blob), flush=True)
            lines = trio.wrap_file(sys.stdin)
            traffic = Traffic(transport, *_decode_offer(await lines.readline()))
            async for line in lines:
                await traffic.pull_for(float(line))


async def measure(repeats: int = 21) -> list[Figure]:
    """Measure tokens per second in alternating windows with and without traffic."""
    spec = parse_run_spec('name = "load-bench"')
    identity = Identity.generate()
    corpus = await trio.to_thread.run_sync(partial(Corpus.load, "stdlib", None))
    trainer = Trainer(spec, corpus, run=run_id(spec), peer=identity.peer, part=None, device="cpu")
    compute = ThreadCompute()
    settle()
    torch.set_num_threads(1)
    own, *others = cores = os.sched_getaffinity(0)
    await compute.run(partial(os.sched_setaffinity, 0, [own]), worker="train", cost_s=0.0)
    os.sched_setaffinity(0, others)
    quiet, loaded, rates = [], [], []
    process = await trio.lowlevel.open_process(
        [sys.executable, "-m", "benchmarks.throughput.training_under_load"], stdin=-1, stdout=-1
    )
    try:
        assert process.stdout is not None
        assert process.stdin is not None
        with tempfile.TemporaryDirectory() as folder:
            async with open_libp2p(identity, listen=LOOPBACK, limits=LIMITS) as transport:
                _, blob = await _store(transport, folder)
                traffic = Traffic(transport, *_decode_offer((await process.stdout.receive_some()).decode()))
                await process.stdin.send_all(f"{_encode_offer(transport, blob)}\n".encode())
                await _train_for(trainer, compute, WINDOW_S)
                for _ in range(repeats):
                    quiet.append(await _train_for(trainer, compute, WINDOW_S))
                    before = transport.traffic()
                    async with trio.open_nursery() as nursery:
                        await process.stdin.send_all(f"{WINDOW_S}\n".encode())
                        nursery.start_soon(traffic.pull_for, WINDOW_S)
                        loaded.append(await _train_for(trainer, compute, WINDOW_S))
                    after = transport.traffic()
                    moved = (
                        after.bytes_sent - before.bytes_sent + after.bytes_received - before.bytes_received
                    ) / 2
                    rates.append(moved / 1e6 / WINDOW_S)
    finally:
        os.sched_setaffinity(0, cores)
        process.kill()
        await process.wait()
    (alone, share_alone), (beside, share) = zip(*quiet, strict=True), zip(*loaded, strict=True)
    return [
        Figure("training alone", "tokens/s", alone),
        Figure("training while sending and receiving", "tokens/s", beside),
        Figure("  rate in each direction", "MB/s", tuple(rates)),
        Figure("training lost to traffic", "%", percent_lost(beside, alone), at_most=3.0),
        Figure(
            "  measured by the training thread's CPU share",
            "%",
            percent_lost(share, share_alone),
            at_most=3.0,
        ),
    ]


async def _train_for(trainer: Trainer, compute: ThreadCompute, seconds: float) -> tuple[float, float]:
    """Train for about ``seconds``. Return tokens per second and the training thread's share of its core."""
    trained_s = partial(compute.run, time.thread_time, worker="train", cost_s=0.0)
    live, before_s = LiveWeights(trainer, compute, Costs()), await trained_s()
    began_s, tokens, steps = trio.current_time(), 0, 1
    while trio.current_time() - began_s < seconds:
        slice_began_s = trio.current_time()
        report = await live.train(steps, trainer.spec.train.steps)
        tokens += report.tokens
        steps = max(1, round(SLICE_S * report.steps / (trio.current_time() - slice_began_s)))
    took_s = trio.current_time() - began_s
    return tokens / took_s, (await trained_s() - before_s) / took_s


if __name__ == "__main__":
    trio.run(peer)

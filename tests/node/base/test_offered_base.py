"""A one-byte run's base weights are accepted only if they match the spec, whatever their source."""

import contextlib
import math
import random
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import cast

import pytest
import torch
import trio
from blake3 import blake3
from safetensors.torch import save_file
from torch import Tensor

from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.gossip.blobs.manifests import manifest_of
from gossamer.gossip.blobs.messages import CHUNK_BYTES
from gossamer.gossip.blobs.server import BlobServer
from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.messages import BlobRef
from gossamer.gossip.reputation import PeerReputation
from gossamer.netsim.world.network import SimHost, SimNetwork, address_of, open_sim_network
from gossamer.node.base.base import weights_ref
from gossamer.node.base.base_source import BaseSource
from gossamer.node.downloads.providers import ATTEMPTS, RETRY_S, BaseProviders
from gossamer.p2p.transport import PeerId, PeerInfo
from gossamer.training.models.formats.base_weights import BaseError, base_from_bytes, base_to_bytes
from gossamer.training.spec.run_spec import parse_run_spec
from tests.conftest import LogEntries
from tests.gossip.world import IDENTITIES, RUN, MemoryDisk

SHAPES = {"a.weight": (5, 7), "b.bias": (3,), "large": (CHUNK_BYTES // 4, 2)}
"""Three chunks, the last one short."""
SEEKER, ONE, OTHER, THIRD = (identity.peer for identity in IDENTITIES[:4])


def weights(seed: int = 1) -> dict[str, Tensor]:
    generator = torch.Generator().manual_seed(seed)
    return {name: torch.randn(shape, generator=generator) for name, shape in SHAPES.items()}


DATA = base_to_bytes(weights())


async def reference(data: bytes = DATA) -> BlobRef:
    """Return the blob reference of ``data`` as a spec has it."""
    root = (await manifest_of(data))[0].root
    return BlobRef(root=root, size=4 * sum(map(math.prod, SHAPES.values())))


class Holder:
    """A blob store that serves ``data`` for any request."""

    def __init__(self, ref: BlobRef, data: bytes) -> None:
        self._ref, self._data = ref, data

    async def manifest(self, ref: BlobRef) -> object:
        return (await manifest_of(self._data))[1]

    async def chunk(self, ref: BlobRef, index: int) -> bytes:
        await trio.lowlevel.checkpoint()
        return self._data[index * CHUNK_BYTES :][:CHUNK_BYTES]


class World:
    """A joining node that needs the base weights, and the peers that serve them."""

    def __init__(self, network: SimNetwork, host: SimHost, stack: contextlib.AsyncExitStack) -> None:
        self.network, self.host, self._stack = network, host, stack
        self.disk = MemoryDisk()
        self.store = BlobStore(self.disk, quota_bytes=1 << 26)

    async def lock_holder(self, peer: PeerId, serve: Holder | None) -> None:
        """Add a peer that serves from ``serve``, or from an empty store if it is None."""
        host = await self._stack.enter_async_context(self.network.open_host(peer))
        store = BlobStore(MemoryDisk(), quota_bytes=1 << 26) if serve is None else serve
        BlobServer(transport=host, store=cast(BlobStore, store), reputation=PeerReputation()).serve()

    async def obtain(self, ref: BlobRef, *holders: PeerId, path: Path | None = None) -> dict[str, Tensor]:
        source = BaseSource(
            path=path,
            store=self.store,
            providers=BaseProviders(
                transport=self.host,
                seeds=[PeerInfo(peer, (address_of(peer),)) for peer in holders],
                run=RUN,
                agent="test",
                limits=DEFAULT_LIMITS,
            ),
        )
        return await source.weights(ref, SHAPES, None)


@contextlib.asynccontextmanager
async def world() -> AsyncIterator[World]:

    async with (
        open_sim_network(random.Random(1), limits=DEFAULT_LIMITS) as network,
        network.open_host(SEEKER) as host,
        contextlib.AsyncExitStack() as stack,
    ):
        yield World(network, host, stack)


def same(obtained: dict[str, Tensor]) -> bool:
    return obtained.keys() == SHAPES.keys() and all(
        torch.equal(obtained[name], tensor) for name, tensor in weights().items()
    )


# --- from peers -----------------------------------------------------------------------------------------------------


async def test_base_is_fetched_once_and_stored(autojump_clock: object) -> None:
    async with world() as swarm:
        ref = await reference()
        await swarm.lock_holder(ONE, Holder(ref, DATA))
        assert same(await swarm.obtain(ref, ONE))
        again = BlobStore(swarm.disk, quota_bytes=1 << 26)
        await again.load()
        swarm.store = again
        assert same(await swarm.obtain(ref)), "no peer is needed for stored weights"


LIES: dict[str, Callable[[bytes], bytes]] = {
    "another hash": lambda data: base_to_bytes(weights(2)),
    "one bit": lambda data: data[:-1] + bytes([data[-1] ^ 1]),
    "truncated": lambda data: data[: len(data) // 2],
    "another shape": lambda data: data + bytes(4),
    "another dtype": lambda data: (
        torch.frombuffer(bytearray(data), dtype=torch.float32).half().numpy().tobytes()
    ),
}


@pytest.mark.parametrize("lie", LIES)
async def test_one_honest_holder_is_enough(autojump_clock: object, lie: str, log_entries: LogEntries) -> None:
    async with world() as swarm:
        ref = await reference()
        await swarm.lock_holder(ONE, Holder(ref, LIES[lie](DATA)))
        await swarm.lock_holder(OTHER, Holder(ref, DATA))
        assert same(await swarm.obtain(ref, ONE, OTHER))
        refused = {entry["peer"] for entry in log_entries if entry["event"] == "refused"}
        assert refused <= {ONE}, "peers are asked in random order"


@pytest.mark.parametrize("lie", LIES)
async def test_wrong_data_from_the_only_holder_is_rejected(
    autojump_clock: object, lie: str, log_entries: LogEntries
) -> None:
    async with world() as swarm:
        ref = await reference()
        await swarm.lock_holder(ONE, Holder(ref, LIES[lie](DATA)))
        with pytest.raises(BaseError, match="could not be fetched") as refused:
            await swarm.obtain(ref, ONE)
        assert refused.value.why
        assert "--base PATH" in refused.value.fix
        assert {entry["peer"] for entry in log_entries if entry["event"] == "refused"} == {ONE}
        assert not swarm.disk.files


async def test_fetch_retries_for_two_minutes(autojump_clock: object) -> None:
    async with world() as swarm:
        ref = await reference()
        await swarm.lock_holder(ONE, None)
        began_s = trio.current_time()
        with pytest.raises(BaseError, match="could not be fetched") as refused:
            await swarm.obtain(ref, ONE, OTHER)
        assert "not-held" in refused.value.why
        assert trio.current_time() - began_s == pytest.approx(ATTEMPTS * RETRY_S, rel=0.5)


async def test_a_holder_that_comes_up_late_is_found(autojump_clock: object) -> None:
    async with trio.open_nursery() as nursery, world() as swarm:
        ref = await reference()
        obtained: list[dict[str, Tensor]] = []

        async def join() -> None:
            obtained.append(await swarm.obtain(ref, ONE))

        nursery.start_soon(join)
        await trio.sleep(30)
        assert not obtained
        await swarm.lock_holder(ONE, Holder(ref, DATA))
        await trio.sleep(10)
        assert same(obtained[0])


async def test_stalled_holder_is_replaced(autojump_clock: object) -> None:
    class Stalling(Holder):
        async def get(self, ref: BlobRef) -> bytes:
            await trio.sleep_forever()
            raise AssertionError

    async with world() as swarm:
        ref = await reference()
        await swarm.lock_holder(ONE, Stalling(ref, DATA))
        await swarm.lock_holder(OTHER, Holder(ref, DATA))
        assert same(await swarm.obtain(ref, ONE, OTHER))


async def test_blob_corrupted_on_disk_is_fetched_again(autojump_clock: object) -> None:
    async with world() as swarm:
        ref = await reference()
        await swarm.lock_holder(ONE, Holder(ref, DATA))
        await swarm.obtain(ref, ONE)
        (path,) = swarm.disk.files
        swarm.disk.flip_bit(path, 1000)
        swarm.store = BlobStore(swarm.disk, quota_bytes=1 << 26)
        await swarm.store.load()
        assert same(await swarm.obtain(ref, ONE))


async def test_non_finite_base_is_rejected(autojump_clock: object) -> None:
    """This holds even though the weights match the spec."""
    broken = weights()
    broken["b.bias"][1] = torch.nan
    data = base_to_bytes(broken)
    async with world() as swarm:
        ref = await reference(data)
        await swarm.lock_holder(ONE, Holder(ref, data))
        with pytest.raises(BaseError, match=r"b\.bias .*not finite"):
            await swarm.obtain(ref, ONE)


# --- from a file ----------------------------------------------------------------------------------------------------


def written(folder: Path, tensors: dict[str, Tensor]) -> Path:
    path = folder / "base.safetensors"
    save_file(tensors, path)
    return path


async def test_local_file_is_accepted(autojump_clock: object, tmp_path: Path) -> None:
    path = written(tmp_path, weights())
    async with world() as swarm:
        ref = await reference()
        assert same(await swarm.obtain(ref, path=path))


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda w: w | {"b.bias": w["b.bias"] + 1}, "not the base model"),
        (lambda w: w | {"b.bias": torch.zeros(4)}, r"b\.bias has shape \(4,\)"),
        (lambda w: w | {"b.bias": w["b.bias"].half()}, r"b\.bias is torch\.float16"),
        (lambda w: w | {"b.bias": w["b.bias"].double()}, r"b\.bias is torch\.float64"),
        (lambda w: w | {"b.bias": torch.full((3,), torch.inf)}, "not finite"),
        (lambda w: w | {"c": torch.zeros(1)}, "tensor c"),
        (lambda w: {"large": w["large"]}, r"lacks a\.weight"),
    ],
)
async def test_mismatching_file_is_rejected_with_the_reason(
    autojump_clock: object, tmp_path: Path, change: Callable[..., dict[str, Tensor]], message: str
) -> None:
    path = written(tmp_path, change(weights()))
    async with world() as swarm:
        with pytest.raises(BaseError, match=message):
            await swarm.obtain(await reference(), path=path)
        assert not swarm.disk.files


@pytest.mark.parametrize("damage", ["truncated", "garbage", "missing", "empty"])
async def test_unreadable_file_is_rejected(autojump_clock: object, tmp_path: Path, damage: str) -> None:
    path = written(tmp_path, weights())
    match damage:
        case "truncated":
            path.write_bytes(path.read_bytes()[:-100])
        case "garbage":
            path.write_bytes(blake3(b"garbage").digest(length=10_000))
        case "missing":
            path.unlink()
        case "empty":
            path.write_bytes(b"")
    async with world() as swarm:
        with pytest.raises(BaseError, match="cannot start from these weights"):
            await swarm.obtain(await reference(), path=path)


@pytest.mark.parametrize("size", [0, 4, len(DATA) - 4, len(DATA) - 1, len(DATA) + 4])
def test_bytes_of_the_wrong_size_are_rejected(size: int) -> None:
    with pytest.raises(BaseError, match=f"{len(DATA):,}"):
        base_from_bytes((DATA + DATA)[:size], SHAPES)


def test_spec_without_a_base_has_no_weights_ref() -> None:
    assert weights_ref(parse_run_spec('name = "a"\ninit = "shared"\n[one_byte]\n')) is None

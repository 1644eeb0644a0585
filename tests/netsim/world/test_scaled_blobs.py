"""A small learner's blobs cost the bytes of the model that it stands in for."""

import random

import pytest
import trio

from gossamer.common.size_policy import Scale
from gossamer.gossip.blobs.download import HolderFailed
from gossamer.gossip.blobs.fetcher import FetchFailed
from gossamer.gossip.blobs.manifests import Blob, BlobMissing, chunk_count, path_of
from gossamer.gossip.blobs.store import StoreFull
from gossamer.netsim.learners.quadratic import QuadraticProblem, quadratic_layout
from gossamer.netsim.plan.registry import ScenarioError, load_scenario, with_changes
from gossamer.netsim.plan.validation import check_scenario
from gossamer.netsim.run.runner import run_seed
from gossamer.netsim.world.disk import SimDisk
from gossamer.netsim.world.scaled_blobs import ScaledDownload, ScaledStore, scaled_blob
from gossamer.node.rules.merge_rules import RunMergeRules
from gossamer.training.outer.state import merge_partitions
from tests.netsim.checked_world import SPEC, caught, simulate

SCALE = Scale(10, 3)
CONTENT = random.Random(0).randbytes(1_200_001)
PADDED = CONTENT.ljust(4_000_004, b"\0")
PROBLEM = QuadraticProblem(dimension=1 << 14)
LARGE = Scale(100_000_000, PROBLEM.dimension)


async def restarted_store(disk):
    disk.scale = SCALE
    ref = await ScaledStore(disk, SCALE, quota_bytes=5_000_000).put(CONTENT)
    store = ScaledStore(disk, SCALE, quota_bytes=5_000_000)
    await store.load()
    return store, ref


async def test_peers_get_an_ordinary_blob_and_the_node_gets_its_content():
    store, ref = await restarted_store(SimDisk())
    assert ref == Blob.of(PADDED).ref
    assert b"".join([await store.chunk(ref, index) for index in range(chunk_count(ref))]) == PADDED
    assert await store.get(ref) == CONTENT


async def test_the_disk_and_the_quota_count_all_bytes():
    store, ref = await restarted_store(disk := SimDisk())
    assert disk.used_bytes == len(PADDED)
    store.pin(ref, "test")
    with pytest.raises(StoreFull):
        await store.put(CONTENT[:400_000])
    await store.release("test")
    assert disk.used_bytes == 0


async def test_damaged_content_is_noticed():
    store, ref = await restarted_store(disk := SimDisk())
    disk.flip_bit(path_of(ref), len(CONTENT) - 1)
    with pytest.raises(BlobMissing):
        await store.view(ref)
    download = ScaledDownload(SCALE, ref, [])
    download.accept_manifest(scaled_blob(CONTENT, SCALE).manifest)
    with pytest.raises(HolderFailed):
        download.accept_chunk(1, "a peer that sent zeros")


@pytest.mark.parametrize("values", [1_200_000, 41_943_040, 362_000_000, 1_700_000_000])
def test_a_stand_in_has_the_partitions_and_bytes_of_its_model(values):
    def shape(learner_values):
        scale = Scale(values, learner_values)
        layout = quadratic_layout(learner_values, SPEC.exchange.fragments)
        return RunMergeRules.of(SPEC).shape(merge_partitions(layout, SPEC, scale), scale)

    real = shape(values)
    scaled = shape(PROBLEM.dimension)
    assert scaled.partitions == real.partitions
    assert sum(scaled.updates) == pytest.approx(sum(real.updates), rel=0.001)
    assert sum(scaled.states) == pytest.approx(sum(real.states), rel=0.001)


def test_an_interrupted_download_takes_the_time_of_its_real_bytes():
    async def script(world):
        world.network.set_bandwidth(world.machines[0].peer, up_bytes_per_s=2.5e6, down_bytes_per_s=12.5e6)
        holder, reader = await world.start_all()
        await trio.sleep(3)
        ref = await holder.store.put(CONTENT[:16_384])
        began_s = trio.current_time()
        with pytest.raises(FetchFailed):
            await reader.fetcher.fetch(ref, [holder.contact.local], timeout_s=30)
        assert await reader.fetcher.fetch(ref, [holder.contact.local], timeout_s=30) == CONTENT[:16_384]
        assert 40 < trio.current_time() - began_s < 42

    assert simulate(script, machines=2, problem=PROBLEM, step_s=2, scale=LARGE) == []


def test_checkers_catch_wrong_arithmetic_at_real_size(monkeypatch):
    async def script(world):
        [node] = await world.start_all()
        for _ in range(3):
            await trio.sleep(4)
            await node.mode.merge_now(60)

    assert simulate(script, machines=1, problem=PROBLEM, step_s=2, scale=LARGE) == []
    monkeypatch.setattr("gossamer.training.outer.partition_sums.ErrorFeedbackResidual.add", lambda *_: None)
    assert caught(simulate(script, machines=1, problem=PROBLEM, step_s=2, scale=LARGE)) == {"exact-updates"}


def test_a_scenario_states_the_size_of_its_model():
    scenario = with_changes(load_scenario("real-size"), {"nodes": 2})
    result = run_seed(scenario, 0, until_s=120, emit=lambda _: None)
    assert result.failures == []
    assert result.summary["commits"] == 1
    assert result.summary["bytes_per_node"] == pytest.approx(51e6, rel=0.05)


@pytest.mark.parametrize(
    ("name", "changes", "text"),
    [
        ("real-size", {"learner.dimension": 64}, "cannot stand in"),
        ("real-size", {"model_values": 1000}, "cannot stand in"),
        ("swarm-test", {"model_values": 10**8, "learner.dimension": 1 << 14}, "adaptive schedule"),
    ],
)
def test_a_size_that_cannot_be_simulated_is_refused(name, changes, text):
    with pytest.raises(ScenarioError, match=text):
        check_scenario(with_changes(load_scenario(name), changes))

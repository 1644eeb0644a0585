"""A change of plan on a simulated machine. Its disk stands for one run's folder, so a move replaces it."""

import contextlib
from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor

from gossamer.common.buffers import Data
from gossamer.gossip.blobs.manifests import BlobMissing
from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.discovery.address_book import AddressBook
from gossamer.gossip.disk import Disk
from gossamer.gossip.messages import BlobRef
from gossamer.netsim.world.disk import SimDisk
from gossamer.netsim.world.scaled_blobs import ScaledDownload, store_on
from gossamer.node.changes.carrying import Carrier
from gossamer.node.changes.deciding import Proposal, change_plan, undo_change
from gossamer.node.changes.entering import keep_decisions
from gossamer.node.downloads.plan_follower import PlanFollower
from gossamer.node.downloads.providers import BaseProviders
from gossamer.node.peers.contact import parse_bootstrap
from gossamer.node.planning.remaining_run import rest_of
from gossamer.node.runs.lineage import training_after
from gossamer.node.runs.past_runs import PastRun
from gossamer.node.runs.stored_run import StoredRun, step_at
from gossamer.node.runs.successors import KEPT
from gossamer.node.runtime import NodeOptions, Runtime
from gossamer.node.weights.mode import WeightsNode
from gossamer.training.codecs.codec import tensor_in
from gossamer.training.inner.learner import Learner
from gossamer.training.outer.state import merge_partitions
from gossamer.training.spec.run_spec import RunSpec, run_id


async def change(node: WeightsNode, edit: Callable[[RunSpec], RunSpec] = lambda spec: spec) -> RunSpec:
    """Do what ``gossamer train change`` does. ``edit`` changes the rest of the run. Raises GossamerError or OSError."""
    run = await _stored(node.runtime.disk, node.spec)
    done = step_at(run.spec, run.chain.current_round.point)
    trained = partial(training_after, run, run.spec.earlier or None, False)
    return await change_plan(node, Proposal(edit(rest_of(run, done)), ""), done, trained)


async def undo(node: WeightsNode) -> RunSpec:
    """Return to the weights from before the last change, and take the steps of this plan again."""
    return await undo_change(node, Proposal(node.spec, ""), node.spec)


async def moved(old: SimDisk, learner: Learner, local: str, successor: RunSpec) -> SimDisk:
    """Return the disk of ``successor``. ``learner`` is of the run on ``old``. Raises OSError."""

    def weights_in(state: Data) -> Tensor:
        learner.load(state)
        return learner.read()

    new, run = old.empty(), await _stored(old, learner.spec)
    stores = [store_on(disk, old.scale, old.capacity_bytes) for disk in (old, new)]
    await stores[0].load()
    for name in KEPT:
        with contextlib.suppress(FileNotFoundError):
            await new.write_atomic(name, await old.read(name))
    await keep_decisions(run, new)
    partitions = merge_partitions(learner.layout, run.spec, old.scale)
    start, next_start = (_start_of(each, learner, old) for each in (run.spec, successor))
    await Carrier(run, local, stores[0], partitions, start, weights_in).carry(successor, new, stores[1])
    with contextlib.suppress(BlobMissing):
        await stores[1].put(await stores[0].view(next_start), sync=True)
    return new


async def initial_weights(
    runtime: Runtime,
    disk: SimDisk,
    store: BlobStore,
    learner: Learner,
    follow: Callable[[], None],
    options: NodeOptions,
) -> Tensor:
    """Return the weights that the run of ``learner`` starts from, which may have to be fetched."""
    ref, spec = _start_of(learner.spec, learner, disk), learner.spec
    store.pin(ref, "base")
    with contextlib.suppress(BlobMissing):
        return tensor_in(await store.get(ref), torch.float32)
    limits = options.limits
    book = AddressBook(runtime.disk, local=runtime.signer.peer, limits=limits, rng=runtime.rng)
    await book.load()
    providers = BaseProviders(
        transport=runtime.transport,
        seeds=[*parse_bootstrap(options.bootstrap, limits), *filter(None, map(book.get, book.peers()))],
        run=run_id(spec),
        agent="netsim",
        limits=limits,
        follower=PlanFollower(spec, runtime.disk, runtime.signer, follow),
        rng=runtime.rng,
    )
    if disk.scale.enlarges:
        providers.fetcher.new_download = partial(ScaledDownload, disk.scale)
    with contextlib.suppress(OSError):
        await store.put(data := await providers.fetch(ref), sync=True)
    return tensor_in(data, torch.float32)


def _start_of(spec: RunSpec, learner: Learner, disk: SimDisk) -> BlobRef:
    return BlobRef(root=bytes.fromhex(spec.start or "0" * 64), size=disk.scale.up(4 * learner.layout.total))


async def _stored(disk: Disk, spec: RunSpec) -> StoredRun:
    return await StoredRun.read(disk, PastRun(run_id(spec), spec, 0))

"""Patches on the product's modules: probes, and computations that all members share."""

import contextlib
from collections.abc import Callable, Hashable, Iterator
from contextlib import AbstractContextManager
from typing import Any, Protocol
from unittest import mock

from gossamer.common.buffers import Data
from gossamer.gossip.blobs.download import BlobDownload
from gossamer.gossip.merge.paxos.proposer import Proposal
from gossamer.gossip.messages import BlobRef
from gossamer.node.weights.merging.values import MergeValues
from gossamer.training.spec.schedules import Schedule

Patches = Iterator[AbstractContextManager[object]]


class Probes(Protocol):
    """Receives what no object of a node exposes."""

    def proposer_acted(self, effects: list[Any]) -> None: ...

    def download_began(self, ref: BlobRef) -> None: ...

    def averaged(self, blobs: Any, trust: Any, average: Any) -> None: ...


@contextlib.contextmanager
def probed(probes: Probes) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        for patches in (_probes(probes), _shared_work()):
            for patch in patches:
                stack.enter_context(patch)
        yield


def _wrapped(owner: object, name: str, wrapper: Callable[..., Any]) -> AbstractContextManager[object]:
    """Return a patch that calls ``wrapper(original, ...)`` instead of ``owner.name(...)``."""
    original = getattr(owner, name)
    return mock.patch.object(owner, name, lambda *args, **keys: wrapper(original, *args, **keys))


# --- shared work ------------------------------------------------------------------------------------------------


def _memoized(
    owner: object, name: str, key_of: Callable[..., Hashable], size: int = 256
) -> AbstractContextManager[object]:
    """Return a patch with which all members share the latest ``size`` results of a pure function."""
    results: dict[Hashable, Any] = {}

    def call(original: Any, *args: Any, **keys: Any) -> Any:
        if (key := key_of(*args)) not in results:
            if len(results) == size:
                del results[next(iter(results))]
            results[key] = original(*args, **keys)
        return results[key]

    return _wrapped(owner, name, call)


def _shared_work() -> Patches:
    def step_key(_: MergeValues, base: Any, partition: int, update: Data, *__: Any) -> Hashable:
        weights = base.partition(partition).global_weights
        return partition, bytes(update[:1024]), weights[:256].numpy().tobytes()

    yield _memoized(MergeValues, "_outer_step", step_key)
    yield _memoized(Schedule, "of", id)  # All members have the same spec object.


# --- probes -----------------------------------------------------------------------------------------------------


def _probes(probes: Probes) -> Patches:
    def act(original: Any, *args: Any, **keys: Any) -> Any:
        effects = original(*args, **keys)
        probes.proposer_acted(effects)
        return effects

    def begin_download(original: Any, blob: BlobDownload, *args: Any, **keys: Any) -> None:
        original(blob, *args, **keys)
        probes.download_began(blob.ref)

    def average(original: Any, owner: MergeValues, partition: int, blobs: Any, trust: Any, *args: Any) -> Any:
        result = original(owner, partition, blobs, trust, *args)
        probes.averaged(blobs, trust, result)
        return result

    for name in list(vars(Proposal)):
        if name == "start" or name.startswith("on_"):
            yield _wrapped(Proposal, name, act)
    yield _wrapped(BlobDownload, "__init__", begin_download)
    yield _wrapped(MergeValues, "average_robustly", average)

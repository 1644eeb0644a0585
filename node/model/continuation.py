"""Creates a run that continues from the final weights of a home's last run.

The weights are stored as a blob, which the new spec identifies by hash. ``node.model.past_runs`` copies the
blob when the new run starts in the same home, and joining nodes fetch it from a member.
"""

from __future__ import annotations

import msgspec

from gossamer.node.home.folder import Home
from gossamer.node.model.last_result import last_checkpoint, open_store
from gossamer.node.model.past_runs import PastRun
from gossamer.training.codecs.codec import memory_of
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import MuonSpec, OptimizerSpec


async def continue_run(home: Home, run: PastRun, spec: RunSpec, *, learning_rate: float | None) -> RunSpec:
    """Return ``spec``, changed to start from the weights of ``run`` in ``home``, and to ``learning_rate`` if given.

    The caller must hold the home's lock. Raises GossamerError if there are no weights.
    """
    weights, _ = await last_checkpoint(home, run)
    store = await open_store(home, run)
    start = await store.put(memory_of(weights), owner="start", sync=True)
    optimizer = spec.optimizer if learning_rate is None else with_learning_rate(spec.optimizer, learning_rate)
    return msgspec.structs.replace(spec, init="shared", start=start.root.hex(), optimizer=optimizer)


def with_learning_rate(optimizer: OptimizerSpec, learning_rate: float) -> OptimizerSpec:
    """Return ``optimizer`` with a new learning rate. Muon's AdamW rate is scaled in proportion."""
    changed = msgspec.structs.replace(optimizer, learning_rate=learning_rate)
    if isinstance(changed, MuonSpec):
        other = changed.adamw_learning_rate * learning_rate / optimizer.learning_rate
        return msgspec.structs.replace(changed, adamw_learning_rate=other)
    return changed

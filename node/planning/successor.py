"""Founds the run that takes the remaining steps of a closed run."""

import os
from collections.abc import Mapping
from pathlib import Path

from gossamer.common.system import files
from gossamer.node.home.folder import Home
from gossamer.node.model.continuation import continue_run
from gossamer.node.model.weights import WeightsKind
from gossamer.node.planning.founder import as_continued
from gossamer.node.planning.remaining_run import remaining_spec
from gossamer.node.planning.request import RunRequest
from gossamer.node.runs import successors
from gossamer.node.runs.lineage import training_through
from gossamer.node.runs.past_runs import PastRun, has_model
from gossamer.node.runs.run_options import load_run_config
from gossamer.node.runs.stored_run import StoredRun
from gossamer.node.runs.unfinished import INHERITED_FILE
from gossamer.node.state.checkpoints import Checkpoints
from gossamer.p2p.identity.swarm_key import SwarmKey
from gossamer.training.spec.run_spec import RunSpec


async def succeed(home: Home, closed: StoredRun, flags: Mapping[str, object]) -> RunSpec:
    """Plan and store the successor of ``closed``, as ``train continue --remaining`` does. Raises GossamerError."""
    with home.lock(), home.translate_errors():
        if has_model(home, closed):
            spec = remaining_spec(closed, closed.step, await training_through(home, closed), RunRequest())
            return await store_successor(home, closed, spec, flags=flags)
        spec = successors.unchanged_successor(closed.spec)
        with successors.assembling(home, closed) as folder:
            _commit(home, closed, spec, folder, flags)
        return spec


async def store_successor(
    home: Home,
    closed: StoredRun,
    planned: RunSpec,
    *,
    learning_rate: float | None = None,
    which: WeightsKind = "live",
    flags: Mapping[str, object] = {},
) -> RunSpec:
    """Store ``planned`` as a run that starts from ``closed``. The caller must hold the home's lock."""
    with successors.assembling(home, closed) as folder:
        spec = await continue_run(home, closed, planned, folder, learning_rate=learning_rate, which=which)
        spec = as_continued(home, spec)
        if checkpoint := await Checkpoints(closed.disk).load():
            files.link_or_copy(home.run_folder(closed.id) / checkpoint.path, folder / INHERITED_FILE)
        _commit(home, closed, spec, folder, flags)
    return spec


def _commit(home: Home, closed: PastRun, spec: RunSpec, folder: Path, flags: Mapping[str, object]) -> None:
    """A run that was open without being public becomes private, like any new run."""
    key_file = home.swarm_key_file(closed.id)
    if not (key_file.exists() or load_run_config(home, closed.id, os.environ, flags).config.public):
        SwarmKey.generate().store(folder / key_file.name)
    successors.commit(home, closed, spec, folder)

"""Leads a start from a run whose plan has changed to its successor. It imports torch only to carry weights."""

import contextlib
import shutil
from pathlib import Path

from gossamer.common.imports import large_imports
from gossamer.common.system import files
from gossamer.gossip.discovery.address_book import PATH as PEERS_FILE
from gossamer.gossip.disk import Disk
from gossamer.gossip.stewards.messages import KnownDecisions
from gossamer.gossip.stewards.stewardship import FILE as DECISIONS
from gossamer.gossip.stewards.stewardship import load_decisions
from gossamer.node.home.disk import LocalDisk
from gossamer.node.home.folder import Home
from gossamer.node.rules.following import later_plan, no_decisions, successor_in
from gossamer.node.runs import successors
from gossamer.node.runs.past_runs import PastRun
from gossamer.node.runs.stored_run import StoredRun
from gossamer.p2p.identity.keys import Identity
from gossamer.training.spec.run_spec import RunSpec

KEPT = (PEERS_FILE, "start.json", "volunteer.json", "joined")
LAYOUT_FILE = "layout.json"
"""A node without it has never had weights."""


async def decided_successor(disk: Disk, spec: RunSpec) -> RunSpec | None:
    """Return the run that the stored decisions of ``spec`` lead to. Raises GossamerError."""
    plan = later_plan(spec, await load_decisions(disk, no_decisions(spec)))
    return successor_in(plan, spec) if plan else None


async def keep_decisions(run: StoredRun, target: Disk) -> None:
    known = await load_decisions(run.disk, no_decisions(run.spec))
    await DECISIONS.write(target, KnownDecisions(decisions=known.lasting))


async def enter_successor(home: Home, past: PastRun, spec: RunSpec) -> None:
    """Store ``spec`` with all that this member has in ``past``, which stays as it is. The caller must hold the lock."""
    with home.translate_errors(), successors.assembling(home, past) as folder:
        run = await StoredRun.open(home, past)
        await keep_decisions(run, LocalDisk(folder))
        if (home.run_folder(past.id) / LAYOUT_FILE).exists() and spec.model == past.spec.model:
            with large_imports():
                await _carry(home, run, spec, folder)
        successors.commit(home, past, spec, folder, KEPT)


async def _carry(home: Home, run: StoredRun, spec: RunSpec, folder: Path) -> None:
    from gossamer.node.base.base import start_ref
    from gossamer.node.changes.carrying import Carrier
    from gossamer.node.model.layouts import read_layout, store_layout
    from gossamer.node.model.stored_weights import open_store
    from gossamer.node.runs.unfinished import INHERITED_FILE
    from gossamer.node.state.checkpoints import Checkpoints
    from gossamer.node.trainer.compiling import CACHE_FOLDER
    from gossamer.training.outer.state import merge_partitions
    from gossamer.training.serialization import read_safetensors

    if (layout := await read_layout(run.disk, run.spec)) is None:
        return
    disk, checkpoint = LocalDisk(folder), await Checkpoints(run.disk).load()
    await store_layout(disk, layout)
    with contextlib.suppress(FileNotFoundError):
        optimizer = home.run_folder(run.id) / (checkpoint.path if checkpoint else INHERITED_FILE)
        files.link_or_copy(optimizer, folder / INHERITED_FILE)
    with contextlib.suppress(OSError):  # It only saves the time to compile again.
        shutil.copytree(home.run_folder(run.id) / CACHE_FOLDER, folder / CACHE_FOLDER)
    carrier = Carrier(
        run,
        Identity.load(home.identity_file).peer,
        await open_store(run.disk),
        merge_partitions(layout, run.spec),
        start_ref(run.spec, layout.total),
        lambda state: read_safetensors(state)[0]["weights"],
    )
    await carrier.carry(spec, disk, await open_store(disk))

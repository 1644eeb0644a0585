"""Leads a start from a run whose plan has changed to its successor. It imports torch only to carry weights."""

import contextlib
from pathlib import Path

from gossamer.common.background import in_thread
from gossamer.common.imports import large_imports
from gossamer.common.system import files
from gossamer.gossip.disk import Disk
from gossamer.gossip.stewards.messages import KnownDecisions
from gossamer.gossip.stewards.stewardship import FILE as DECISIONS
from gossamer.gossip.stewards.stewardship import load_decisions
from gossamer.node.home.disk import LocalDisk
from gossamer.node.home.folder import Home
from gossamer.node.rules.following import later_plan, no_decisions, successor_in
from gossamer.node.rules.plans import changes_of, is_undone
from gossamer.node.runs import successors
from gossamer.node.runs.past_runs import PastRun
from gossamer.node.runs.stored_run import StoredRun
from gossamer.node.state.checkpoints import Checkpoint, Checkpoints
from gossamer.p2p.identity.keys import Identity
from gossamer.training.spec.run_spec import RunSpec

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
        if any(each.cut for each, _ in spec.shared_sources):
            from gossamer.node.changes.cutting import Cutter

            await in_thread(Cutter(past.spec, home.runs_folder).repeat, home.run_folder(past.id), spec)
        successors.commit(home, past, spec, folder, successors.KEPT)


def _optimizer_file(run: StoredRun, spec: RunSpec, checkpoint: Checkpoint | None) -> str:
    """After an undo, only the optimizer's state from before the undone plans is of use."""
    from gossamer.node.runs.unfinished import INHERITED_FILE

    if not is_undone(run.id, spec):
        return checkpoint.path if checkpoint else INHERITED_FILE
    return "" if is_undone(bytes.fromhex(changes_of(run.spec)[-1].plan), spec) else INHERITED_FILE


async def _carry(home: Home, run: StoredRun, spec: RunSpec, folder: Path) -> None:
    from gossamer.node.base.base import start_ref
    from gossamer.node.changes.carrying import Carrier
    from gossamer.node.model.layouts import read_layout, store_layout
    from gossamer.node.model.stored_weights import open_store
    from gossamer.node.runs.unfinished import INHERITED_FILE
    from gossamer.training.outer.state import merge_partitions
    from gossamer.training.serialization import read_safetensors

    if (layout := await read_layout(run.disk, run.spec)) is None:
        return
    disk, checkpoint = LocalDisk(folder), await Checkpoints(run.disk).load()
    await store_layout(disk, layout)
    if optimizer := _optimizer_file(run, spec, checkpoint):
        with contextlib.suppress(FileNotFoundError):
            files.share_file(home.run_folder(run.id) / optimizer, folder / INHERITED_FILE)
    carrier = Carrier(
        run,
        Identity.load(home.identity_file).peer,
        await open_store(run.disk),
        merge_partitions(layout, run.spec),
        start_ref(run.spec, layout.total),
        lambda state: read_safetensors(state)[0]["weights"],
    )
    await carrier.carry(spec, disk, await open_store(disk))

"""Calibrates a new one-byte run with adapters on its founder's data. This runs in the trainer's process."""

import tempfile
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import msgspec

from gossamer.common.background import in_thread
from gossamer.common.out_of_memory import explain_out_of_memory
from gossamer.gossip.blobs.manifests import manifest_of
from gossamer.node.base.execution_plan import plan_for_founder
from gossamer.node.base.resolving import resolve_spec
from gossamer.node.downloads import hub
from gossamer.node.downloads.hub_data import local_data
from gossamer.node.heap import trim_heap
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home
from gossamer.node.runs.subspace_files import calibrated_earlier, store_subspace
from gossamer.node.shared_data.from_hub import HubCopy
from gossamer.node.shared_data.location import mixed_location, source_location
from gossamer.node.shared_data.provenance import Provenance
from gossamer.node.trainer.building import data_location, load_task
from gossamer.node.trainer.other_ranks import use_device
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.parsing.columns import Columns
from gossamer.training.devices.allocator import release_unused_models
from gossamer.training.devices.selection import resolve_device
from gossamer.training.inner.memory.memory_plan import smaller_weights_remedy
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.one_byte.calibration import calibrate
from gossamer.training.one_byte.subspace_trainer import SubspaceTrainer
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec, run_id

Origins = list[Path | None]
"""Where the founder has the further sources of a mixture."""


async def pin_spec(
    spec: RunSpec, config: NodeConfig, home: Home | None, origins: Origins, show: Callable[[str], None]
) -> RunSpec:
    """Return ``spec`` with the hashes of its base model and, given a home, of its subspace. Raises GossamerError."""
    spec = await resolve_spec(spec, config, home)
    if home is None or not spec.needs_subspace:
        return spec
    return await _with_subspace(spec, config, home, origins, show)


async def _with_subspace(
    spec: RunSpec, config: NodeConfig, home: Home, origins: Origins, show: Callable[[str], None]
) -> RunSpec:
    assert spec.one_byte
    if not (root := calibrated_earlier(home, spec)):
        data = await in_thread(_calibrate, spec, config, home, origins, show)
        release_unused_models(resolve_device(config.device))
        trim_heap()
        root = (await manifest_of(data))[0].root.hex()
        with home.translate_errors():
            await store_subspace(home, spec, root, data)
    return msgspec.structs.replace(spec, one_byte=msgspec.structs.replace(spec.one_byte, base=root))


def _calibrate(
    spec: RunSpec, config: NodeConfig, home: Home, origins: Origins, show: Callable[[str], None]
) -> bytes:
    base = spec.model
    assert isinstance(base, HuggingFaceSpec)
    folder = config.base_path or hub.downloaded(base.name or "", base.revision or None)
    assert folder is not None, "the spec was resolved from this folder"
    pretrained = Pretrained.read(folder).for_run(base)
    plan = plan_for_founder(config, spec, pretrained.config)
    assert plan is not None
    show("loading the model to calibrate the run")
    plan = replace(
        plan, fast_paths=False
    )  # The fused layers would hide the inputs that calibration measures.
    device = resolve_device(config.device)
    use_device(device)
    with tempfile.TemporaryDirectory(dir=home.data_folder, ignore_cleanup_errors=True) as scratch:
        location = _founders_data(spec, config, home, origins, Path(scratch))
        with explain_out_of_memory("loading the model", remedy=smaller_weights_remedy(device.type, plan)):
            task = load_task(spec, config, location, "", pretrained, plan, folder)
            trainer = SubspaceTrainer(spec, task, plan, run=run_id(spec), peer="")
        return calibrate(
            trainer, spec.seed, lambda done, total: show(f"calibrating the run: batch {done + 1} of {total}")
        )


def _founders_data(
    spec: RunSpec, config: NodeConfig, home: Home, origins: Origins, scratch: Path
) -> DataLocation:
    """Read shared data from its originals, because the run has no id yet, and so no folder with a copy."""
    if not spec.shared_data:
        return data_location(home, config, spec)
    locations = []
    for (shared, _), own in zip(spec.shared_sources, [config.data_path, *origins], strict=True):
        location = source_location(scratch, spec, shared)
        if not shared.streamed:
            path = HubCopy.of(shared).folder if shared.name else own and local_data(own)
            known = Provenance.of(home.runs_folder, shared)
            if known and not (path and path.exists()):
                path = known.originals.path
            columns = known.originals.columns if known else location.columns or Columns.parse(config.columns)
            location = replace(location, path=path, exclude=home.data_folder, columns=columns)
        locations.append(location)
    return mixed_location(spec, locations)

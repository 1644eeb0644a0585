"""The slow part of a start: pins the base model, and then settles what depends on the id of the run."""

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from gossamer.common.system import files
from gossamer.gossip.blobs.manifests import FOLDER as BLOBS
from gossamer.node.daemon.node_start import NodeStart
from gossamer.node.runs.past_runs import PastRun, copy_base_from_past_runs
from gossamer.node.starting import privacy
from gossamer.node.starting.base_model import base_of, inspecting_trainer, resolve_base_model
from gossamer.node.starting.planner import Planner
from gossamer.node.starting.resolving import StartRequest
from gossamer.node.starting.target import FromSpec, Target, superseded_run
from gossamer.training.spec.run_spec import run_id

if TYPE_CHECKING:
    from gossamer.node.daemon.trainer_process import TrainerProcess


@dataclass(frozen=True, slots=True)
class Prepared:
    """A start that is ready to be served, and what the user should know about it."""

    start: NodeStart
    superseded: PastRun | None
    has_new_key: bool
    trainer: TrainerProcess | None = None
    """A process that has already been started to resolve the spec."""


@contextlib.contextmanager
def prepare_start(
    start: NodeStart, target: Target, request: StartRequest, planner: Planner
) -> Iterator[Prepared]:
    """A trainer that resolves the model lives until the block ends. Raises GossamerError or StoppedEarly."""
    home, config, spec = start.home, start.config, start.spec
    if spec is None:
        yield _settle(start, request)
        return
    if isinstance(target, FromSpec) and target.model is not None:
        config = msgspec.structs.replace(config, base_path=base_of(target.model, spec))
    with inspecting_trainer(spec, home.adapt_commands, planner) as trainer:
        explicit = request.settings.get("base_path") is not None
        pinned = resolve_base_model(spec, config, explicit=explicit, home=home, trainer=trainer)
        prepared = _settle(replace(start, config=config, run=pinned), request)
        if spec.needs_random_weights:
            prepared = replace(
                prepared, start=_with_own_base(prepared.start, home.random_base_folder(run_id(spec)))
            )
        yield replace(prepared, trainer=trainer)


def _with_own_base(start: NodeStart, drawn: Path) -> NodeStart:
    """Move the model in ``drawn`` into the run's folder, so that it is deleted with the run."""
    from gossamer.node.downloads.files import FOLDER

    base = start.home.run_folder(start.run_id) / FOLDER
    with start.home.translate_errors():
        for folder in (base.parent, base):
            folder.mkdir(mode=0o700, exist_ok=True)
        for file in list(drawn.iterdir()):
            files.replace(file, base / file.name)
        drawn.rmdir()
    return replace(start, config=msgspec.structs.replace(start.config, base_path=base))


def _settle(start: NodeStart, request: StartRequest) -> Prepared:
    home, spec = start.home, start.spec
    superseded = None
    if spec is not None and not start.is_rendezvous:
        superseded = superseded_run(home, spec)
        copy_base_from_past_runs(home, spec, home.run_folder(start.run_id) / BLOBS)
    if request.key_file is not None:
        privacy.copy_key(request.key_file, home, start.run_id)
    return Prepared(start, superseded, privacy.settle_access(start, request.private))

"""Carries a member's place in its data, its held-out records and its optimizer state over to a continued run."""

import shutil
from contextlib import suppress
from pathlib import Path

import msgspec
import structlog
from safetensors import SafetensorError, safe_open

from gossamer.common.system.files import replace, unlimited_path
from gossamer.node.home.folder import Home
from gossamer.node.runs.past_runs import continued_run, past_runs
from gossamer.node.state.checkpoints import FOLDER
from gossamer.training.data.held_out_pin import INHERITED, PREFIX
from gossamer.training.data.sharing import ReadingState, SharedReader
from gossamer.training.inner.trainer import CheckpointError, Trainer
from gossamer.training.spec.run_spec import RunSpec, run_id

INHERITED_FILE = "inherited.safetensors"
"""In the folder of a successor, the last checkpoint of its closed run."""

log = structlog.get_logger()


def inherit_optimizer(trainer: Trainer, run_folder: Path) -> None:
    """Give a successor's trainer the optimizer state of the closed run. A checkpoint of its own then replaces it."""
    if not (file := run_folder / INHERITED_FILE).exists():
        return
    try:
        with safe_open(file, "pt") as checkpoint:
            trainer.inherit(checkpoint.metadata() or {}, checkpoint.get_tensor)
    except (OSError, SafetensorError, CheckpointError) as error:
        log.info("the optimizer starts afresh, because the closed run's state does not fit", why=str(error))


def continue_reading(reader: SharedReader, spec: RunSpec, home: Home) -> None:
    """Skip what the runs that ``spec`` continues have read. A newcomer learns that from other members instead."""
    if not spec.train.continues or last_reading(home, run_id(spec)):
        return
    for run in reversed(spec.train.continues):
        if state := last_reading(home, bytes.fromhex(run)):
            reader.take_over(state)
            return


def inherit_data_notes(spec: RunSpec, home: Home) -> None:
    """Copy the notes of the run that ``spec`` continues, so that it holds out and omits the same records."""
    target = home.data_notes_folder(run_id(spec))
    if target.exists() or not (spec.start or spec.train.continues):
        return
    unfinished = target.with_suffix(".unfinished")
    with home.translate_errors():
        continued = (
            home.data_notes_folder(bytes.fromhex(run)) for run in reversed(spec.train.continues or ())
        )
        if source := next(filter(Path.exists, continued), None):
            shutil.copytree(
                source, unfinished, dirs_exist_ok=True, ignore=shutil.ignore_patterns(f"{PREFIX}*")
            )
        elif (source := _earlier_notes(spec, home)) is None:
            return
        (unfinished / INHERITED).mkdir(parents=True, exist_ok=True)
        for pin in source.glob(f"{PREFIX}*"):
            shutil.copy(pin, unfinished / INHERITED)
        replace(unfinished, target)


def _earlier_notes(spec: RunSpec, home: Home) -> Path | None:
    """Only the founder knows which run the weights come from. For the others, it is their latest."""
    if (past := continued_run(home, spec)) and (folder := home.data_notes_folder(past.id)).exists():
        return folder
    folders = filter(Path.exists, (home.data_notes_folder(past.id) for past in past_runs(home)))
    return max(folders, key=lambda each: each.stat().st_mtime_ns, default=None)


def last_reading(home: Home, run: bytes) -> ReadingState | None:
    for file in sorted(unlimited_path(home.run_folder(run) / FOLDER).glob("*.safetensors"), reverse=True):
        with suppress(OSError, SafetensorError, msgspec.DecodeError), safe_open(file, "np") as checkpoint:
            return msgspec.json.decode((checkpoint.metadata() or {}).get("reading", ""), type=ReadingState)
    return None

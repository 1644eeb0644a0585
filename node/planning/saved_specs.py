"""The specs that ``gossamer run --model`` has planned, so that repeating the command resumes the run.

Each is kept in the home as ``specs/NAME.toml``, next to a ``NAME.json`` with the request that it answers.
"""

import contextlib
import itertools
import os
import re
from collections.abc import Iterator
from pathlib import Path

import msgspec
import structlog
from blake3 import blake3

from gossamer.common.errors import GossamerError, UsageError
from gossamer.common.private_file import write_atomically
from gossamer.common.system import shell
from gossamer.node.home.folder import Home
from gossamer.node.planning.founder import as_requested
from gossamer.node.planning.request import RunRequest
from gossamer.node.planning.spec_file import write_run
from gossamer.node.runs.past_runs import PastRun, past_runs
from gossamer.node.runs.run_options import fixed_path
from gossamer.node.runs.spec_files import read_in_home
from gossamer.node.shared_data.origins import remember_origins
from gossamer.training.spec.run_spec import NAME_PATTERN, RunSpec, load_run_spec
from gossamer.training.spec.sizes import size_text

NEVER_IMPLIED = frozenset({"--share-data", "--from-scratch", "--size", "--full", "--one-byte", "--mix"})
"""A command that leaves out one of these asks for another run."""
NAME_CHARS_MAX = 44
"""Leaves room for a number."""

log = structlog.get_logger()


class _Note(msgspec.Struct, frozen=True):
    """The stored form of a request. It is only ever compared."""

    model: str
    data: str
    options: dict[str, str]
    content: str = ""
    """Identifies the data at the last start, wherever it is now."""

    @classmethod
    def of(cls, request: RunRequest) -> _Note:
        assert request.model is not None
        assert request.data is not None
        return cls(request.model, fixed_path(request.data), given_options(request), _content(request.data))

    def has_task_of(self, other: _Note) -> bool:
        has_same_content = bool(self.content) and self.content == other.content
        return self.model == other.model and (self.data == other.data or has_same_content)

    def is_met_by(self, earlier: _Note) -> bool:
        """Return whether this repeats ``earlier``. Most options may be left out."""
        has_same_kind = NEVER_IMPLIED.isdisjoint(earlier.options.keys() - self.options.keys())
        return self.has_task_of(earlier) and has_same_kind and self.options.items() <= earlier.options.items()


def _content(data: Path) -> str:
    from gossamer.training.data.files.fingerprints import content_of
    from gossamer.training.data.files.text_files import find_files
    from gossamer.training.data.read_report import ReadReport

    try:
        return content_of(find_files(data.expanduser(), None, ReadReport())).hex()
    except GossamerError:  # It is on the hub, or the planner will say what is wrong.
        return ""


def _definition(model: Path) -> str:
    """Identify the config and the tokenizer in a folder, which users edit to try another size."""
    try:
        return blake3(
            b"".join((model / name).read_bytes() for name in ("config.json", "tokenizer.json"))
        ).hexdigest()
    except OSError:  # It is on the hub, or the planner will say what is wrong.
        return ""


def given_options(request: RunRequest) -> dict[str, str]:
    """Return the options that shape the spec, by flag, each with a value to compare."""
    length, usage, mix = request.length, request.usage, request.mix
    values = {
        "--name": request.name or None,
        "--share-data": "" if request.share_data else None,
        "--from-scratch": _definition(Path(request.model or "")) if request.from_scratch else None,
        "--size": request.size,
        "--rank": request.rank,
        "--learning-rate": request.learning_rate,
        "--full": "" if request.full else None,
        "--one-byte": "" if request.one_byte else None,
        "--epsilon": request.epsilon,
        "--sized-for": request.sized_for,
        "--mix": [(fixed_path(path), share) for path, share in zip(mix.paths, mix.shares, strict=True)]
        or None,
        "--pairs": request.pairs and (_content(request.pairs) or request.pairs),
        "--pair-columns": request.pair_columns,
        "--question": list(request.questions) or None,
        "--language": request.card.languages or None,
        "--data-source": request.card.data_source or None,
        "--data-license": request.card.data_license or None,
        "--public": "" if request.public else None,
        "--steward": sorted(request.stewards) or None,
        "--traffic": request.traffic,
        "--steps": length.steps,
        "--epochs": length.epochs,
        "--for": length.time_s and f"{length.time_s / 60:.6f}m",
        "--members": length.members if length.members > 1 else None,
        "--patience": length.patience,
        "--slowdown-max": length.slowdown_max,
        "--context": usage.context,
        "--held-out": usage.held_out,
    }
    return {flag: str(value) for flag, value in values.items() if value is not None}


def find_spec_file(home: Home, request: RunRequest) -> Path | None:
    """Return the spec that was written for exactly ``request``, or else the newest that meets it."""
    note, outdated = _Note.of(request), None
    for file, earlier in sorted(
        _written(home), key=lambda each: (each[1].data != note.data, each[1].options != note.options)
    ):
        if not note.is_met_by(earlier):
            continue
        if not (request.share_data and (path := _changed_shared_data(home, file, request))):
            _follow_data(file.with_suffix(".json"), earlier, note)
            return file
        outdated = outdated or (path, file.stem)
    if outdated:
        log.warning(
            "the data differs from what an earlier run shares, so a new run starts at step 0",
            data=str(outdated[0]),
            earlier=outdated[1],
            fix=f"to keep what it has learned, stop and run: gossamer train continue more.toml --run {outdated[1]}"
            f" --data {shell.quote(str(request.data))} --share-data",
        )
    return None


def _changed_shared_data(home: Home, file: Path, request: RunRequest) -> Path | None:
    """Return a source of ``request`` whose records are no longer those that the spec in ``file`` pins."""
    from gossamer.node.shared_data.provenance import changed_originals

    with contextlib.suppress(GossamerError):  # The start says what is wrong with the file.
        sources = zip(load_run_spec(file).shared_sources, [request.data, *request.mix.paths], strict=False)
        for (shared, _), path in sources:
            if changed := changed_originals(home.runs_folder, shared, path):
                return changed
    return None


def _follow_data(path: Path, earlier: _Note, note: _Note) -> None:
    """Store the data's new place or content. The file keeps its time, which orders the specs."""
    updated = msgspec.structs.replace(note, options=earlier.options)
    if note.content and updated != earlier:
        with contextlib.suppress(OSError):
            status = path.stat()
            write_atomically(path, msgspec.json.encode(updated))
            os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))


def similar_run(home: Home, request: RunRequest) -> str | None:
    """Return the name of the newest spec with the model and the data of ``request``, but other options."""
    note = _Note.of(request)
    similar = (
        file for file, earlier in _written(home) if earlier.has_task_of(note) and not note.is_met_by(earlier)
    )
    return next((file.stem for file in similar), None)


def run_without_data(home: Home, request: RunRequest) -> str | None:
    """Return the name of the newest spec with the model of ``request`` whose data is no longer where it was."""
    for file, earlier in _written(home):
        if (
            earlier.model == request.model
            and os.path.isabs(earlier.data)
            and not os.path.exists(earlier.data)
        ):
            return file.stem
    return None


def save_spec(home: Home, request: RunRequest, spec: RunSpec) -> Path:
    """Write the spec that was planned for ``request``. The caller must hold the home's lock."""
    home.specs_folder.mkdir(mode=0o700, exist_ok=True)
    file = home.specs_folder / f"{spec.name}.toml"
    remember_origins(home, spec, request.mix.paths)
    write_run(file, as_requested(home, request, spec))
    file.with_suffix(".json").write_bytes(msgspec.json.encode(_Note.of(request)))
    return file


def spec_files_of(home: Home, run: PastRun) -> list[Path]:
    """Return the saved spec with which ``run`` began and its request, unless the spec was edited since."""
    file = home.specs_folder / f"{run.spec.name}.toml"
    with contextlib.suppress(GossamerError):
        if (begun := read_in_home(home, file).run) and begun.id == run.id:
            return [file, file.with_suffix(".json")]
    return []


def _written(home: Home) -> Iterator[tuple[Path, _Note]]:
    for note in sorted(home.specs_folder.glob("*.json"), key=lambda note: -note.lstat().st_mtime_ns):
        with contextlib.suppress(OSError, ValueError, msgspec.MsgspecError):
            if (file := note.with_suffix(".toml")).is_file():
                yield file, msgspec.json.decode(note.read_bytes(), type=_Note)


def unused_name(home: Home, request: RunRequest) -> str:
    """Return a name for the run that no other run or spec in the home has. Raises GossamerError."""
    taken = {past.spec.name for past in past_runs(home)}
    taken |= {file.stem for file in home.specs_folder.glob("*.toml")}
    if not (name := request.name):
        model = f"model-{size_text(request.size)}" if request.size else Path(request.model or "").name
        stem = re.sub(r"[^a-z0-9._-]+", "-", model.lower())[:NAME_CHARS_MAX].strip("-._") or "model"
        names = itertools.chain([stem], (f"{stem}-{number}" for number in itertools.count(2)))
        return next(each for each in names if each not in taken)
    if not re.fullmatch(NAME_PATTERN, name):
        raise UsageError("a name has up to 48 lowercase letters, digits, dots, dashes and underscores")
    if name in taken:
        raise GossamerError(
            f"this home already has a run or a run spec called {name}",
            why="it was started with another model, other data or other options",
            fix=["choose another --name", f"or resume it: gossamer run --run {name}"],
        )
    return name

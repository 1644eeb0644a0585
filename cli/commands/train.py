"""``gossamer train``: what people do before there is a swarm, which is to decide what it trains.

Owns the file that a new run begins with. Never starts anything, and downloads no weights.
"""

from __future__ import annotations

import contextlib
import re
import shlex
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer
from rich.markup import escape

from gossamer.cli.common import Common, command, named_path
from gossamer.cli.inputs.data_files import Look, data_spec, holds_examples, labelled_run, look_at
from gossamer.cli.inputs.invites import RUN_ID
from gossamer.cli.views.status import parameters_text
from gossamer.common.errors import GossamerError
from gossamer.node.home.folder import AlreadyRunning

if TYPE_CHECKING:
    from gossamer.node.home.folder import Home
    from gossamer.node.model.inspection import ModelLook
    from gossamer.training.data.documents import Document, Encoder
    from gossamer.training.inner.memory_plan import Work
    from gossamer.training.spec.run_spec import RunSpec

app = typer.Typer(help="Decide what a swarm trains.", no_args_is_help=True)

ABOUT = {
    "model": "A byte-level GPT. Every member holds the whole of it.",
    "data": 'The sources of Python\'s standard library; for your own text: source = "text", --data PATH.',
    "optimizer": "What a member does with its own gradients.",
    "train": "Inner steps of each member, and how much text it reads in one.",
    "schedule": 'When all members merge: "every" exchange.every_steps steps, or only at the end: "final-only".',
    "exchange": "every_steps: steps between two merges. More of them send less, and learn a little less.\n"
    '# The other keys apply to exchanges between merges, which the schedule "every" does not make.',
    "merge": "How long a merge waits for members that are behind. A crashed member is dropped after 3 x period_s.",
    "outer": "DiLoCo: what members send is how far they have come, in a codec, and the average has momentum.",
}
"""What is written above each section."""

ABOUT_OWN = {
    "text": "Text that each member names for itself: --data PATH, a file or a folder. It never leaves the machine.",
    "jsonl": "Records that each member names for itself: --data PATH. Of conversations only the answers are learned.",
}
"""The same above ``data``, by its source."""

ABOUT_TUNING = {
    "model": "A Hugging Face model at this commit of its repository. context: tokens it sees at once.",
    "model.lora": "Adapters: only these are trained, merged and sent. Without this section the whole model is.",
    "train": "Inner steps of each member. In one it reads batch rows, each of as many tokens as context says.",
    "outer": "What members send is how far they have come, in a codec; a merge moves all by the average of it.",
}
"""The same for a model that was trained before."""

ABOUT_LABELLED = {
    "model": "A multi-layer perceptron. Every member holds the whole of it.",
    "data": "Labelled examples that each member names for itself: --data FILE.npz. They never leave the machine.",
    "train": "Inner steps of each member, and how many examples it learns from in one.",
    "exchange": "Steps between two exchanges with another member.",
    "outer": "A merge is the plain average of what all members have.",
}
"""The same for examples in place of text."""

ABOUT_DIRECTORY = "A Hugging Face model in a directory, named by whoever starts the run: --base DIRECTORY."

TOKEN_BYTES = 4
"""About as much text is in a token."""
STEPS_MIN = 20
MERGES_MIN = 5
"""So that members learn from each other before the end."""

OPEN_KEYS = ('files = ""', "files_bytes = 0", "parameters = 0")
"""Of a Hugging Face model, what gossamer fills in when the run starts."""


def register(into: typer.Typer) -> None:
    """Add this module's commands to ``into``."""
    into.add_typer(app, name="train", rich_help_panel="Take part")


@command(app, "new")
def new(
    common: Common,
    file: Annotated[Path, typer.Argument(metavar="FILE.toml", help="Where to write it; must not exist yet.")],
    name: Annotated[
        str | None, typer.Option("--name", metavar="NAME", help="Of the run; the file's when not given.")
    ] = None,
    model: Annotated[
        str | None,
        typer.Option(
            "--model",
            metavar="NAME|DIR",
            help="A Hugging Face model to go on from, by its name there or in a directory.",
        ),
    ] = None,
    lora: Annotated[
        bool, typer.Option("--lora", help="Train adapters, and leave the model as it is.")
    ] = False,
    data: Annotated[
        Path | None,
        typer.Option(
            "--data",
            metavar="PATH",
            help="Your own data, to choose what fits it: text, records in .jsonl, .csv, .parquet and so on, or .npz.",
            parser=named_path,
        ),
    ] = None,
    public: Annotated[
        bool,
        typer.Option("--public", help="For a run that strangers may join: their first merges weigh little."),
    ] = False,
) -> None:
    """Write a commented run file to start from."""
    if lora and model is None:
        raise typer.BadParameter("--lora adapts a model that exists: name it by --model")
    check_new(file)
    wanted = name or name_from(file)
    if data is not None and model is None and holds_examples(data):
        _write_labelled(common, file, wanted, data, public=public)
        return
    with common.working("reading the data" if model is None else "looking at the model and the data"):
        result, lines = _write_new(common, file, wanted, model, data, lora=lora, public=public)
    common.print(result, escape(common.place.typed("\n".join(lines))))


def _write_new(
    common: Common, file: Path, wanted: str, model: str | None, data: Path | None, *, lora: bool, public: bool
) -> tuple[dict[str, object], list[str]]:
    """Write the run called ``wanted``; returns what to print about it, for programs and for people."""
    from gossamer.training.inner.memory_plan import work_of

    look = None if data is None else look_at(data)
    found = None if model is None else _look_at(common, model, look)
    if found is not None:
        _warn_of_unused_gpu(common)
    spec = _spec(wanted, found, look, lora=lora)
    write_run(file, for_strangers(spec) if public else spec)
    result: dict[str, object] = {"file": str(file), "name": wanted}
    lines = []
    if found is not None:
        work = work_of(spec, found.pretrained.config)
        assert work is not None
        result |= {"model": found.name, "revision": found.revision}
        parameters = work.parameters + (work.trained if work.frozen else 0)
        result |= {"parameters": parameters, "parameters_trained": work.trained}
        lines += [f"model    {model}: {parameters_text(parameters, work.trained)}", _memory_line(work)]
    if look is not None:
        result["source"] = look.source
        lines.append(f'data     {look.said}: source = "{look.source}"')
    flags = [] if found is None or found.name is not None else ["--base", str(model)]
    if found is not None or look is not None:
        flags += ["--data", "PATH" if data is None else str(data)]
    lines += next_lines(file, flags, alone=found is not None)
    return result, lines


def for_strangers(spec: RunSpec) -> RunSpec:
    """``spec`` as a run has it that anybody may join."""
    return msgspec.structs.replace(spec, merge=msgspec.structs.replace(spec.merge, newcomers="light"))


def _write_labelled(common: Common, file: Path, name: str, data: Path, *, public: bool) -> None:
    from gossamer.training.spec.models import MlpSpec

    spec = labelled_run(name, data)
    assert isinstance(spec.model, MlpSpec)
    write_run(file, for_strangers(spec) if public else spec)
    said = f"examples with {spec.model.inputs:,} features, of {spec.model.classes:,} classes"
    lines = [f'data     {said}: source = "npz"', *next_lines(file, ["--data", str(data)], alone=False)]
    result = {"file": str(file), "name": name, "source": "npz"}
    common.print(result, escape(common.place.typed("\n".join(lines))))


@command(app, "continue")
def continue_last(
    common: Common,
    file: Annotated[Path, typer.Argument(metavar="FILE.toml", help="Where to write it; must not exist yet.")],
    steps: Annotated[
        int | None, typer.Option("--steps", min=1, help="More steps; as many as before when not given.")
    ] = None,
    learning_rate: Annotated[
        float | None, typer.Option("--learning-rate", help="Its peak; as before when not given.")
    ] = None,
    run: Annotated[
        str | None,
        typer.Option("--run", metavar="RUN_ID", help="Which run to go on from; the last one when not given."),
    ] = None,
) -> None:
    """Write a run that goes on from what the last run in this home has learned."""
    import trio

    from gossamer.node.model.continuation import continue_run
    from gossamer.node.model.past_runs import past_run
    from gossamer.training.spec.sections import StdlibDataSpec

    check_new(file)
    home = common.home
    past = past_run(home, home.last_run() if run is None else _run_id(run))
    if past is None or not past.step:
        raise GossamerError(
            "there is nothing to go on from",
            why=f"{'the last run' if run is None else f'the run {run[:16]}'} in this home has no checkpoint",
            fix="train first: gossamer run    or name the home of a node that has trained: --home PATH",
        )
    _check_stopped(home)
    with home.lock(), home.explaining():
        spec = trio.run(partial(continue_run, home, past, steps=steps, learning_rate=learning_rate))
    write_run(file, spec)
    taken = min(past.step, past.spec.train.steps)
    before = f"{past.spec.name} ({past.id.hex()[:16]}), {taken:,} of {past.spec.train.steps:,} steps"
    data = [] if isinstance(spec.data, StdlibDataSpec) else ["--data", "PATH"]
    result = {"file": str(file), "name": spec.name, "start": spec.start, "continues": past.id.hex()}
    lines = [
        f"from     {before}",
        f"written  {file}: {spec.train.steps:,} more steps",
        f"next     {shlex.join(['gossamer', 'run', '--run', str(file), *data])}",
        "others   it is a new run: once it trains, invite them anew: gossamer invite",
    ]
    common.print(result, escape(common.place.typed("\n".join(lines))))


def _run_id(text: str) -> bytes:
    if not re.fullmatch(RUN_ID, text):
        raise typer.BadParameter(f"{text!r} is no run's id, which has 64 hexadecimal digits")
    return bytes.fromhex(text)


def _check_stopped(home: Home) -> None:
    if home.holder() is not None:
        raise AlreadyRunning(
            "the node in this home is running",
            why="what it goes on from is read from its last checkpoint, and only one run is trained at a time",
            fix="stop it: gossamer stop",
        )


def check_new(file: Path) -> None:
    """Raise GossamerError if ``file`` exists: before anything is looked at that takes long."""
    if file.exists():
        raise GossamerError(
            f"cannot write {file}: it exists",
            why="what is there is left alone",
            fix="name another file",
        )


def name_from(file: Path) -> str:
    """A run's name, from that of its file."""
    return re.sub(r"[^a-z0-9._-]+", "-", file.stem.lower()).strip("-._")


def write_run(file: Path, spec: RunSpec) -> None:
    """Write ``spec`` with comments. Raises GossamerError for one that could not be read back, and writes nothing."""
    from gossamer.training.spec.run_spec import parse_run_spec, spec_as_toml

    text = commented(spec_as_toml(spec), about_of(spec))
    parse_run_spec(text, origin=f"called {spec.name}")
    try:
        with file.open("x", encoding="utf-8") as out:
            out.write(text)
    except OSError as error:
        raise GossamerError(
            f"cannot write {file}: {error.strerror}",
            why="a run is one file, and what is there is left alone",
            fix="name a new file, in a folder that is there and yours",
        ) from error


def next_lines(file: Path, flags: Sequence[str], *, alone: bool) -> list[str]:
    """What to type next with a run's file that has just been written."""
    run = ["--run", str(file), *flags]
    compared = ["--alone", "1"] if alone else []
    return [
        f"written  {file}",
        f"try it   {shlex.join(['gossamer', 'testnet', 'up', *run, *compared])}",
        f"for real {shlex.join(['gossamer', 'run', *run])}",
    ]


def about_of(spec: RunSpec) -> dict[str, str]:
    """What to write above the sections of ``spec``."""
    from gossamer.training.spec.models import HuggingFaceSpec, MlpSpec

    about = dict(ABOUT)
    source = str(spec.data.__struct_config__.tag)
    if source in ABOUT_OWN:
        about["data"] = ABOUT_OWN[source]
    if isinstance(spec.model, MlpSpec):
        about |= ABOUT_LABELLED
    if isinstance(spec.model, HuggingFaceSpec):
        about |= ABOUT_TUNING
        if not spec.model.name:
            about["model"] = ABOUT_DIRECTORY
    return about


def commented(toml: str, about: dict[str, str]) -> str:
    """``toml`` with a line above each section that says what it decides."""
    lines = [
        "# A run: whoever has the same file is in the same swarm. Change what you like before it starts."
    ]
    for line in toml.splitlines():
        if (section := line.strip("[]")) in about and line.startswith("["):
            lines.append(f"# {about[section]}")
        if line not in OPEN_KEYS:
            lines.append(line)
    return "\n".join(lines) + "\n"


def _look_at(common: Common, model: str, look: Look | None) -> ModelLook:
    """What is known of ``model``, which must be able to read the data that were looked at."""
    import trio

    from gossamer.node.model.inspection import look_at_model
    from gossamer.training.tokens.tokenization import ModelEncoder

    directory = Path(model).expanduser()
    is_path = directory.is_dir() or directory.is_absolute() or model.startswith(".")
    common.show_log()
    try:
        found = trio.run(look_at_model, directory if is_path else model)
    except GossamerError as error:
        error.fix = error.fix.replace("--base DIRECTORY", "--model DIRECTORY")  # as it is called here
        raise
    if look is not None:
        with contextlib.closing(ModelEncoder(found.pretrained)) as encoder:
            _check_readable(look.some, encoder)
    return found


def _check_readable(documents: Sequence[Document], encoder: Encoder) -> None:
    """Raise RefusedDocument if a model's chat template refuses all of ``documents``: a few are left out later."""
    from gossamer.training.data.documents import RefusedDocument

    for number, document in enumerate(documents, start=1):
        try:
            encoder.encode([document])
            return
        except RefusedDocument:
            if number == len(documents):
                raise


def _spec(name: str, found: ModelLook | None, look: Look | None, *, lora: bool) -> RunSpec:
    from msgspec import UNSET

    from gossamer.training.inner.trainer import resolve_device
    from gossamer.training.spec import defaults
    from gossamer.training.spec.models import HuggingFaceSpec, LoraSpec

    if found is None:
        spec = defaults.default_run(name)
        return spec if look is None else msgspec.structs.replace(spec, data=data_spec(look))
    accelerated = resolve_device("auto").type != "cpu"
    model = HuggingFaceSpec(
        name=found.name or UNSET,
        revision=found.revision or UNSET,
        lora=LoraSpec() if lora else UNSET,
        context=defaults.tuning_context(found.sketch.positions, accelerated=accelerated),
    )
    spec = defaults.fine_tuning_run(
        name,
        model=model,
        source="text" if look is None else look.source,
        parameters=found.sketch.parameters,
        accelerated=accelerated,
    )
    return spec if look is None else _once_through(spec, look)


def _once_through(spec: RunSpec, look: Look) -> RunSpec:
    """``spec`` with no more steps than take a member once through the data, unless they are few, and as many merges."""
    from gossamer.training.spec.models import HuggingFaceSpec

    assert isinstance(spec.model, HuggingFaceSpec)
    step_bytes = TOKEN_BYTES * spec.model.context * spec.train.batch
    steps = min(spec.train.steps, max(STEPS_MIN, look.bytes // step_bytes))
    every = min(spec.exchange.every_steps, max(1, steps // MERGES_MIN))
    return msgspec.structs.replace(
        spec,
        train=msgspec.structs.replace(spec.train, steps=steps),
        exchange=msgspec.structs.replace(spec.exchange, every_steps=every),
    )


def _warn_of_unused_gpu(common: Common) -> None:
    """The run's size is chosen for the device, so this matters before the run starts."""
    from gossamer.training.inner.trainer import unused_gpu

    if (unused := unused_gpu("auto")) and unused.fix:
        common.hint(f"warning  this run is sized for the CPU: {unused.what}\nfix      {unused.fix}")


def _memory_line(work: Work) -> str:
    """Whether that could be trained here. The file may be for other machines, so nothing is refused."""
    from gossamer.training.devices.capabilities import look_at_machine
    from gossamer.training.inner.memory_plan import FitError, fit_to
    from gossamer.training.inner.trainer import resolve_device

    try:
        return f"memory   {fit_to(look_at_machine(resolve_device('auto')), work).summary}"
    except FitError as error:
        return f"memory   {error.what}, {error.why}; {error.fix}"

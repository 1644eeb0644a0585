"""``gossamer export``, which writes the model of a running or a stopped node."""

import contextlib
import os
import re
import threading
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import msgspec
import typer
from rich.markup import escape

from gossamer.cli.common import CommandContext, path_option
from gossamer.cli.custom_runs import custom_spec
from gossamer.cli.inputs.run_ids import StoredRun, find_run, is_last
from gossamer.cli.inputs.settings import data_settings
from gossamer.cli.inputs.weights import DEFAULT_HELP, WEIGHTS_HELP, WeightsChoice, weights_kind
from gossamer.cli.views.advice import display_path
from gossamer.common.coverage import apart_text, coverage_text
from gossamer.common.errors import GossamerError
from gossamer.common.formatting import format_bytes
from gossamer.common.system import shell
from gossamer.common.system.files import allocated_bytes
from gossamer.node.description.texts import better_merge_text, unmerged_text
from gossamer.node.rules.plans import rank_of
from gossamer.node.status import CurvePoint

if TYPE_CHECKING:
    from torch import Tensor

    from gossamer.node.model.export_request import Export
    from gossamer.node.runs.past_runs import PastRun
    from gossamer.training.inner.document_losses import BaseLosses
    from gossamer.training.models.formats.table import BaseDtype
    from gossamer.training.spec.run_spec import RunSpec

EXPORT_TIMEOUT_S = 3600.0
"""Enough to write tens of gigabytes to a slow disk."""
PROGRESS_EVERY_S = 0.5
WRITING = "writing the model"

OTHER_FORMATS = frozenset(
    {".bin", ".pt", ".pth", ".ckpt", ".pkl", ".npz", ".h5", ".keras", ".onnx", ".tflite", ".mlmodel", ".ggml"}
    | {".safetensor", ".llamafile", ".zip", ".tar", ".gz", ".tgz", ".zst", ".7z"}
)
"""Suffixes that suggest a format which exports do not have."""


def export(
    common: CommandContext,
    out: Annotated[
        Path,
        path_option(
            "--out",
            "PATH",
            help="Output path: a folder for a Hugging Face model, NAME.gguf for llama.cpp and Ollama, or"
            " NAME.safetensors for the weights alone.",
        ),
    ],
    dtype: Annotated[
        Literal["fp32", "bf16"] | None,
        typer.Option(
            "--dtype",
            help="Precision of the weights. Defaults to fp32 for a safetensors file, and otherwise to the model's own.",
        ),
    ] = None,
    which: Annotated[
        WeightsChoice | None,
        typer.Option("--which", help=f"{WEIGHTS_HELP} {DEFAULT_HELP}"),
    ] = None,
    merged: Annotated[
        bool,
        typer.Option(
            "--merged",
            help="For LoRA runs, fold the adapters into the base model and export the full model. A GGUF file"
            " always holds the full model.",
        ),
    ] = False,
    quantize: Annotated[
        Literal["q8_0", "q4_k_m"] | None,
        typer.Option(
            "--quantize",
            case_sensitive=False,
            help="Quantize a GGUF file to 8 bits, about half its 16-bit size, or to 4 bits, about a third. q4_k_m needs"
            " llama.cpp's llama-quantize.",
        ),
    ] = None,
    run: StoredRun = None,
    branch: Annotated[
        int | None,
        typer.Option(
            "--branch",
            metavar="NUMBER",
            min=1,
            help="Export a branch that this node trained apart. `gossamer status` lists those it keeps.",
        ),
    ] = None,
) -> None:
    """Export the model as a Hugging Face folder, a GGUF file or a safetensors file.

    If the node is stopped, exports from its last checkpoint. A run of `gossamer.Swarm` is exported as a state dict, in
    a safetensors file. It replaces only the unchanged files of an export of the same run.
    """
    from gossamer.node.model.export_request import Export
    from gossamer.node.runs.dependent_runs import detach_bases

    kind = None if which is None else weights_kind(which)
    if branch is not None and kind not in (None, "anchor"):
        raise typer.BadParameter(
            "a branch has only its last merge, so leave out --which", param_hint="--branch"
        )
    out = out.resolve()
    try:
        request = Export(
            path=str(out),
            dtype=dtype,
            which=kind,
            merged=merged,
            quantize=quantize,
            branch=branch,
        )
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint="--out") from error
    chosen = None if run is None else find_run(common.home, run)
    if (spec := custom_spec(common.home, chosen.id if chosen else None)) is not None:
        _check_state_dict(request, spec)
    before = _modified_ns(out)
    format_flags = ["--merged"] if merged else []
    format_flags += ["--dtype", dtype] if dtype else []
    format_flags += ["--quantize", quantize] if quantize else []
    format_flags += ["--run", chosen.id.hex()[:16]] if chosen else []
    format_flags += ["--branch", str(branch)] if branch else []
    common.show_log()
    dependent = detach_bases(common.home, out, chosen.id if chosen else common.home.remembered_run())
    with common.activity(WRITING), _showing_progress(out):
        answer, is_running = _write(common, request, chosen)
    if _modified_ns(out) == before:
        visible_path = common.home.data_folder / (out.name or "model")
        raise GossamerError(
            f"the node wrote {out}, but it is not visible from here",
            why="a system service has a private /tmp, which is deleted when it stops",
            fix=_export_command(which, format_flags, visible_path),
        )
    common.print(answer, escape("\n".join(_summary(answer, request))))
    for note in (*answer.get("notes", ()), *_format_notes(Path(answer["path"]))):
        common.warn(f"warning  {note}")
    for name in dependent:
        common.warn(f"warning  this replaced the base model of the run {name}, which keeps its own copy")
    _warn_of_other_weights(common, answer, format_flags, out, is_running=is_running)


def _check_state_dict(request: Export, spec: RunSpec) -> None:
    """Raise SpecError if ``request`` needs more than the weights of a user's model."""
    from gossamer.training.spec.run_spec import needs_program

    if request.is_gguf:
        raise needs_program(spec, "cannot be exported as GGUF")
    if request.merged:
        raise needs_program(spec, "cannot be exported with --merged")
    if request.which == "best":
        raise needs_program(spec, "has no best merge, because the node has no held-out data")


def _summary(answer: dict[str, Any], request: Export) -> Iterator[str]:
    yield f"wrote    {answer['path']}  ({format_bytes(answer['bytes'])})"
    yield f"weights  {answer['weights_hash']}"
    if answer.get("has_rows"):
        yield "note     SGLang, vLLM and llama.cpp refuse adapters with trained embeddings; for them, add --merged"
    if base := answer.get("base"):
        yield f"base     {base}"
    if request.which == "best":
        yield f"merge    {answer['merge']}, which has the lowest held-out loss that this node measured"
    elif choice := answer.get("choice"):
        yield f"merge    {choice}"
    elif epochs := answer.get("epochs_read"):
        yield f"read     {coverage_text(epochs.items())}"
    if answer.get("kind") == "state_dict":
        strict = ", strict=False" if answer["lacks_frozen"] else ""
        file = display_path(Path(answer["path"]))
        yield f"load it  model.load_state_dict(safetensors.torch.load_file({file!r}){strict})"
        if strict:
            yield "         load the frozen parameters first: the file has only the trained ones"
    if answer.get("kind") != "gguf":
        return
    if card := answer.get("card"):
        yield f"card     {display_path(Path(card))}; on the Hub, name it README.md"
    model = Path(answer["path"])
    program = (
        ["llama-cli"] if answer["chats"] else ["llama-completion", "-p", "Once upon a time", "-n", "100"]
    )
    yield f"run it   with llama.cpp: {shell.join([*program, '-m', display_path(model)])}"
    if answer["modelfile"] is not None:
        name = re.sub(r"[^a-z0-9_.-]+", "-", model.stem.lower()).strip(".-")[:80] or "model"
        modelfile = shell.quote(display_path(Path(answer["modelfile"])))
        yield "         with Ollama:    " + shell.in_order(
            f"ollama create {name} -f {modelfile}", f"ollama run {name}"
        )


def _format_notes(path: Path) -> Iterator[str]:
    if path.suffix.lower() in OTHER_FORMATS:
        written = "a folder in the Hugging Face format" if path.is_dir() else "a safetensors file"
        yield (
            f"{path.name} is {written}, despite its name: {path.suffix} is not an export format\n"
            "formats  a folder, NAME.gguf or NAME.safetensors"
        )


def _warn_of_other_weights(
    common: CommandContext, answer: dict[str, Any], flags: Sequence[str], out: Path, *, is_running: bool
) -> None:
    if missing := answer.get("finished_without"):
        common.warn(f"warning  this node {apart_text(missing)}")
    if better := answer.get("better"):
        points = (msgspec.convert(better[each], CurvePoint) for each in ("best", "latest"))
        common.warn(
            f"warning  {better_merge_text(*points)}\n"
            f"best     export that merge instead: {_export_command('best', flags, out)}"
        )
    if behind := answer.get("behind"):
        merge = "gossamer merge now" if is_running else "gossamer run    then: gossamer merge now"
        if answer.get("kind") == "state_dict" and not is_running:
            merge = "run your program to its end"
        common.warn(
            f"warning  {unmerged_text(behind)}\n"
            f"newer    this node's own weights: {_export_command('live', flags, out)}\n"
            f"         or merge first, and export again: {merge}"
        )


def _export_command(which: str | None, flags: Sequence[str], out: Path) -> str:
    return shell.join(
        ["gossamer", "export", *(["--which", which] if which else []), *flags, "--out", str(out)]
    )


@contextlib.contextmanager
def _showing_progress(out: Path) -> Iterator[None]:
    """Keep the activity up to date with how much of ``out`` is written, by this process or by the node."""
    from gossamer.node.daemon.monitoring.activity import ACTIVITY

    done = threading.Event()

    def watch() -> None:
        while not done.wait(PROGRESS_EVERY_S):
            if progress := written_so_far(out):
                ACTIVITY.set(WRITING, f"{WRITING}: {progress}")

    thread = threading.Thread(target=watch, name="export progress", daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def written_so_far(out: Path) -> str:
    """Describe the unfinished export to ``out``, or return "" if there is none."""
    from gossamer.training.publish.unfinished import STAGING, partial_path

    with contextlib.suppress(OSError):
        if out.is_dir():
            return format_bytes(sum(file.stat().st_size for file in (out / STAGING).iterdir()))
        status = partial_path(out).stat()
        written, size = allocated_bytes(status), format_bytes(status.st_size)
        return size if written is None else f"{format_bytes(written)} of {size}"
    return ""


def _write(common: CommandContext, request: Export, chosen: PastRun | None) -> tuple[dict[str, Any], bool]:
    """Export the ``chosen`` run, by default the last. Return the summary, and whether a running node wrote it."""
    from gossamer.node.daemon.control.socket import NoDaemon
    from gossamer.node.runs.past_runs import has_merges, last_stored_run, past_run, trained_plan

    home = common.home
    if chosen is None and (last := past_run(home, home.remembered_run())):
        chosen = trained_plan(home, last)
    if chosen is not None and chosen.id != home.remembered_run():
        # A running node touches only its own run's folder.
        with home.lock() if home.lock_holder() is None else contextlib.nullcontext():
            reason = (
                "the new plan has no model here yet" if is_last(home, chosen) else "this is an earlier run"
            )
            return _export_stored(common, request, chosen, reason), False
    try:
        return common.request("export", request, timeout_s=EXPORT_TIMEOUT_S), True
    except NoDaemon:
        run = None if home.lock_holder() is not None else last_stored_run(home)
        if run is None or run.spec.probes_weights:
            raise
        if not (run.own_step or run.spec.is_custom or has_merges(home, run)):
            raise
    with home.lock():
        return _export_stored(common, request, run, "no node is running in this home"), False


def _export_stored(common: CommandContext, request: Export, run: PastRun, reason: str) -> dict[str, Any]:
    import trio

    from gossamer.node.model.last_result import export_last

    async def compare_bases(dtype: BaseDtype, weights: Mapping[str, Tensor]) -> BaseLosses:
        from gossamer.node.runs.run_options import load_run_config
        from gossamer.node.trainer.stored_evaluation import compare_stored_bases

        config = load_run_config(home, run.id, os.environ, {}).config
        return await compare_stored_bases(home, run, config, dtype, weights)

    home, total = common.home, run.spec.train.steps
    text = f"{reason}: exporting {run.spec.name} from disk"
    if run.own_step and not run.spec.is_custom:
        text += f", where this node reached step {min(run.own_step, total):,} of {total:,}"
        text += " since the last change of plan" * bool(rank_of(run.spec))
    common.err().print(text, soft_wrap=True)
    with home.translate_errors():
        plain_completions = data_settings(home.config_file).plain_completions
        return trio.run(export_last, home, run, request, plain_completions, compare_bases)


def _modified_ns(out: Path) -> int | None:
    """Return the modification time of ``out`` (for a folder, of its newest entry), or None if it is unreadable."""
    try:
        within = out.iterdir() if out.is_dir() else ()
        return max((path.lstat().st_mtime_ns for path in within), default=out.stat().st_mtime_ns)
    except OSError:
        return None

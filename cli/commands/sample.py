"""``gossamer sample``: generate text with the model of a running node, a stopped home, an export or the hub."""

from __future__ import annotations

from typing import Annotated, Any

import typer
from rich.markup import escape

from gossamer.cli.commands.log import WORK_TIMEOUT_S
from gossamer.cli.common import CommandContext
from gossamer.cli.custom_runs import refuse_custom_run
from gossamer.cli.inputs.model_source import ModelOptions, reading_stored
from gossamer.cli.inputs.run_ids import find_run
from gossamer.cli.inputs.weights import model_kind
from gossamer.cli.views.model_text import model_text
from gossamer.common.errors import GossamerError
from gossamer.node.model.chat_request import Sample


def sample(
    common: CommandContext,
    prompt: Annotated[
        str, typer.Argument(metavar="PROMPT", help="Text for the model to continue, or a question to answer.")
    ] = "",
    count: Annotated[
        int, typer.Option("--count", min=1, max=65536, help="Maximum number of bytes to generate.")
    ] = 400,
    temperature: Annotated[
        float,
        typer.Option(
            "--temperature", min=0, max=10, help="Sampling temperature. Higher values give more varied text."
        ),
    ] = 0.8,
    raw: Annotated[
        bool,
        typer.Option("--raw", help="Continue PROMPT as it is, without the chat template or stop tokens."),
    ] = False,
    *,
    source: ModelOptions,
) -> None:
    """Generate text with the model.

    Uses this home's node, or its weights on disk if the node is stopped. In a run on conversations, or with a chat
    model as --model, the model answers PROMPT and stops at the end of its turn. Otherwise it continues PROMPT.
    """
    source.check(prompt)
    which = model_kind(source.which or "live")
    answer = _generate(
        common, source, Sample(prompt=prompt, count=count, temperature=temperature, which=which, raw=raw)
    )
    if answer.get("question") and not prompt:
        common.hint(f"> {answer['question']}")
    common.print(answer, escape(model_text(answer["text"])))


def _generate(common: CommandContext, source: ModelOptions, request: Sample) -> dict[str, Any]:
    from gossamer.node.daemon.control.socket import NoDaemon

    home = common.home
    if source.model is not None:
        common.show_log()
        with common.activity("generating text"):
            from gossamer.node.model.samples import sample_named

            return sample_named(source.model, source.base, source.settings(home), request)
    if source.run is not None and (earlier := find_run(home, source.run)).id != home.remembered_run():
        return _from_disk(common, source, request, earlier.id, None)
    refuse_custom_run(home, "has a model that the node cannot run")
    try:
        with common.activity("generating text"):
            answer: dict[str, Any] = common.request("sample", request, timeout_s=WORK_TIMEOUT_S)
    except NoDaemon as error:
        if home.lock_holder() is not None:
            raise
        return _from_disk(common, source, request, home.remembered_run(), error)
    return answer


def _from_disk(
    common: CommandContext,
    source: ModelOptions,
    request: Sample,
    run_id: bytes | None,
    missing: GossamerError | None,
) -> dict[str, Any]:
    import trio

    with reading_stored(common.home, run_id, missing, "sample") as run, common.activity("generating text"):
        from gossamer.node.model.samples import sample_stored

        return trio.run(sample_stored, common.home, run, source.settings(common.home), request)

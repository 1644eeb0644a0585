"""``gossamer pause`` and ``gossamer resume``. Each asks the node, and then follows its status."""

import threading
from typing import Annotated

import typer

from gossamer.cli.common import CommandContext
from gossamer.cli.inputs.durations import parse_duration_s
from gossamer.common.errors import GossamerError
from gossamer.common.formatting import duration
from gossamer.node.status import NodeStatus, PauseStage, pause_text, steps_text

POLL_S = 0.25
WAIT_S_MAX = 1800.0
"""Enough to write the checkpoint of a large model, or to load that model, on a slow disk."""


def pause(
    common: CommandContext,
    for_s: Annotated[
        int | None,
        typer.Option(
            "--for",
            metavar="TIME",
            parser=parse_duration_s,
            help="Resume automatically after this time, such as 30m or 2h.",
        ),
    ] = None,
) -> None:
    """Stop training and free the GPU's memory, while the other members continue.

    The node stays online and follows the merges, and a restart does not end the pause. Returns once the memory
    is free.
    """
    from gossamer.node.daemon.control.socket import PAUSE_S_MAX, Pause

    if for_s is not None and for_s > PAUSE_S_MAX:
        raise typer.BadParameter("the limit is a year; omit it to pause until you resume", param_hint="--for")
    common.request("pause", Pause(for_s=for_s))
    status = _wait_while(common, "pausing", "finishing the step and writing a checkpoint")
    text = "the pause has already ended"
    if status.pause is not None and status.pause.stage == "paused":
        text = (
            f"paused   at {steps_text(status.progress, status.steps_total)}; {pause_text(status.pause)}\n"
            + common.target.adapt("next     continue: gossamer resume")
        )
    common.print({"step": status.step, "pause": status.pause}, text)


def resume(common: CommandContext) -> None:
    """Continue training after a pause, or while a volunteer waits for other members.

    Outside its --hours, the node then trains until they next end. It also overrides a pause on battery or for
    another program, for as long as that cause lasts.
    Returns once the model is loaded again. To continue a run whose node is stopped, use `gossamer run`.
    """
    from gossamer.node.daemon.control.socket import Resume

    was_paused: bool = common.request("resume", Resume())["was_paused"]
    status = _wait_while(common, "resuming", "loading the model")
    if status.pause is not None:
        raise GossamerError(
            "the node is still paused",
            why=status.pause.failure or "it was paused again in the meantime",
            fix=["try again when the device is free: gossamer resume", "or test the device: gossamer doctor"],
        )
    text = f"resumed  at {steps_text(status.progress, status.steps_total)}"
    if status.phase == "finished":
        text = "resumed  the model is loaded, and the run is finished"
    common.print(
        {"step": status.step, "was_paused": was_paused}, text if was_paused else "this node is not paused"
    )


def _wait_while(common: CommandContext, stage: PauseStage, activity: str) -> NodeStatus:
    """Return the node's status once its pause has left ``stage``."""
    with common.activity(activity):
        for _ in range(round(WAIT_S_MAX / POLL_S)):
            status = common.request("status", result_type=NodeStatus)
            if status.pause is None or status.pause.stage != stage:
                return status
            threading.Event().wait(POLL_S)
    raise GossamerError(
        f"the node is still {stage} after {duration(WAIT_S_MAX)}",
        why="its device or its disk may be stuck",
        fix=["see what it is doing: gossamer status", "or end it: gossamer stop --now"],
    )

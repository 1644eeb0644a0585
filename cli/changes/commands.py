"""``gossamer train change`` and ``gossamer notice``."""

from pathlib import Path
from typing import Annotated, Any

import typer
from rich.text import Text

from gossamer.cli.common import CommandContext, path_option
from gossamer.cli.inputs.confirmation import agrees
from gossamer.cli.inputs.data_options import ColumnsOption, PairColumnsOption, parse_weights, single_data
from gossamer.cli.inputs.durations import parse_time_s
from gossamer.cli.inputs.length_options import EpochsOption
from gossamer.cli.inputs.new_run_options import (
    DataLicenseOption,
    DataSourceOption,
    PairsOption,
    QuestionOption,
    card_of,
    checked_learning_rate,
)
from gossamer.cli.inputs.settings import PlanningFlags
from gossamer.common.errors import GossamerError, UsageError
from gossamer.common.visible_text import visible
from gossamer.node.planning.request import LengthRequest
from gossamer.node.status import NodeStatus
from gossamer.training.spec.run_spec import canonical_bytes

CHANGE_TIMEOUT_S = 3600.0


def change(
    common: CommandContext,
    *,
    paths: Annotated[
        list[Path] | None,
        path_option(
            "--data",
            "PATH",
            help="Data to add to a run that shares its data. What it has already is left out.",
        ),
    ] = None,
    columns: ColumnsOption = None,
    remove: Annotated[
        list[str] | None,
        typer.Option(
            "--remove",
            metavar="SOURCE|PATH",
            help="Withdraw a source by its label, or the text of these files. Members delete their copies.",
        ),
    ] = None,
    readmit: Annotated[
        bool,
        typer.Option("--readmit", help="Add the withdrawn text in --data too. By default, it is left out."),
    ] = False,
    mix: Annotated[
        str | None,
        typer.Option(
            "--mix", metavar="WEIGHTS", help="A weight for each source after the change, such as 60,30,10."
        ),
    ] = None,
    learning_rate: Annotated[
        float | None,
        typer.Option(
            "--learning-rate", help="The rate from now on.", metavar="RATE", parser=checked_learning_rate
        ),
    ] = None,
    steps: Annotated[int | None, typer.Option("--steps", min=1, help="The steps from now on.")] = None,
    epochs: EpochsOption = None,
    time_s: Annotated[
        float | None,
        typer.Option(
            "--for",
            metavar="TIME",
            parser=parse_time_s,
            help="Go on for this long at the swarm's speed, such as 3d.",
        ),
    ] = None,
    pairs: PairsOption = None,
    pair_columns: PairColumnsOption = None,
    question: QuestionOption = None,
    data_source: DataSourceOption = None,
    data_license: DataLicenseOption = None,
    undo: Annotated[
        bool, typer.Option("--undo", help="Return to the weights and the plan from before the last change.")
    ] = False,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask.")] = False,
) -> None:
    """Change the plan of the running node's run. All members follow by themselves.

    The run keeps its weights, its history and its invites. A length counts from now. Only a steward,
    or the founder of a private run, can do this.
    """
    from gossamer.node.daemon.control.socket import Change, GetStatus

    if sum(each is not None for each in (steps, epochs, time_s)) > 1:
        raise typer.BadParameter("--steps, --epochs and --for each set the length; give only one")
    status, home = common.request("status", GetStatus(), result_type=NodeStatus), common.home
    from gossamer.node.changes.permission import changeable_run

    changeable_run(home, status)
    from gossamer.cli.changes.view import plan_rows, rows_text
    from gossamer.node.changes.planning import ChangeRequest, plan_change, plan_undo
    from gossamer.node.daemon.context import wall_time_s
    from gossamer.node.daemon.own_data import OwnData
    from gossamer.node.shared_data.records import discarded_on_error
    from gossamer.node.starting.gated import check_change

    request = ChangeRequest(
        data=single_data(paths),
        removed=tuple(remove or ()),
        readmits=readmit,
        weights=parse_weights(mix) if mix else (),
        length=LengthRequest(steps=steps, epochs=epochs, time_s=time_s),
        learning_rate=learning_rate,
        pairs=pairs,
        pair_columns=pair_columns,
        questions=tuple(question or ()),
        card=card_of(None, data_source, data_license),
    )
    if undo and request != ChangeRequest():
        raise typer.BadParameter("--undo takes no other option: undo first, and then make the next change")
    common.show_log(brief=True)
    config = PlanningFlags(columns=columns).load(common)
    run, now_s = bytes.fromhex(status.run_id), wall_time_s()
    with home.translate_errors(), discarded_on_error(home.runs_folder):
        with common.activity("planning the change"):
            plan = (
                plan_undo(home, status, now_s) if undo else plan_change(home, status, request, config, now_s)
            )
            if plan.added:
                OwnData(home, config, plan.after).refuse_protected_records()
        if not (rows := plan_rows(plan)):
            raise UsageError(
                "nothing would change: name what should, such as --data PATH or --learning-rate RATE"
            )
        common.hint(rows_text(rows))
        check_change(home, run, config, plan.before, plan.after, agrees)
        if not yes and not agrees(
            f"Change the plan for all members{', despite the warning' * bool(plan.warnings)}?"
        ):
            raise GossamerError("the plan was not changed", fix="to change it without a question, add --yes")
    decided = Change(
        run=run,
        plan=plan.changes,
        rate=learning_rate,
        spec=canonical_bytes(plan.after),
        done=plan.done,
        undo=undo,
    )
    with common.activity("following the new plan"):
        result = common.request("change", decided, result_type=dict[str, Any], timeout_s=CHANGE_TIMEOUT_S)
    rows = [
        (
            "changed",
            f"{result['steps']:,} steps remain"
            + "; to return: gossamer train change --undo" * (not (undo or remove)),
        ),
        (
            "next",
            "leave this node on until the members are back, because they fetch what is new: gossamer peers",
        ),
    ]
    common.print(result, Text(rows_text(rows)))


def notice(
    common: CommandContext,
    text: Annotated[str, typer.Argument(help='One short line. "" withdraws the last notice.')],
) -> None:
    """Show a line on every member's terminal, status and dashboard, until the next one replaces it.

    Only a steward, or the founder of a private run, can do this.
    """
    from gossamer.gossip.stewards.messages import NOTICE_CHARS_MAX
    from gossamer.node.daemon.control.socket import PostNotice

    text = " ".join(text.split())
    if len(text) > NOTICE_CHARS_MAX or visible(text) != text:
        raise typer.BadParameter(f"a notice has at most {NOTICE_CHARS_MAX} characters, all of them visible")
    common.request("notice", PostNotice(text=text))
    common.print(
        {"notice": text}, Text("all members will see the notice" if text else "the notice is withdrawn")
    )

"""``gossamer data unprotect``: allow runs without differential privacy on records that have had it."""

from pathlib import Path
from typing import Annotated

import typer

from gossamer.cli.common import CommandContext, path_option
from gossamer.cli.inputs.confirmation import can_ask, confirm
from gossamer.cli.inputs.data_options import ColumnsOption
from gossamer.common.errors import GossamerError


def unprotect(
    common: CommandContext,
    data: Annotated[
        Path, path_option("--data", "PATH", help="File, folder or Hub data set with the records.")
    ],
    columns: ColumnsOption = None,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")] = False,
) -> None:
    """Allow runs without --epsilon on records that this home has protected with it.

    Such a run voids the guarantee for these records. Their spent budget still counts in private runs.
    """
    from gossamer.node.downloads.hub_data import local_data
    from gossamer.training.data.files.text_files import find_files
    from gossamer.training.data.parsing.columns import NO_COLUMNS
    from gossamer.training.data.read_report import ReadReport, printable_name
    from gossamer.training.privacy.ledger import Ledger
    from gossamer.training.privacy.protection import protected_keys

    common.show_log()
    ledger, name = Ledger(common.home.privacy_folder), printable_name(data)
    files = find_files(local_data(data.expanduser()), None, ReadReport())
    if not (keys := protected_keys(ledger, files, columns or NO_COLUMNS)).size:
        common.print({"released": False}, f"{name} has no protected records")
        return
    if not yes:
        _confirm(name)
    ledger.release(keys)
    common.print({"released": True}, f"runs without differential privacy may now use the records in {name}")


def _confirm(name: str) -> None:
    refusal = f"the records in {name} remain protected"
    if not can_ask():
        raise GossamerError(
            refusal, why="there is no terminal to ask for confirmation", fix="repeat the command with --yes"
        )
    if not confirm(
        f"Let others learn from the records in {name} without noise? What they learn cannot be taken back."
    ):
        raise GossamerError(refusal, why="it was not confirmed")

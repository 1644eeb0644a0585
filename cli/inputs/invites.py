"""Read an invite or a run id from an argument or, for ``-``, from standard input."""

import datetime
import re
import sys
from typing import TYPE_CHECKING

from gossamer.cli.common import CommandContext
from gossamer.common.errors import InviteError
from gossamer.common.system.terminal import is_terminal

if TYPE_CHECKING:
    from gossamer.p2p.identity.invite import Invite

PASTED = "-"
"""Read the invite from standard input, because every user of a machine can see its command lines."""
RUN_ID = "[0-9a-f]{64}"
_BARE_RUN_ID = re.compile(rf"\W*({RUN_ID})\W*")


def read_invite(common: CommandContext, text: str) -> tuple[Invite | None, bytes]:
    """Return ``(invite, run id)`` for the argument ``text``; the invite is None for a bare id. Raises InviteError."""
    from gossamer.p2p.identity.invite import SCHEME, Invite

    is_pasted = text == PASTED
    if is_pasted:
        text = _pasted(common)
    if bare_id := _BARE_RUN_ID.fullmatch(text):
        return None, bytes.fromhex(bare_id[1])
    if not is_pasted and text.lower().startswith(SCHEME) and "&" not in text:
        raise InviteError(
            "the invite is cut off at its first &",
            why="the shell treats & as the end of the command unless the invite is in quotes",
            fix=["put it in quotes", "or pass - instead, and paste it at the prompt"],
        )
    invite = Invite.parse(text, now_unix_s=datetime.datetime.now(datetime.UTC).timestamp())
    return invite, invite.run


def _pasted(common: CommandContext) -> str:
    from gossamer.cli.inputs.pasted import read_pasted
    from gossamer.p2p.identity.invite import find_invite

    if is_terminal(sys.stdin):
        common.err().print("paste the invite and press Enter (input is hidden):")

    def is_complete(text: str) -> bool:
        return find_invite(text) is not None or (text.endswith("\n") and bool(_BARE_RUN_ID.fullmatch(text)))

    return read_pasted(is_complete)

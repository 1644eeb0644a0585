"""An invite, or a run's id, as people give it to a command: as an argument, or pasted after ``-``."""

from __future__ import annotations

import datetime
import re
import sys
from typing import TYPE_CHECKING

from gossamer.cli.common import Common
from gossamer.common.errors import InviteError

if TYPE_CHECKING:
    from gossamer.p2p.identity.invite import Invite

PASTED = "-"
"""In the place of an invite: read it from standard input. Every user of a machine can read its command lines."""
RUN_ID = "[0-9a-f]{64}"
_NOTHING_BUT_A_RUN_ID = re.compile(rf"\W*({RUN_ID})\W*")


def given_invite(common: Common, text: str) -> tuple[Invite | None, bytes]:
    """The invite that ``text`` is, or that is pasted for ``-``, if it is one; and its run. Raises InviteError."""
    from gossamer.p2p.identity.invite import SCHEME, Invite

    is_pasted = text == PASTED
    if is_pasted:
        text = _pasted(common)
    if alone := _NOTHING_BUT_A_RUN_ID.fullmatch(text):
        return None, bytes.fromhex(alone[1])
    if not is_pasted and text.lower().startswith(SCHEME) and "&" not in text:
        raise InviteError(
            "the invite is cut off at its first &",
            why="that is where a shell begins another command, unless the invite is in quotes",
            fix="put it in quotes    or write - in its place, and paste it when you are asked to",
        )
    invite = Invite.parse(text, now_unix_s=datetime.datetime.now(datetime.UTC).timestamp())
    return invite, invite.run


def _pasted(common: Common) -> str:
    from gossamer.cli.inputs.pasted import read_pasted
    from gossamer.p2p.identity.invite import find_invite

    if sys.stdin.isatty():
        common.err().print("paste the invite, which is not shown, and press Enter:")
    return read_pasted(
        lambda text: (
            find_invite(text) is not None
            or (text.endswith("\n") and _NOTHING_BUT_A_RUN_ID.fullmatch(text) is not None)
        )
    )

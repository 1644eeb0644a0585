"""What is pasted for a command is read to its end, so that no line of it is left for the shell."""

from __future__ import annotations

import os
import pty
import select
import sys
import termios
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import pytest

from gossamer.cli.exit_codes import ExitCode
from gossamer.cli.inputs.pasted import ASK_FOR_MARKS, BEGINS, ENDS, KEPT_BYTES_MAX, NO_MORE_MARKS, read_pasted
from gossamer.p2p.identity.invite import Invite, find_invite
from gossamer.p2p.identity.keys import peer_id_of
from gossamer.p2p.identity.swarm_key import SwarmKey

Gossamer = Any
INVITE = Invite(
    run=bytes(range(32)),
    addresses=(f"/ip4/192.0.2.7/tcp/4100/p2p/{peer_id_of(bytes(32))}",),
    swarm_key=SwarmKey(bytes(range(32))),
    expires_unix_s=1 << 35,
)
WRAPPED = "\n".join(INVITE.format()[at : at + 76] for at in range(0, len(INVITE.format()), 76))


def is_whole(text: str) -> bool:
    return find_invite(text) is not None


@dataclass
class Terminal:
    """One that standard input is, and the side at which somebody sits."""

    person: int
    program: int

    def paste(self, text: str | bytes) -> None:
        data = text if isinstance(text, bytes) else text.encode()
        assert os.write(self.person, data) == len(data)

    def left_for_the_shell(self) -> bytes:
        """What a program that reads on would get."""
        mode = termios.tcgetattr(self.program)
        mode[3] &= ~termios.ICANON
        termios.tcsetattr(self.program, termios.TCSANOW, mode)
        return os.read(self.program, 4096) if select.select([self.program], [], [], 0)[0] else b""

    def shown(self) -> bytes:
        return os.read(self.person, 1 << 16) if select.select([self.person], [], [], 0)[0] else b""


@pytest.fixture
def terminal(monkeypatch: pytest.MonkeyPatch) -> Iterator[Terminal]:
    person, program = pty.openpty()
    with open(program, closefd=False) as stdin:
        monkeypatch.setattr(sys, "stdin", stdin)
        monkeypatch.setenv("TERM", "xterm")
        yield Terminal(person, program)
    os.close(person)
    os.close(program)


def marked(text: str) -> bytes:
    """As terminals send what is pasted, to a program that has asked them to mark it."""
    return BEGINS + text.replace("\n", "\r").encode() + ENDS


@pytest.mark.parametrize("sent", [str.encode, marked], ids=["plain", "marked"])
@pytest.mark.parametrize(
    "pasted",
    [
        WRAPPED,
        f"{WRAPPED}\n",
        f"Hello,\n\n> {WRAPPED}\n\nSee you there\nrm -r something\nAda",
        f"{INVITE.format()[:-9]}\nsecret=aaaa\nls\n",
        "nonsense\n",
    ],
    ids=["without a last line end", "wrapped", "a whole mail", "cut", "no invite"],
)
def test_nothing_of_a_paste_is_left_for_the_shell(
    terminal: Terminal, sent: Callable[[str], bytes], pasted: str
) -> None:
    mode = termios.tcgetattr(terminal.program)
    # A marked paste that is no invite is followed by an Enter: there may be more to come.
    terminal.paste(sent(pasted) + (b"" if is_whole(pasted) else b"\r"))
    read = read_pasted(is_whole)
    assert is_whole(read) == is_whole(pasted)
    assert terminal.left_for_the_shell() == b""
    termios.tcsetattr(terminal.program, termios.TCSANOW, mode)
    assert termios.tcgetattr(terminal.program) == mode


def test_what_is_pasted_is_not_shown_and_its_marks_are_asked_for_while_it_is_read(terminal: Terminal) -> None:
    shown = []

    def look(text: str) -> bool:
        if not text:
            terminal.paste(marked(WRAPPED))
        shown.append(terminal.shown())
        return is_whole(text)

    read_pasted(look)
    said = b"".join(shown) + terminal.shown()
    assert said == ASK_FOR_MARKS + NO_MORE_MARKS


def test_an_invite_may_be_pasted_in_two_halves(terminal: Terminal) -> None:
    halves = [marked(WRAPPED[:100]), marked(WRAPPED[100:])]
    assert is_whole(_reading(terminal, halves))


def test_a_paste_that_has_no_end_is_not_kept_whole(terminal: Terminal) -> None:
    parts = [BEGINS, *[b"x" * 1000] * 70, ENDS + b"\r"]
    assert len(_reading(terminal, parts)) <= KEPT_BYTES_MAX


def _reading(terminal: Terminal, parts: list[bytes]) -> str:
    """What is read when each of ``parts`` comes once the one before it was."""
    parts = parts[:]

    def look(text: str) -> bool:
        if parts:
            terminal.paste(parts.pop(0))
        return is_whole(text)

    return read_pasted(look)


def test_a_pipe_is_read_until_the_invite_is_whole(monkeypatch: pytest.MonkeyPatch) -> None:
    """Whoever writes to it may go on, and need not end a line."""
    ours, theirs = os.pipe()
    with open(ours) as stdin, open(theirs, "wb", buffering=0) as out:
        monkeypatch.setattr(sys, "stdin", stdin)
        out.write(WRAPPED.encode())
        assert is_whole(read_pasted(is_whole))


def test_an_invite_that_a_shell_cut_is_explained(gossamer: Gossamer) -> None:
    cut = INVITE.format().partition("&")[0]
    for command in ("join", "doctor"):
        refused = gossamer(command, cut)
        assert refused.code == ExitCode.USAGE
        assert "cut off at its first &" in refused.err
        assert "in quotes" in refused.err


def test_quotes_are_advised_only_where_they_help(
    gossamer: Gossamer, terminal: Terminal, monkeypatch: pytest.MonkeyPatch
) -> None:
    terminal.paste(f"'{INVITE.format()[:-3]}'\n")
    refused = gossamer("join", "-")
    assert (refused.code, "cut off" in refused.err) == (ExitCode.USAGE, True)
    assert "quotes" not in refused.err

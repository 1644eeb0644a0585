"""A paste is read to its end, so that none of it is left for the shell to run."""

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
from gossamer.cli.inputs.pasted import (
    BRACKETED_PASTE_OFF,
    BRACKETED_PASTE_ON,
    INPUT_BYTES_MAX,
    PASTE_END,
    PASTE_START,
    read_pasted,
)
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


def is_complete(text: str) -> bool:
    return find_invite(text) is not None


@dataclass
class Terminal:
    """A pseudo-terminal. The test types on ``master``, and ``slave`` is standard input."""

    master: int
    slave: int

    def paste(self, text: str | bytes) -> None:
        data = text if isinstance(text, bytes) else text.encode()
        assert os.write(self.master, data) == len(data)

    def left_for_the_shell(self) -> bytes:
        """Return the input that the next program would read."""
        mode = termios.tcgetattr(self.slave)
        mode[3] &= ~termios.ICANON
        termios.tcsetattr(self.slave, termios.TCSANOW, mode)
        return os.read(self.slave, 4096) if select.select([self.slave], [], [], 0)[0] else b""

    def shown(self) -> bytes:
        return os.read(self.master, 1 << 16) if select.select([self.master], [], [], 0)[0] else b""


@pytest.fixture
def terminal(monkeypatch: pytest.MonkeyPatch) -> Iterator[Terminal]:
    master, slave = pty.openpty()
    with open(slave, closefd=False) as stdin:
        monkeypatch.setattr(sys, "stdin", stdin)
        monkeypatch.setenv("TERM", "xterm")
        yield Terminal(master, slave)
    os.close(master)
    os.close(slave)


def bracketed(text: str) -> bytes:
    """Encode ``text`` as a terminal in bracketed paste mode does."""
    return PASTE_START + text.replace("\n", "\r").encode() + PASTE_END


@pytest.mark.parametrize("sent", [str.encode, bracketed], ids=["plain", "bracketed"])
@pytest.mark.parametrize(
    "pasted",
    [
        WRAPPED,
        f"{WRAPPED}\n",
        f"Hello,\n\n> {WRAPPED}\n\nSee you there\nrm -r something\nAda",
        f"{INVITE.format()[:-9]}\nsecret=aaaa\nls\n",
        "nonsense\n",
    ],
    ids=["no final newline", "wrapped", "whole email", "cut", "no invite"],
)
def test_nothing_of_a_paste_is_left_for_the_shell(
    terminal: Terminal, sent: Callable[[str], bytes], pasted: str
) -> None:
    mode = termios.tcgetattr(terminal.slave)
    # After an incomplete paste the reader waits for more, so press Enter.
    terminal.paste(sent(pasted) + (b"" if is_complete(pasted) else b"\r"))
    read = read_pasted(is_complete)
    assert is_complete(read) == is_complete(pasted)
    assert terminal.left_for_the_shell() == b""
    termios.tcsetattr(terminal.slave, termios.TCSANOW, mode)
    assert termios.tcgetattr(terminal.slave) == mode


def test_paste_is_hidden_and_bracketed_mode_is_restored(terminal: Terminal) -> None:
    shown = []

    def check(text: str) -> bool:
        if not text:
            terminal.paste(bracketed(WRAPPED))
        shown.append(terminal.shown())
        return is_complete(text)

    read_pasted(check)
    output = b"".join(shown) + terminal.shown()
    assert output == BRACKETED_PASTE_ON + BRACKETED_PASTE_OFF


def test_an_invite_may_be_pasted_in_two_halves(terminal: Terminal) -> None:
    halves = [bracketed(WRAPPED[:100]), bracketed(WRAPPED[100:])]
    assert is_complete(_reading(terminal, halves))


def test_oversized_paste_is_truncated(terminal: Terminal) -> None:
    parts = [PASTE_START, *[b"x" * 1000] * 70, PASTE_END + b"\r"]
    assert len(_reading(terminal, parts)) <= INPUT_BYTES_MAX


def _reading(terminal: Terminal, parts: list[bytes]) -> str:
    """Paste ``parts`` one at a time, each after the previous one was read, and return the result."""
    parts = parts[:]

    def check(text: str) -> bool:
        if parts:
            terminal.paste(parts.pop(0))
        return is_complete(text)

    return read_pasted(check)


def test_pipe_is_read_until_the_invite_is_complete(monkeypatch: pytest.MonkeyPatch) -> None:
    """The writer may keep the pipe open, and may omit the final newline."""
    ours, theirs = os.pipe()
    with open(ours) as stdin, open(theirs, "wb", buffering=0) as out:
        monkeypatch.setattr(sys, "stdin", stdin)
        out.write(WRAPPED.encode())
        assert is_complete(read_pasted(is_complete))


def test_invite_cut_by_the_shell_is_explained(gossamer: Gossamer) -> None:
    cut = INVITE.format().partition("&")[0]
    for command in ("join", "doctor"):
        refused = gossamer(command, cut)
        assert refused.code == ExitCode.USAGE
        assert "cut off at its first &" in refused.err
        assert "in quotes" in refused.err


def test_quotes_are_not_suggested_for_a_pasted_invite(
    gossamer: Gossamer, terminal: Terminal, monkeypatch: pytest.MonkeyPatch
) -> None:
    terminal.paste(f"'{INVITE.format()[:-3]}'\n")
    refused = gossamer("join", "-")
    assert (refused.code, "cut off" in refused.err) == (ExitCode.USAGE, True)
    assert "quotes" not in refused.err

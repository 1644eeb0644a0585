"""Ballots without models, and codes as the page writes them."""

import base64
import struct
import zlib

from gossamer.cli.ballot.ballots import Ballot, keep
from gossamer.cli.ballot.codes import FIRST, MARKER
from gossamer.node.model.chat_request import BothAnswers


def kept_ballot(home, count=8, number=1, text=""):
    questions, old, new = (
        [f"{kind} {at}{text}" for at in range(count)] for kind in ("question", "old", "new")
    )
    keep(home, ballot := Ballot.of(questions, BothAnswers(old, new), ("Base", "Tuned"), "", number))
    return ballot


def sealed(data):
    letters = base64.b32encode(data + zlib.crc32(data).to_bytes(4)).decode().rstrip("=")
    return " ".join([MARKER, *(letters[at : at + 8] for at in range(0, len(letters), 8))])


def code_of(ballot, voter, wins=True, count=None, revision=1, corrections=(), piece=b""):
    """Return the code of a voter who always, or never, prefers the second model.

    ``corrections`` are written as in 0.9.0. A ``piece`` has them as they are now.
    """
    places = [FIRST + (each.challenger == wins) for each in ballot.items[:count]]
    shown = [(at + voter) % 2 ^ each.challenger for at, each in enumerate(ballot.items)]
    values = bytes(12 * place + is_swapped for place, is_swapped in zip(places, shown, strict=False))
    texts = (
        "\0".join([*corrections, *[""] * (len(values) - len(corrections))]).encode() if corrections else piece
    )
    header = (
        bytes.fromhex(ballot.id)
        + voter.to_bytes(5)
        + struct.pack(">IHHI", revision, 0, len(values), len(texts))
    )
    return sealed(header + values + texts)

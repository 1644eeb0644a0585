"""Invites survive copying, and damaged ones get a specific error."""

import contextlib
import dataclasses
import quopri
import zlib
from collections.abc import Callable
from dataclasses import replace
from urllib.parse import quote

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossamer.common.errors import InviteError
from gossamer.p2p.identity.invite import INVITE_CHARS_MAX, PEERS_MAX, Invite, find_invite
from gossamer.p2p.identity.keys import peer_id_of
from gossamer.p2p.identity.swarm_key import UNIX_S_MAX, SwarmKey

PEERS = [peer_id_of(bytes([number]) * 32) for number in range(PEERS_MAX)]
INVITES = st.builds(
    Invite,
    run=st.binary(min_size=32, max_size=32),
    addresses=st.lists(
        st.sampled_from([f"/ip4/192.0.2.{n}/tcp/4100/p2p/{peer}" for n, peer in enumerate(PEERS)]),
        min_size=1,
        max_size=PEERS_MAX,
    ).map(tuple),
    swarm_key=st.none() | st.binary(min_size=32, max_size=32).map(SwarmKey),
    expires_unix_s=st.none() | st.integers(1, UNIX_S_MAX),
)
INVITES |= INVITES.map(
    lambda invite: replace(invite, swarm_key=None, ticket=SwarmKey(invite.run).ticket(invite.expires_unix_s))
)
INVITE = Invite(
    run=bytes(range(32)),
    addresses=(f"/ip4/192.0.2.7/tcp/4100/p2p/{PEERS[0]}", f"/ip6/2001:db8::1/tcp/4100/p2p/{PEERS[1]}"),
    swarm_key=SwarmKey(bytes(range(100, 132))),
    expires_unix_s=2_000_000_000,
)


@given(INVITES)
def test_invite_round_trips(invite: Invite) -> None:
    line = invite.format()
    assert len(line) <= INVITE_CHARS_MAX
    assert line.isascii()
    assert line.isprintable()
    assert " " not in line
    assert Invite.parse(f"  {line}\n", now_unix_s=0) == invite


def test_peers_that_do_not_fit_are_dropped() -> None:
    longest = [
        f"/ip6/2001:db8:1111:2222:3333:4444:5555:{n:04x}/tcp/65535/p2p/{p}" for n, p in enumerate(PEERS)
    ]
    invite = Invite(run=bytes(32), addresses=tuple(longest), expires_unix_s=2_000_000_000)
    line = invite.format()
    assert INVITE_CHARS_MAX - len("&peer=" + longest[-1]) < len(line) <= INVITE_CHARS_MAX
    named = Invite.parse(line, now_unix_s=0)
    assert named.addresses == invite.addresses[: len(named.addresses)]
    assert named.expires_unix_s == invite.expires_unix_s


@given(INVITES, st.data())
def test_one_wrong_character_is_detected(invite: Invite, data: st.DataObject) -> None:
    line = invite.format()
    at = data.draw(st.integers(0, len(line) - 1))
    wrong = data.draw(
        st.sampled_from("abcdefghijklmnopqrstuvwxyz0123456789&=?/%").filter(lambda c: c != line[at])
    )
    with pytest.raises(InviteError):
        Invite.parse(line[:at] + wrong + line[at + 1 :], now_unix_s=0)


@given(INVITES, st.integers(1, 200))
def test_truncation_is_detected(invite: Invite, lost: int) -> None:
    with pytest.raises(InviteError):
        Invite.parse(invite.format()[:-lost], now_unix_s=0)


@pytest.mark.parametrize(
    ("mangle", "complaint"),
    [
        (lambda line: "", "not an invite"),
        (lambda line: "https://example.org/", "not an invite"),
        (lambda line: line[:-20], "cut off"),
        (lambda line: line[:100], "cut off"),
        (lambda line: line.replace("tcp/4100", "tcp/4101", 1), "mistyped"),
        (lambda line: line.replace("join/1/", "join/2/"), "version 2"),
    ],
)
def test_error_names_the_kind_of_damage(mangle, complaint: str) -> None:  # type: ignore[no-untyped-def]
    with pytest.raises(InviteError, match=complaint) as refused:
        Invite.parse(mangle(INVITE.format()), now_unix_s=0)
    assert refused.value.why
    assert refused.value.fix


def at_76_columns(line: str, *, before: str = "", after: str = "\n") -> str:
    """Wrap a line as mail programs do."""
    return "".join(f"{before}{line[at : at + 76]}{after}" for at in range(0, len(line), 76))


def as_mail_source(line: str) -> str:
    return quopri.encodestring(f"Hello,\n\n{line}\n".encode()).decode()


CHANGED = {
    "wrapped": at_76_columns,
    "wrapped with CRLF": lambda line: at_76_columns(line, after="\r\n"),
    "quoted by a mail program": lambda line: at_76_columns(line, before="> > "),
    "quoted with a name": lambda line: at_76_columns(line, before="Ada> "),
    "from a chat's log": lambda line: at_76_columns(line, before="[12:03] <ada> "),
    "in the frame of a table": lambda line: at_76_columns(line, before="| ", after=" |\n"),
    "indented, with empty lines": lambda line: at_76_columns(line, before="\t  ", after="\n\n"),
    "hyphenated": lambda line: at_76_columns(line, after="-\n"),
    "in quotes": lambda line: f"'{line}'",
    "in typographic quotes": lambda line: (
        f"\N{LEFT DOUBLE QUOTATION MARK}{line}\N{RIGHT DOUBLE QUOTATION MARK}"
    ),
    "in angle brackets": lambda line: f"<{line}>",
    "as code": lambda line: f"```\n{line}\n```",
    "as a link": lambda line: f"[{line}]({line})",
    "at the end of a sentence": lambda line: f"Join us with {line}.",
    "after the command": lambda line: f"$ gossamer join '{line}'",
    "after a mention of the scheme": lambda line: f"It begins with gossamer:join/ and is:\n{line}\nAda",
    "with invisible characters": lambda line: f"\ufeff{line[:50]}\u200b\u00ad{line[50:]}\u00a0",
    "as HTML": lambda line: line.replace("&", "&amp;"),
    "as quoted-printable": as_mail_source,
    "as UTF-16": lambda line: line.encode("utf-16").decode("latin-1"),
    "with a capital letter": lambda line: line.replace("gossamer", "Gossamer"),
    "twice, the first time cut": lambda line: f"{line[:90]}...\n{line}",
}


@pytest.mark.parametrize("change", CHANGED.values(), ids=CHANGED.keys())
def test_reformatted_invite_is_parsed(change: Callable[[str], str]) -> None:
    assert Invite.parse(change(INVITE.format()), now_unix_s=0) == INVITE


@given(INVITES, st.data())
def test_inserted_punctuation_and_whitespace_are_ignored(invite: Invite, data: st.DataObject) -> None:
    line = invite.format()
    for _ in range(data.draw(st.integers(0, 5))):
        at = data.draw(st.integers(0, len(line)))
        line = line[:at] + data.draw(st.text(" \n\r\t'\"`<>()[]{}*|\\!,;", max_size=5)) + line[at:]
    assert Invite.parse(line, now_unix_s=0) == invite


def test_typographic_dashes_are_restored() -> None:
    invite = dataclasses.replace(
        INVITE, addresses=(f"/dns/xn--gre-6ka.example-1.org/tcp/4100/p2p/{PEERS[0]}",)
    )
    line = invite.format()
    assert Invite.parse(line.replace("--", "\N{EM DASH}").replace("-", "\N{HYPHEN}"), now_unix_s=0) == invite


def test_searching_long_text_is_fast() -> None:
    """Pasted text is searched again whenever more of it arrives."""
    for text in ("gossamer:join/" * 10_000, "> " * 50_000, "-\n" * 50_000, "gossamer:join/1/&check=" * 5_000):
        assert find_invite(text) is None


def forged(body: str) -> str:
    """Append a valid checksum to ``body``."""
    return f"{body}&check={zlib.crc32(body.encode()):08x}"


@given(st.text(max_size=80) | st.text("abcdefghijklmnopqrstuvwxyz234567", min_size=50, max_size=54))
def test_invalid_secret_is_rejected_without_echoing_it(secret: str) -> None:
    body = INVITE.format().rpartition("&check=")[0]
    key = INVITE.swarm_key.text if INVITE.swarm_key else ""
    line = forged(body.replace(key, quote(secret, safe="")))
    message = ""
    try:
        parsed = Invite.parse(line, now_unix_s=0)
        assert parsed.swarm_key is not None
        assert parsed.swarm_key.text == secret
    except InviteError as error:
        message = f"{error} {error.why} {error.fix}"
    assert len(secret) < 9 or secret not in message


@given(st.text(max_size=200), st.text(max_size=200))
def test_arbitrary_text_is_parsed_or_rejected(run: str, query: str) -> None:
    for text in (
        query,
        forged(f"gossamer:join/1/{run}?{query}"),
        forged(f"gossamer:join/1/{'a' * 52}?{query}"),
    ):
        with contextlib.suppress(InviteError):
            invite = Invite.parse(text, now_unix_s=0)
            assert invite.format() == text.strip()


@pytest.mark.parametrize("extra", ["&secret=" + "a" * 52, "&expires=1", "&colour=red"])
def test_repeated_or_unknown_field_is_rejected(extra: str) -> None:
    body = INVITE.format().rpartition("&check=")[0]
    with pytest.raises(InviteError, match="not valid"):
        Invite.parse(forged(body + extra), now_unix_s=0)


def test_repr_hides_swarm_key() -> None:
    assert INVITE.swarm_key is not None
    for shown in (repr(INVITE), str(INVITE), f"{INVITE.swarm_key}"):
        assert INVITE.swarm_key.text not in shown
        assert INVITE.swarm_key.secret.hex() not in shown


def test_invite_is_rejected_from_its_expiry_second() -> None:
    line = INVITE.format()
    assert Invite.parse(line, now_unix_s=1_999_999_999) == INVITE
    with pytest.raises(InviteError, match="expired on 2033-05-18 03:33 UTC"):
        Invite.parse(line, now_unix_s=2_000_000_000)


@pytest.mark.parametrize(
    "wrong",
    [
        {"run": b"short"},
        {"addresses": ()},
        {"addresses": ("/ip4/192.0.2.7/tcp/4100",)},
        {"addresses": INVITE.addresses * 5},
        {"expires_unix_s": -1},
        {"expires_unix_s": UNIX_S_MAX + 1},
        {"addresses": (f"/dns/{'x' * 1000}/tcp/4100/p2p/{PEERS[0]}",)},
    ],
)
def test_invalid_invite_cannot_be_constructed(wrong: dict[str, object]) -> None:
    fields = {name: getattr(INVITE, name) for name in ("run", "addresses", "swarm_key", "expires_unix_s")}
    with pytest.raises(ValueError):
        Invite(**{**fields, **wrong})
